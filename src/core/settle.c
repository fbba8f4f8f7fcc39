/*-------------------------------------------------------------------------
 *
 * settle.c
 *	  Decides how a delivery is settled.
 *
 * The result depends on the claim form, the outcome, the attempt and the subscription's
 * policy.  Two constant tables contain the steps and operations.  The functions choose an
 * entry.
 *
 * Twin: src/sql/plain/delivery/settle/settle.sql
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

/* The steps of a form after the handler. */
typedef struct form_steps
{
	const rs_step *endings[RS_OUTCOME_COUNT]; /* after each outcome that a handler returned */
	const rs_step *after_error;               /* NULL: as after an outcome */
	const rs_step *after_failed_ack;          /* the delivery's transaction has ended */
} form_steps;

#define ENDINGS(ack, other)                                                                        \
	{                                                                                              \
		[RS_OUTCOME_ACK] = (ack), [RS_OUTCOME_RETRY] = (other),                                    \
		[RS_OUTCOME_RETRY_AFTER] = (other), [RS_OUTCOME_DISCARD] = (other),                        \
		[RS_OUTCOME_DEAD_LETTER] = (other), [RS_OUTCOME_SNOOZE] = (other),                         \
	}

/* The handler's writes and the end of the row are one commit. */
static const rs_step keep_writes[] = {RS_STEP_SETTLE, RS_STEP_COMMIT, RS_STEP_END};
static const rs_step keep_and_unlock[] = {RS_STEP_SETTLE, RS_STEP_COMMIT, RS_STEP_UNLOCK,
										  RS_STEP_END};

/*
 * The handler's writes are undone, but the row's lock remains, because it was taken before the
 * savepoint.  So no other session can claim the row before it is settled.
 */
static const rs_step undo_to_savepoint[] = {RS_STEP_ROLLBACK_TO, RS_STEP_SETTLE, RS_STEP_COMMIT,
											RS_STEP_END};

/* The handler's writes are undone with its transaction. */
static const rs_step undo_writes[] = {RS_STEP_ROLLBACK, RS_STEP_BEGIN, RS_STEP_SETTLE,
									  RS_STEP_COMMIT, RS_STEP_END};
static const rs_step undo_and_unlock[] = {RS_STEP_ROLLBACK, RS_STEP_BEGIN,  RS_STEP_SETTLE,
										  RS_STEP_COMMIT,   RS_STEP_UNLOCK, RS_STEP_END};

/* The handler has ended its own transaction. */
static const rs_step settle_only[] = {RS_STEP_BEGIN, RS_STEP_SETTLE, RS_STEP_COMMIT, RS_STEP_END};
static const rs_step settle_and_unlock[] = {RS_STEP_BEGIN, RS_STEP_SETTLE, RS_STEP_COMMIT,
											RS_STEP_UNLOCK, RS_STEP_END};

/* The decision table: form x transactional x outcome -> steps. */
static const form_steps steps_of_form[RS_FORM_COUNT][2] = {
	[RS_FORM_ROW_LOCK] = {[false] = {.endings = ENDINGS(keep_writes, keep_writes),
									 .after_error = undo_to_savepoint,
									 .after_failed_ack = undo_writes},
						  [true] = {.endings = ENDINGS(keep_writes, undo_to_savepoint),
									.after_failed_ack = undo_writes}},
	[RS_FORM_LEASE] = {[false] = {.endings = ENDINGS(settle_only, settle_only),
								  .after_failed_ack = undo_writes},
					   [true] = {.endings = ENDINGS(keep_writes, undo_writes),
								 .after_failed_ack = undo_writes}},
	[RS_FORM_ADVISORY_LOCK] = {[false] = {.endings = ENDINGS(settle_and_unlock, settle_and_unlock),
										  .after_failed_ack = undo_and_unlock},
							   [true] = {.endings = ENDINGS(keep_and_unlock, undo_and_unlock),
										 .after_failed_ack = undo_and_unlock}},
};

