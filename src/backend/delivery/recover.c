/*-------------------------------------------------------------------------
 *
 * recover.c
 *	  Settle or release rows whose transaction was rolled back.
 *
 * After a transient failure, the rows are claimed again.  After any other failure, the responsible
 * row is settled in a new transaction.  While that row is unknown, claims take fewer rows.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/lease.h"

/* Clean the session, and raise the cancel again. */
static void
rethrow_cancel(RsEngine *engine, ErrorData *error)
{
	rs_stats_delivery_end();
	engine->session->clean();
	ReThrowError(error);
}

/* --------------------------------------------------------- settling one row */

/*
 * Apply row->settlement if "settles", and record the failure if "records", in a new transaction.
 * Return false if that transaction fails.
 *
 * If another session has locked or changed the row since the rollback, the row stays unsettled.
 */
static bool
try_to_settle(RsWork *row, bool settles, bool records)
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

	/* On a cancel, keep the lease, because a second cancel could interrupt its release. */
	if (error != NULL && rs_is_callers_cancel(engine, error))
	{
		rs_unlock_key(engine, &row->delivery);
		rethrow_cancel(engine, error);
	}
	return error == NULL;
}

/* Choose a settlement that makes the row available again, ignoring max_attempts. */
static void
decide_without_cap(RsWork *row, rs_outcome outcome)
{
	rs_policy policy = row->engine->subscription->policy;

	policy.max_attempts = 0;
	row->settlement = rs_settle(&row->engine->subscription->queue.table, &policy, RS_CAUSE_ANSWER,
								outcome, false, row->delivery.attempt);
}

void
rs_release_row(RsWork *row)
{
	if (row->delivery.is_leased)
	{
		decide_without_cap(row, RS_OUTCOME_RETRY);
		(void) try_to_settle(row, true, false);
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
settle_after_rollback(RsWork *row, rs_cause cause)
{
	const RsSubscription *subscription = row->engine->subscription;
	const rs_table *table = &subscription->queue.table;

	row->settlement = rs_settle(table, &subscription->policy, cause, RS_OUTCOME_ACK, false,
								row->delivery.attempt);
	if (!try_to_settle(row, true, true))
	{
		bool is_set_aside =
			row->settlement.outcome == RS_OUTCOME_DEAD_LETTER && rs_give_up_dead_letter(row);

		decide_without_cap(row, is_set_aside ? RS_OUTCOME_RETRY
											 : rs_on_settle_error(table, &subscription->policy));
		if (!try_to_settle(row, true, true))
			(void) try_to_settle(row, false, true);
	}
	/* Release the key, and a lease that no settlement has ended. */
	rs_release_row(row);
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
			: "The handler's writes are kept.",
		key == NULL
			? "Check that the heartbeat runs, and that the handler does not change its row's lease."
			: "Do not call pg_advisory_unlock_all() in a handler. Release only the locks that it "
			  "has taken.");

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
	 * counts as a failure, so that max_attempts still limits the row's deliveries.
	 */
	if (rs_lock_key_again(row->engine, &row->delivery))
	{
		settle_after_rollback(row, RS_CAUSE_SETTLE_ERROR);
		return;
	}
	(void) try_to_settle(row, false, true);
	rs_unlock_key(row->engine, &row->delivery);
	rs_conclude(row);
}

void
rs_recover_row(RsWork *row)
{
	if (rs_is_callers_cancel(row->engine, row->error))
	{
		rs_release_row(row);
		rethrow_cancel(row->engine, row->error);
	}
	if (!rs_is_transient(row->error))
		rs_stats_count(RS_COUNT_SETTLE_FAILED);
	row->is_reported = false;
	settle_after_rollback(row, RS_CAUSE_SETTLE_ERROR);
}

/* ------------------------------------------------------------ the whole claim */

static void
release_all(RsClaim *claim)
{
	for (int i = 0; i < claim->count; i++)
		rs_release_row(&claim->rows[i]);
}

/* Count a transient failure of the call.  Return true if one of its rows has had too many. */
static bool
count_transient(RsClaim *claim)
{
	uint64 first = rs_id_hash(claim->call_rows->delivery.id_text) % RS_MAX_TRANSIENT;
	bool result = false;

	/* Count only the first rows of a large batch, because the number of counters is limited. */
	for (int i = 0; i < Min(claim->call_row_count, RS_MAX_TRANSIENT / 10); i++)
	{
		const char *id = claim->call_rows[i].delivery.id_text;

		/* Two rows that share a counter would reset each other's count forever. */
		if (i == 0 || rs_id_hash(id) % RS_MAX_TRANSIENT != first)
			result |= rs_count_transient(claim->engine, id, true) >= RS_TRANSIENT_LIMIT;
	}
	return result;
}

/* Settle the rows of the failed call.  Report the error only once. */
static void
settle_called(RsClaim *claim, rs_cause cause)
{
	bool is_one = claim->call_row_count == 1;

	if (!is_one)
	{
		claim->batch.error = claim->error;
		rs_report_failure(&claim->batch);
	}
	for (int i = 0; i < claim->call_row_count; i++)
	{
		RsWork *row = &claim->call_rows[i];

		if (row->is_over)
			continue;
		if (claim->is_batch && row->cause == RS_CAUSE_DECODE_ERROR)
		{
			settle_after_rollback(row, RS_CAUSE_DECODE_ERROR);
			continue;
		}
		row->is_reported = !is_one;
		row->error = claim->error;
		settle_after_rollback(row, cause);
	}
}

/* Handle an error of the claim itself, which no particular row has caused. */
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

	rs_lease_unreserve();
	if (rs_is_callers_cancel(engine, claim->error))
	{
		release_all(claim);
		rethrow_cancel(engine, claim->error);
	}
	if (is_transient)
		rs_stats_count(RS_COUNT_TRANSIENT);
	if (claim->stage == RS_STAGE_CLAIM)
	{
		release_all(claim);
		return after_failed_claim(engine, claim->error, is_transient);
	}

	if (engine->form->one_transaction && !claim->is_batch && claim->count > 1)
	{
		/* Several deliveries shared the transaction, so repeat them one at a time. */
		engine->single_rows = claim->count;
		/* If a handler has failed, its row is known, so count that failure below. */
		if (!in_handler)
			return RS_PROGRESS_TRANSIENT;
	}
	if (is_transient && !count_transient(claim))
	{
		release_all(claim);
		return RS_PROGRESS_TRANSIENT;
	}
	if (!is_transient && engine->form->one_transaction && claim->is_batch && claim->count > 1)
	{
		/* Settle the responsible row if it is known.  Claim the others in half-size batches. */
		engine->limit = claim->count / 2;
		claim->call_rows = claim->settling;
		engine->delivered = claim->call_row_count = claim->settling != NULL;
	}
	if (!is_transient)
		rs_stats_count(RS_COUNT_SETTLE_FAILED);
	settle_called(claim, in_handler ? RS_CAUSE_ERROR : RS_CAUSE_SETTLE_ERROR);
	return claim->call_row_count > 0 ? RS_PROGRESS_DELIVERED : RS_PROGRESS_TRANSIENT;
}
