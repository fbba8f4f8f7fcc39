/*-------------------------------------------------------------------------
 *
 * refuse.c
 *	  Settle a row that makes claims fail, after a trial (isolate.c) has shown that.
 *
 * The row has no lease, and no claim has counted its attempt.  So in each form, we lock the row and
 * settle it with the statements of the row lock form.  If the row refuses that too, we record only
 * its failure.
 *
 * Unless the row has ended, it gets an entry with its backoff (catalog/refusals.c).  Other workers
 * read the entry when their own claim fails, and then skip the row too.  A row of a partition key
 * or a FIFO group waits only in this way, because a new retry_after would let later rows overtake.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Without this, a row that cannot count its attempts would fail in a loop if retry_delay is 0. */
#define SHORTEST_WAIT (100 * RS_MILLISECOND)

/* The ways to settle the row, in the order in which we try them. */
typedef enum manner
{
	BY_POLICY,
	WITHOUT_END, /* only count the attempt and delay the row, whatever max_attempts says */
	UNCHANGED
} manner;

/* The settlement of one row. */
typedef struct refusal
{
	const rs_suspect *suspect;
	rs_plan *unleased; /* the worker's plan in the row lock form */
	rs_row row;
	rs_refusal entry;
	int64_t now;
	bool is_written; /* false: another worker has the row, or has settled it */
} refusal;

/*
 * Return a scratch plan whose statements write the worker's queue as in the row lock form.  The
 * caller frees its arena.
 */
rs_plan
rs_unleased_plan(const ruststream_worker *worker)
{
	rs_plan plan = rs_scratch_plan(&worker->plan);

	plan.table.column[RS_ROLE_LOCKED_UNTIL] = NULL;
	plan.table.lock_key = NULL;
	plan.form = RS_FORM_ROW_LOCK;
	return plan;
}

static void
decide(refusal *me, manner how)
{
	const rs_table *table = &me->unleased->table;
	rs_policy policy = me->unleased->policy;
	rs_attempt_status status = RS_ATTEMPT_SETTLE_ERROR;
	bool keeps_place = table->fifo || me->suspect->partition_key.kind != RS_NULL;

	if (how == BY_POLICY && me->suspect->is_too_large)
		status = RS_ATTEMPT_DECODE_ERROR;
	if (how != BY_POLICY)
		policy.max_attempts = 0;
	if (keeps_place || how == UNCHANGED)
		policy.on_error = RS_OUTCOME_RETRY;
	me->row.settlement = rs_settle(table, &policy, status, RS_OUTCOME_ACK, false, me->row.attempt);
}

/* Write the row's settlement.  Fail if a trigger has silently kept the row from ending. */
static bool
write_settlement(refusal *me)
{
	rs_row *row = &me->row;
	rs_session *session = row->worker->handle->session;
	rs_binding with = rs_binding_of(session, me->unleased);
	rs_outcome outcome = row->settlement.outcome;

	with.value[RS_PARAM_ID] = row->id;
	with.value[RS_PARAM_OUTCOME] = rs_text(rs_end_word(outcome));
	if (!rs_bind_due(&with, me->entry.waits_until - me->now) ||
		!rs_run_with_reason(row, &with, row->settlement.operation) ||
		!rs_run(&with, RS_OP_CLAIMABLE, NULL))
		return false;
	row->is_still_due = session->found > 0;
	if (row->is_still_due && rs_outcome_ends(outcome))
		return rs_refuse(session, NULL, "the settlement of row %s was undone", row->delivery.id);
	return true;
}

/* Store the entry with the attempt that the row has now, or delete it if the row has ended. */
static bool
write_entry(refusal *me, rs_binding *with)
{
	const char *id = me->row.delivery.id;

	if (rs_outcome_ends(me->row.settlement.outcome))
		return rs_delete_refusal(with->session, with->plan, id, me->entry.failures - 1);
	if (!rs_run_one(with, RS_OP_LOCK_SUSPECT, 0, NULL))
		return false;
	/* If the row has its own delay, a user can end the wait by changing the row. */
	if (me->row.settlement.outcome != RS_OUTCOME_RETRY && !me->row.is_still_due)
		me->entry.waits_until = 0;
	me->entry.attempt = with->session->number;
	(void) snprintf(me->entry.message, sizeof(me->entry.message), "%s", me->row.error.message);
	return rs_write_refusal(with->session, with->plan, id, &me->entry);
}

/* Settle the row in one transaction, unless another worker has done so since the trial. */
static bool
settle_once(refusal *me, manner how)
{
	rs_row *row = &me->row;
	ruststream_worker *worker = row->worker;
	const rs_policy *policy = &worker->plan.policy;
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);
	int64_t delay;

	with.value[RS_PARAM_ID] = row->id;
	if (!rs_begin(worker, RS_FOR_US) || !rs_bind_now(&with) ||
		!rs_run_one(&with, RS_OP_LOCK_SUSPECT, 0, NULL))
		return false;
	me->now = with.now;
	if (with.session->number != row->attempt)
		return rs_commit(worker);
	if (!rs_read_refusal(with.session, with.plan, row->delivery.id, row->attempt, &me->entry))
		return false;
	if (me->entry.waits_until > me->now)
		return rs_commit(worker);

	me->entry.failures++;
	delay = rs_backoff_delay(policy->backoff, policy->retry_delay, policy->max_retry_delay,
							 MAX(row->attempt, me->entry.failures), rs_random());
	me->entry.waits_until = me->now + MAX(delay, SHORTEST_WAIT);
	me->row.is_still_due = false;
	decide(me, how);
	if (how != UNCHANGED && !write_settlement(me))
		return false;
	me->is_written = rs_record_failure(row) && write_entry(me, &with) && rs_commit(worker);
	return me->is_written;
}

/*
 * Record the failure of a suspect's trial, and settle the row as far as it allows.  The caller
 * holds the row's key, if it has one.  Return false if not even the failure could be recorded.
 */
bool
rs_refuse_row(ruststream_worker *worker, rs_plan *unleased, const rs_suspect *suspect)
{
	refusal me = {.suspect = suspect,
				  .unleased = unleased,
				  .row = {.worker = worker,
						  .id = suspect->id,
						  .attempt = suspect->attempt,
						  .delivery.queue = worker->plan.subscription.queue,
						  .delivery.id = suspect->name}};
	manner how = BY_POLICY;
	bool is_counted;

	*rs_error_of(&me.row) = suspect->error;
	while (!settle_once(&me, how))
	{
		if (!rs_undo(worker) || worker->handle->error.kind != RS_FAILED || how == UNCHANGED)
			return false;
		how++;
		me.entry = (rs_refusal){0};
	}
	if (!me.is_written)
		return true;
	worker->has_refusals = true;
	rs_conclude(&me.row, how != UNCHANGED);
	if (rs_outcome_ends(me.row.settlement.outcome) || me.entry.waits_until == 0)
		return true;
	/* A drain waits only for a row that comes closer to its last attempt. */
	is_counted = me.entry.attempt > suspect->attempt;
	rs_skip_refused(worker, &suspect->id, me.entry.waits_until - me.now,
					is_counted ? me.entry.failures : 0);
	return true;
}
