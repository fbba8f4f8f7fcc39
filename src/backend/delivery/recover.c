/*-------------------------------------------------------------------------
 *
 * recover.c
 *	  What becomes of rows whose transaction is lost.
 *
 * After a transient failure the rows are claimed again, unless one of them has had too
 * many.  After any other one, the row at fault is settled in a new transaction.  If that
 * row is not known, the next claims take fewer rows, until it is.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

/* Raise the cancel again, without what the handler has left in the session. */
static void
rethrow_cancel(RsEngine *engine, ErrorData *error)
{
	rs_stats_delivery_end();
	engine->session->clean();
	ReThrowError(error);
}

/* --------------------------------------------------------- settling one row */

/*
 * Take row->settlement and record the row's failure, in a new transaction at READ COMMITTED.
 * Returns false if that fails.
 *
 * The row may have been free in between, so it is locked again first.  If another session has it,
 * or has moved it on, that session settles it.  Then, or if settles is false, the row stays
 * unsettled, and only its failure is recorded.
 */
static bool
try_afresh(RsWork *row, bool settles, bool records)
{
	RsEngine *engine = row->engine;
	ErrorData *volatile error = NULL;

	row->is_unsettled = true;
	PG_TRY();
	{
		RsValues values;

		rs_stop_lease(&row->delivery);
		rs_engine_begin(engine, RS_ISOLATION_READ_COMMITTED);
		rs_delivery_values(engine, &row->delivery, &values);
		settles = settles && rs_guard_is_held(&row->delivery.guard) &&
				  rs_execute(engine->plans, RS_OP_RECLAIM, &values) == 1 &&
				  rs_write_settlement(row);
		if (records)
			rs_record_failure(row);
		rs_engine_commit(engine, false);
		row->is_unsettled = !settles;
		if (settles)
			rs_forget_lease(&row->delivery);
	}
	PG_CATCH();
	{
		error = rs_keep_error(engine, NULL);
		rs_engine_rollback(engine);
	}
	PG_END_TRY();

	/* A lease is left to end, so that no second cancel can meet us here. */
	if (error != NULL && rs_is_callers_cancel(engine, error))
	{
		rs_unlock_key(engine, &row->delivery);
		rethrow_cancel(engine, error);
	}
	return error == NULL;
}

/* Decide to make the row available again, whatever its attempt. */
static void
decide_without_cap(RsWork *row, rs_outcome outcome)
{
	rs_policy policy = row->engine->subscription->policy;

	policy.max_attempts = 0;
	row->settlement = rs_settle(&row->engine->subscription->queue.table, &policy, RS_CAUSE_ANSWER,
								outcome, false, row->delivery.attempt);
}

void
rs_give_back(RsWork *row)
{
	if (row->delivery.is_leased)
	{
		decide_without_cap(row, RS_OUTCOME_RETRY);
		(void) try_afresh(row, true, false);
		rs_forget_lease(&row->delivery);
	}
	rs_unlock_key(row->engine, &row->delivery);
}

/*
 * Settle a delivery whose transaction has been rolled back.
 *
 * Apply the subscription's policy.  If that fails, count the attempt and make the
 * row available again, or set it aside if it cannot become a dead letter, for
 * example because the dead-letter table already has the id.  If that fails too,
 * leave the row unchanged.
 */
static void
settle_afresh(RsWork *row, rs_cause cause)
{
	const RsSubscription *subscription = row->engine->subscription;
	const rs_table *table = &subscription->queue.table;

	row->settlement = rs_settle(table, &subscription->policy, cause, RS_OUTCOME_ACK, false,
								row->delivery.attempt);
	if (!try_afresh(row, true, true))
	{
		bool is_set_aside =
			row->settlement.outcome == RS_OUTCOME_DEAD_LETTER && rs_give_up_dead_letter(row);

		decide_without_cap(row, is_set_aside ? RS_OUTCOME_RETRY : rs_default_on_error(table));
		if (!try_afresh(row, true, true))
			(void) try_afresh(row, false, true);
	}
	/* Release the key, and a lease that no settlement has ended. */
	rs_give_back(row);
	rs_conclude(row);
}

/* Describe the loss of a lease or a key. */
static ErrorData *
loss(const RsWork *row)
{
	const char *key = row->delivery.key;
	ErrorData *error = rs_make_error(
		row->engine, ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
		key == NULL
			? "the lease was lost before the delivery was settled"
			: psprintf("the lock on key \"%s\" was lost before the delivery was settled", key),
		row->engine->subscription->policy.transactional
			? "Everything the handler wrote in its delivery's transaction is undone."
			: "What the handler has written is kept.",
		key == NULL ? "Another claim took the row after its lease had ended, or the handler has "
					  "changed it."
					: "A handler must not release advisory locks that it has not taken, as "
					  "pg_advisory_unlock_all() does.");

	if (row->error != NULL)
		rs_add_detail(row->engine, error,
					  psprintf("It had failed before: %s", row->error->message));
	return error;
}