/* The operation for each outcome.  For dead letters, it is the one that moves to a group. */
static const rs_operation operations[RS_OUTCOME_COUNT] = {
	[RS_OUTCOME_ACK] = RS_OP_ACK,
	[RS_OUTCOME_RETRY] = RS_OP_RETRY,
	[RS_OUTCOME_RETRY_AFTER] = RS_OP_RETRY_AFTER,
	[RS_OUTCOME_DISCARD] = RS_OP_ACK,
	[RS_OUTCOME_DEAD_LETTER] = RS_OP_MOVE_GROUP,
	[RS_OUTCOME_SNOOZE] = RS_OP_SNOOZE,
};

bool
rs_outcome_delays(rs_outcome outcome)
{
	return outcome == RS_OUTCOME_RETRY_AFTER || outcome == RS_OUTCOME_SNOOZE;
}

bool
rs_outcome_ends(rs_outcome outcome)
{
	return outcome != RS_OUTCOME_RETRY && !rs_outcome_delays(outcome);
}

const char *
rs_end_word(rs_outcome outcome)
{
	if (outcome == RS_OUTCOME_DEAD_LETTER)
		return "dead";
	return outcome == RS_OUTCOME_ACK ? "completed" : "discarded";
}

rs_outcome
rs_default_on_error(const rs_table *table)
{
	return table->column[RS_ROLE_RETRY_AFTER] != NULL ? RS_OUTCOME_RETRY_AFTER : RS_OUTCOME_RETRY;
}

rs_outcome
rs_default_on_decode_error(const rs_table *table, rs_outcome on_error, bool has_dead_letter)
{
	if (has_dead_letter)
		return RS_OUTCOME_DEAD_LETTER;
	if (on_error == RS_OUTCOME_RETRY && rs_table_ordering(table) != RS_ORDERING_NONE)
		return RS_OUTCOME_RETRY;
	return rs_default_on_error(table);
}

rs_outcome
rs_on_settle_error(const rs_table *table, const rs_policy *policy)
{
	return policy->on_error == RS_OUTCOME_RETRY ? RS_OUTCOME_RETRY : rs_default_on_error(table);
}

/* Return true if an outcome uses up an attempt and asks for another one. */
static bool
tries_again(rs_outcome outcome)
{
	return outcome == RS_OUTCOME_RETRY || outcome == RS_OUTCOME_RETRY_AFTER;
}

/* Return the requested outcome, before the table's roles and max_attempts are considered. */
static rs_outcome
wanted_outcome(const rs_table *table, const rs_policy *policy, rs_attempt_status status,
			   rs_outcome answer)
{
	switch (status)
	{
		case RS_ATTEMPT_ANSWERED:
			return answer;
		case RS_ATTEMPT_DECODE_ERROR:
			return policy->on_decode_error;
		case RS_ATTEMPT_SETTLE_ERROR:
			return rs_on_settle_error(table, policy);
		case RS_ATTEMPT_ERROR:
			break;
	}
	return policy->on_error;
}

/* Return the outcome that replaces dead_letter in a subscription without a destination. */
static rs_outcome
error_outcome_without_dead_letter(const rs_table *table, const rs_policy *policy)
{
	if (policy->on_error == RS_OUTCOME_DEAD_LETTER)
		return rs_default_on_error(table);
	return policy->on_error;
}

static bool
is_last_attempt(const rs_policy *policy, int64_t attempt)
{
	return policy->has_dead_letter && policy->max_attempts > 0 && attempt >= policy->max_attempts;
}

static rs_operation
operation_of(const rs_table *table, rs_outcome outcome, const rs_policy *policy)
{
	if (outcome == RS_OUTCOME_DEAD_LETTER && policy->dead_letter_in_place)
		return RS_OP_END;
	if (outcome == RS_OUTCOME_DISCARD && table->column[RS_ROLE_OUTCOME] != NULL &&
		rs_table_keeps_ended(table))
		return RS_OP_END;
	if (outcome == RS_OUTCOME_RETRY && rs_table_form(table) == RS_FORM_LEASE)
		return RS_OP_RELEASE;
	return operations[outcome];
}

