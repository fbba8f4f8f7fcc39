/*-------------------------------------------------------------------------
 *
 * settle.c
 *	  Decide how to settle a row, take the steps, and report the result.
 *
 * The core's rs_settle says which steps follow the handler, and which statements
 * settle the row.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

#include "access/xact.h"
#include "common/pg_prng.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"

/* ------------------------------------------------------------------ deciding */

void
rs_decide(RsWork *row)
{
	const RsSubscription *subscription = row->engine->subscription;
	rs_policy policy = subscription->policy;

	if (row->is_set_aside)
		policy.max_attempts = 0;
	row->settlement = rs_settle(&subscription->queue.table, &policy, row->cause,
								row->answer.outcome, row->answer.has_delay, row->delivery.attempt);
	if (row->settlement.lacks_dead_letter)
		row->error = rs_make_error(
			row->engine, ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
			psprintf("subscription \"%s\" has no dead-letter destination", subscription->name),
			row->answer.reason != NULL ? psprintf("The handler's reason: %s", row->answer.reason)
									   : NULL,
			psprintf("Set a destination with ruststream.alter_subscription(%s, dead_letter => ..).",
					 quote_literal_cstr(subscription->name)));
	if (row->is_given_up)
		row->error = rs_give_up_error(row);
}

/* ------------------------------------------------------------------- writing */

/*
 * Return true if a settlement that changed nothing is acceptable, because the row is gone.
 *
 * Without a row lock, another session can claim or delete the row during the delivery.  With a row
 * lock, only the handler can have ended it, and only if the handler's writes are kept.
 */
static bool
is_gone(const RsWork *row, const RsValues *values)
{
	bool may_be_gone = row->settlement.outcome == RS_OUTCOME_ACK ||
					   !row->engine->subscription->policy.transactional ||
					   !row->engine->form->one_transaction;

	return may_be_gone && rs_execute(row->engine->plans, RS_OP_UNSETTLED, values) == 0;
}

/* Return the delay before the next attempt: the handler's, or the backoff's. */
static int64
delay_of(const RsWork *row)
{
	const rs_policy *policy = &row->engine->subscription->policy;

	if (row->settlement.delay_is_given)
		return row->answer.delay;
	return rs_backoff_delay(policy->backoff, policy->retry_delay, policy->max_retry_delay,
							row->delivery.attempt, pg_prng_uint32(&pg_global_prng_state));
}

bool
rs_write_settlement(RsWork *row)
{
	RsEngine *engine = row->engine;
	RsDelivery *delivery = &row->delivery;
	rs_outcome outcome = row->settlement.outcome;
	rs_operation operation = row->settlement.operation;
	/* The other rows of a run end with the newest one, or are delayed with it. */
	rs_operation others = RS_OP_END_OTHERS;
	uint64 generation;
	TimestampTz now;
	RsValues values;
	int64 changed;

	rs_trace_step(engine, RS_STEP_SETTLE, rs_outcome_word(outcome));
	rs_stop_lease(delivery);
	if (row->is_set_aside)
	{
		rs_set_aside(row);
		return true;
	}
	rs_delivery_values(engine, delivery, &values);
	if (rs_series_is_lost(engine, delivery, &values))
		return false;
	now = DatumGetTimestampTz(values.value[RS_PARAM_NOW]);
	if (outcome == RS_OUTCOME_RETRY_AFTER)
	{
		/* Limit the delay, so that the time stays within the range of timestamptz. */
		int64 delay = Min(delay_of(row), END_TIMESTAMP - 1 - now);

		others = RS_OP_DELAY_OTHERS;
		rs_value_set(&values, RS_PARAM_UNTIL, TimestampTzGetDatum(now + delay));
	}
	else if (outcome == RS_OUTCOME_RETRY && delivery->has_others)
	{
		/* Make the whole run due now, because its newest row may still have a delay. */
		operation = RS_OP_RETRY_AFTER;
		others = RS_OP_DELAY_OTHERS;
		rs_value_set(&values, RS_PARAM_UNTIL, TimestampTzGetDatum(now));
	}
	if (outcome == RS_OUTCOME_DEAD_LETTER)
	{
		delivery->reason = row->error != NULL ? row->error->message : row->answer.reason;
		delivery->sqlstate = row->error != NULL ? row->error->sqlerrcode : 0;
		rs_value_set(&values, RS_PARAM_ORIGIN, rs_origin(engine->subscription, delivery, now));
	}

	generation = rs_catalog_generation();
	changed = rs_execute(engine->plans, operation, &values);
	/* The claim has locked the queue, but not the table that a dead letter moves to. */
	if (operation == RS_OP_MOVE_TABLE && generation != rs_catalog_generation())
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("the dead-letter table of subscription \"%s\" changed while row %s "
					   "was being moved",
					   engine->subscription->name, delivery->id_text));
	if (changed == 0)
	{
		if (!is_gone(row, &values))
			ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
					errmsg("the settlement of row %s changed nothing", delivery->id_text),
					errhint("Check whether a trigger or a row-level security policy keeps the "
							"owner from ending or changing the row."));
		if (delivery->token != 0)
			return false;
	}
	if (delivery->has_others)
		(void) rs_execute(engine->plans, others, &values);
	RS_FAILPOINT("after_settle");
	return true;
}