void
rs_lose(RsWork *row)
{
	rs_trace_step(row->engine, RS_STEP_LEASE_LOST, "");
	row->error = loss(row);
	row->is_reported = false;
	rs_stats_count(RS_COUNT_LEASE_LOST);
	/*
	 * A key that the handler has released may still be free.  Then the delivery
	 * counts as a failure, so that the row comes to its end at max_attempts.
	 */
	if (rs_lock_key_again(row->engine, &row->delivery))
	{
		settle_afresh(row, RS_CAUSE_SETTLE_ERROR);
		return;
	}
	(void) try_afresh(row, false, true);
	rs_unlock_key(row->engine, &row->delivery);
	rs_conclude(row);
}

void
rs_recover_row(RsWork *row)
{
	if (rs_is_callers_cancel(row->engine, row->error))
	{
		rs_give_back(row);
		rethrow_cancel(row->engine, row->error);
	}
	if (!rs_is_transient(row->error))
		rs_stats_count(RS_COUNT_SETTLE_FAILED);
	row->is_reported = false;
	settle_afresh(row, RS_CAUSE_SETTLE_ERROR);
}

/* ------------------------------------------------------------ the whole claim */

static void
give_all_back(RsClaim *claim)
{
	for (int i = 0; i < claim->count; i++)
		rs_give_back(&claim->rows[i]);
}

/* Count a transient failure of the call.  Returns true if one of its rows has had too many. */
static bool
is_hopeless(RsClaim *claim)
{
	bool result = false;

	/* The first rows of a large batch stand for all, because there is no room to count all. */
	for (int i = 0; i < Min(claim->called_count, RS_MAX_TRANSIENT / 10); i++)
		result |= rs_count_transient(claim->engine, claim->called[i].delivery.id_text, true) >=
				  RS_TRANSIENT_LIMIT;
	return result;
}

/* Settle the rows that may be at fault.  If they are not one, the error is reported once for all.
 */
static void
settle_called(RsClaim *claim, rs_cause cause)
{
	bool is_one = claim->called_count == 1;

	if (!is_one)
	{
		claim->batch.error = claim->error;
		rs_report_failure(&claim->batch);
	}
	for (int i = 0; i < claim->called_count; i++)
	{
		RsWork *row = &claim->called[i];

		if (row->is_over)
			continue;
		if (claim->is_batch && row->cause == RS_CAUSE_DECODE_ERROR)
		{
			settle_afresh(row, RS_CAUSE_DECODE_ERROR);
			continue;
		}
		row->is_reported = !is_one;
		row->error = claim->error;
		settle_afresh(row, cause);
	}
}

/* The claim has failed, because of no row in particular. */
static RsProgress
after_failed_claim(RsEngine *engine, ErrorData *error, bool is_transient)
{
	if (!is_transient)
	{
		/* The subscription itself is at fault. */
		rs_stats_delivery_end();
		ReThrowError(error);
	}
	if (++engine->transient_claims < RS_TRANSIENT_LIMIT)
		return RS_PROGRESS_TRANSIENT;
	engine->transient_claims = 0;
	engine->rest_until = rs_steady_now() + Min(engine->subscription->policy.retry_delay,
											   engine->subscription->poll_interval);
	return RS_PROGRESS_SKIPPED;
}

RsProgress
rs_recover(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	bool is_transient = engine->subscription != NULL && rs_is_transient(claim->error);
	bool in_handler = is_transient && claim->stage != RS_STAGE_SETTLE;

	if (rs_is_callers_cancel(engine, claim->error))
	{
		give_all_back(claim);
		rethrow_cancel(engine, claim->error);
	}
	if (is_transient)
		rs_stats_count(RS_COUNT_TRANSIENT);
	if (claim->stage == RS_STAGE_CLAIM)
	{
		give_all_back(claim);
		return after_failed_claim(engine, claim->error, is_transient);
	}

	if (engine->lane->one_transaction && !claim->is_batch && claim->count > 1)
	{
		/* Several deliveries shared the transaction: as many now go one at a time. */
		engine->single_rows = claim->count;
		/* A handler that fails transiently is known, and may fail so in every commit. */
		if (!in_handler)
			return RS_PROGRESS_TRANSIENT;
	}
	if (is_transient && !is_hopeless(claim))
	{
		give_all_back(claim);
		return RS_PROGRESS_TRANSIENT;
	}
	if (!is_transient && engine->lane->one_transaction && claim->is_batch && claim->count > 1)
	{
		/*
		 * Settle the row at fault, if it is known.  The others are claimed again, in smaller
		 * batches.  So many such rows cost no more than a few batches, and one that is not known
		 * is found.
		 */
		engine->limit = claim->count / 2;
		claim->called = claim->settling;
		engine->delivered = claim->called_count = claim->settling != NULL;
	}
	if (!is_transient)
		rs_stats_count(RS_COUNT_SETTLE_FAILED);
	settle_called(claim, in_handler ? RS_CAUSE_ERROR : RS_CAUSE_SETTLE_ERROR);
	return claim->called_count > 0 ? RS_PROGRESS_DELIVERED : RS_PROGRESS_TRANSIENT;
}