static const rs_step *
steps_of(const form_steps *from, rs_attempt_status status, rs_outcome outcome)
{
	if (status == RS_ATTEMPT_SETTLE_ERROR)
		return from->after_failed_ack;
	if (status != RS_ATTEMPT_ANSWERED && from->after_error != NULL)
		return from->after_error;
	return from->endings[outcome];
}

rs_settlement
rs_settle(const rs_table *table, const rs_policy *policy, rs_attempt_status status,
		  rs_outcome answer, bool has_answer_delay, int64_t attempt)
{
	rs_settlement result = {.outcome = wanted_outcome(table, policy, status, answer)};
	rs_form form = rs_table_form(table);
	bool is_answer = status == RS_ATTEMPT_ANSWERED;

	if (result.outcome == RS_OUTCOME_DEAD_LETTER && !policy->has_dead_letter)
	{
		result.outcome = error_outcome_without_dead_letter(table, policy);
		result.lacks_dead_letter = is_answer;
	}

	/* A row that holds its key cannot be overtaken, so it can store the backoff of an error. */
	if (result.outcome == RS_OUTCOME_RETRY && table->keeps_place &&
		(!is_answer || result.lacks_dead_letter))
		result.outcome = RS_OUTCOME_RETRY_AFTER;

	/* A snooze that cannot delay its row is a failed attempt, or it could repeat forever. */
	if (result.outcome == RS_OUTCOME_SNOOZE && table->column[RS_ROLE_RETRY_AFTER] == NULL)
	{
		result.outcome = RS_OUTCOME_RETRY;
		result.cannot_snooze = true;
	}

	/* Check max_attempts before the retry_after column, because a dead letter needs no delay. */
	if (tries_again(result.outcome) && is_last_attempt(policy, attempt))
	{
		result.outcome = RS_OUTCOME_DEAD_LETTER;
		result.capped = true;
	}

	if (result.outcome == RS_OUTCOME_RETRY_AFTER && table->column[RS_ROLE_RETRY_AFTER] == NULL)
	{
		result.outcome = RS_OUTCOME_RETRY;
		result.lacks_retry_after = is_answer && rs_outcome_delays(answer);
	}

	/* If dead_letter has become retry_after, the handler's delay does not apply. */
	result.delay_is_given = rs_outcome_delays(result.outcome) && is_answer &&
							rs_outcome_delays(answer) && has_answer_delay;
	/* In the other forms, the claim has counted the attempt. */
	result.counts_attempt = form == RS_FORM_ROW_LOCK && tries_again(result.outcome) &&
							table->column[RS_ROLE_ATTEMPT] != NULL;
	result.operation = operation_of(table, result.outcome, policy);
	result.steps = steps_of(&steps_of_form[form][policy->transactional], status, result.outcome);
	return result;
}

rs_settlement
rs_hand_back(const rs_table *table, const rs_policy *policy)
{
	rs_form form = rs_table_form(table);

	return (rs_settlement){
		.outcome = RS_OUTCOME_RETRY,
		.operation = form == RS_FORM_LEASE ? RS_OP_HAND_BACK : RS_OP_UNCOUNT,
		.hands_back = true,
		.steps = steps_of_form[form][policy->transactional].endings[RS_OUTCOME_RETRY],
	};
}

/* The same number as in the plain SQL edition's drain. */
#define CYCLE_TIMES 5

void
rs_delay_cycle_count(rs_delay_cycle *cycle, const char *id, rs_outcome outcome)
{
	uint64_t hash = 0;

	if (rs_outcome_ends(outcome))
		*cycle = (rs_delay_cycle){0};
	if (!rs_outcome_delays(outcome) || rs_delay_cycle_found(cycle))
		return;
	for (; *id != '\0'; id++)
		hash = hash * 1000003 + (unsigned char) *id;
	if (hash == cycle->watched)
	{
		cycle->times++;
		cycle->others = 0;
	}
	else if (++cycle->others > cycle->span)
		*cycle = (rs_delay_cycle){.watched = hash, .times = 1, .span = cycle->span * 2 + 1};
}

bool
rs_delay_cycle_found(const rs_delay_cycle *cycle)
{
	return cycle->times >= CYCLE_TIMES;
}