void
rs_record_failure(const RsWork *row)
{
	ErrorData answered = {.sqlerrcode = ERRCODE_SUCCESSFUL_COMPLETION};
	const ErrorData *failure = row->error;

	if (failure == NULL)
	{
		if (row->answer.reason == NULL || row->answer.outcome == RS_OUTCOME_ACK)
			return;
		answered.message = row->answer.reason;
		answered.context = psprintf("answered %s", rs_outcome_word(row->answer.outcome));
		failure = &answered;
	}
	rs_failure_record(row->engine->subscription, &row->delivery, failure);
	row->engine->has_recorded_failures = true;
}

/*
 * Settle the row in the current transaction.  Then fire deferred triggers and restore settings, so
 * that the settlement's triggers do not affect the next delivery of the transaction.
 */
static bool
settle(const RsClaim *claim, RsWork *row)
{
	int nest_level = NewGUCNestLevel();

	if (!rs_write_settlement(row))
		return false;
	rs_record_failure(row);
	if (row->engine->form->one_transaction && claim->count > 1)
		rs_fire_deferred_constraints();
	AtEOXact_GUC(false, nest_level);
	return true;
}

/* --------------------------------------------------------------------- steps */

bool
rs_take_step(RsClaim *claim, RsWork *row, rs_step step)
{
	RsEngine *engine = claim->engine;

	switch (step)
	{
		case RS_STEP_ROLLBACK_TO:
			/* A batch has one savepoint for all of its rows. */
			if (!claim->below_savepoint)
				return true;
			rs_trace_step(engine, step, "");
			RollbackAndReleaseCurrentSubTransaction();
			claim->below_savepoint = false;
			MemoryContextSwitchTo(engine->delivery_context);
			CurrentResourceOwner = claim->outer_owner;
			RS_FAILPOINT("after_rollback_to");
			return true;
		case RS_STEP_ROLLBACK:
			rs_engine_rollback(engine);
			RS_FAILPOINT("after_rollback");
			return true;
		case RS_STEP_BEGIN:
			rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
			return true;
		case RS_STEP_SETTLE:
			return settle(claim, row);
		case RS_STEP_COMMIT:
			RS_FAILPOINT("before_commit");
			/* Finish deferred user code before checking the key, which that code may unlock. */
			if (row->delivery.key != NULL)
				rs_end_user_code(engine->session);
			if (!rs_guard_is_held(&row->delivery.guard))
				return false;
			claim->has_inserted |= rs_wake_is_marked(engine->subscription->queue.relid);
			rs_engine_commit(engine, false);
			RS_FAILPOINT("after_commit");
			return true;
		case RS_STEP_UNLOCK:
			rs_unlock_key(engine, &row->delivery);
			RS_FAILPOINT("after_unlock");
			return true;
		default:
			elog(ERROR, "unexpected step after a handler: %s", rs_step_word(step));
			return false;
	}
}

