/*-------------------------------------------------------------------------
 *
 * claim_settle.c
 *	  Apply the outcome that a worker outside the server has passed to ruststream.settle.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/claim/claim.h"

#include "access/xact.h"
#include "executor/executor.h"
#include "utils/builtins.h"

/*
 * Store the worker's outcome.  The action of ruststream.failed includes the SQLSTATE, for example
 * "failed 22012".
 */
static void
read_answer(RsWork *row, Datum outcome)
{
	static const char failed[] = "failed";
	bool isnull;
	Datum value = GetAttributeByNum(DatumGetHeapTupleHeader(outcome), 1, &isnull);
	char *word = isnull ? "" : TextDatumGetCString(value);
	const char *state;

	row->error = NULL;
	row->answer = (RsAnswer){.outcome = RS_OUTCOME_ACK};
	row->cause = RS_CAUSE_ANSWER;
	if (strncmp(word, failed, strlen(failed)) != 0)
	{
		row->answer = rs_read_outcome("outside the server", outcome);
		return;
	}
	row->cause = RS_CAUSE_ERROR;
	row->error = palloc0(sizeof(ErrorData));
	row->error->sqlerrcode = ERRCODE_RAISE_EXCEPTION;
	if (strlen(word) == strlen("failed 22012"))
	{
		state = word + strlen("failed ");
		row->error->sqlerrcode = MAKE_SQLSTATE(state[0], state[1], state[2], state[3], state[4]);
	}
	value = GetAttributeByNum(DatumGetHeapTupleHeader(outcome), 3, &isnull);
	row->error->message = isnull ? "" : TextDatumGetCString(value);
}

/*
 * Write the row's settlement below a savepoint.  If that fails, the row is unsettled and has the
 * new error.  Returns false if the lease is lost.
 */
static bool
try_settlement(RsWork *row)
{
	ResourceOwner save_owner = CurrentResourceOwner;
	volatile bool is_kept = true;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(row->engine->delivery_context);
	PG_TRY();
	{
		is_kept = rs_write_settlement(row);
		rs_fire_deferred_constraints();
		ReleaseCurrentSubTransaction();
		row->is_unsettled = false;
	}
	PG_CATCH();
	{
		row->error = rs_keep_error(row->engine, row->error);
		RollbackAndReleaseCurrentSubTransaction();
		row->is_unsettled = true;
	}
	PG_END_TRY();
	MemoryContextSwitchTo(row->engine->delivery_context);
	CurrentResourceOwner = save_owner;
	if (row->is_unsettled &&
		(rs_is_transient(row->error) || row->error->sqlerrcode == ERRCODE_QUERY_CANCELED))
		ReThrowError(row->error);
	return is_kept;
}

/*
 * Write any outcome except ack.
 *
 * An error must not reach the worker, because the worker could only roll back and claim the same
 * row again.  So if the policy cannot be applied, for example because the dead-letter table has the
 * id already, try the row again later.  If that fails too, this session skips the unchanged row.
 */
static bool
write_failure(RsWork *row)
{
	const rs_table *table = &row->engine->subscription->queue.table;
	rs_policy policy = row->engine->subscription->policy;
	bool is_kept = try_settlement(row);

	if (!row->is_unsettled)
		return is_kept;
	policy.max_attempts = 0;
	row->settlement = rs_settle(table, &policy, RS_CAUSE_SETTLE_ERROR, RS_OUTCOME_ACK, false,
								row->delivery.attempt);
	return try_settlement(row);
}

bool
rs_claimed_settle(RsWork *row, Datum outcome)
{
	RsEngine *engine = row->engine;
	MemoryContext save = MemoryContextSwitchTo(engine->claim_context);

	read_answer(row, outcome);
	MemoryContextSwitchTo(save);
	/* The worker itself has sent the error, so do not report it again. */
	row->is_reported = true;
	row->is_unsettled = false;
	rs_decide(row);
	if (!(row->settlement.outcome == RS_OUTCOME_ACK ? rs_write_settlement(row)
													: write_failure(row)))
		return false;
	rs_record_failure(row);
	/* Wake a worker, because this row or the next row of its group or key may be due now. */
	if (row->delivery.has_series || row->settlement.outcome != RS_OUTCOME_ACK)
		rs_wake_subscription_at_commit(engine->subscription->queue.relid, engine->subscription_id);
	return true;
}