/* ----------------------------------------------------------------- reporting */

/* How long a worker waits after a delivery that failed because the disk is full. */
#define FULL_DISK_REST INT64CONST(5000000) /* microseconds */

void
rs_report_failure(const RsWork *work)
{
	RsEngine *engine = work->engine;
	const ErrorData *error = work->error;

	/* The next rows would fail, too, and each would be logged. */
	if (error->sqlerrcode == ERRCODE_DISK_FULL)
		engine->rest_until = rs_steady_now() + FULL_DISK_REST;
	/*
	 * Keep ereport from processing a cancel.  The delivery is committed, and an error now would
	 * settle and record it a second time.
	 */
	HOLD_CANCEL_INTERRUPTS();
	ereport(engine->session->trace_level == NOTICE ? WARNING : LOG, errcode(error->sqlerrcode),
			work->delivery.rows > 1
				? errmsg("subscription \"%s\": delivery of %d rows (first row %s) failed: %s",
						 engine->subscription->name, work->delivery.rows, work->delivery.id_text,
						 error->message)
				: errmsg("subscription \"%s\": delivery of row %s failed (attempt " INT64_FORMAT
						 "): %s",
						 engine->subscription->name, work->delivery.id_text, work->delivery.attempt,
						 error->message),
			error->detail ? errdetail_internal("%s", error->detail) : 0,
			error->hint ? errhint("%s", error->hint) : 0, errhidestmt(true), errhidecontext(true));
	RESUME_CANCEL_INTERRUPTS();
}

void
rs_conclude(RsWork *row)
{
	static const RsCounter counter[RS_OUTCOME_COUNT] = {
		[RS_OUTCOME_ACK] = RS_COUNT_ACKED,
		[RS_OUTCOME_RETRY] = RS_COUNT_RETRIED,
		[RS_OUTCOME_RETRY_AFTER] = RS_COUNT_DELAYED,
		[RS_OUTCOME_DISCARD] = RS_COUNT_DISCARDED,
		[RS_OUTCOME_DEAD_LETTER] = RS_COUNT_DEAD_LETTERED,
	};
	RsEngine *engine = row->engine;
	const rs_table *table = &engine->subscription->queue.table;
	rs_outcome outcome = row->settlement.outcome;

	HOLD_CANCEL_INTERRUPTS(); /* as in rs_report_failure */
	row->is_over = true;
	rs_forget_lease(&row->delivery);
	if (row->settlement.lacks_retry_after)
		ereport(WARNING,
				errmsg("row %s is retried immediately: queue %s has no retry_after column",
					   row->delivery.id_text,
					   quote_qualified_identifier(table->schema, table->name)),
				errhint("Attach the queue with retry_after_column to delay its rows."),
				errhidestmt(true), errhidecontext(true));
	if (row->error != NULL)
	{
		if (!row->is_reported)
			rs_report_failure(row);
		/* The row is due again immediately, so this worker skips it.  Others may claim it. */
		if (row->is_unsettled || (outcome == RS_OUTCOME_RETRY && !row->is_set_aside))
			rs_skip_row(engine, &row->delivery);
		rs_stats_count(RS_COUNT_FAILED);
	}
	engine->transient_claims = 0;
	(void) rs_count_transient(engine, row->delivery.id_text, false);
	/* Do this also for a row that was given up, because it may be redriven or resumed. */
	rs_ends_forget(engine->subscription->id, row->delivery.id_text);

	rs_stats_count(RS_COUNT_DELIVERIES);
	if (!row->is_unsettled)
		rs_stats_count(counter[outcome]);
	if (row->cause == RS_CAUSE_DECODE_ERROR)
		rs_stats_count(RS_COUNT_DECODE_FAILED);
	RESUME_CANCEL_INTERRUPTS();
}
