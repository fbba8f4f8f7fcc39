/*-------------------------------------------------------------------------
 *
 * deliver.c
 *	  The delivery loop: claim rows, call the handler, settle them.
 *
 * A claim takes one row, or several.  The handler is called for each row, or once for all rows if
 * it takes batches (RsClaim.call).  Each row is settled by its own outcome.
 *
 * The forms differ in their transactions (see the lanes).  In the row lock form the claim,
 * the handlers and the settlements share one transaction, and each handler runs below a
 * savepoint:
 *
 *		BEGIN, CLAIM n
 *		  for each call:	SAVEPOINT ruststream_claim, HANDLER,
 *							[ROLLBACK TO SAVEPOINT ruststream_claim,] SETTLE ..
 *		COMMIT
 *
 * In the other forms the claim has its own transaction, and so has each row.
 *
 * The place where an error is raised decides what it means.  An error of the handler, or of the
 * deferred constraints of its writes, undoes these writes, and the subscription's policy
 * settles the row.  Any other error, and a transient one anywhere, rolls back the whole
 * transaction: see recover.c.
 *
 * Sharing a commit
 * ----------------
 *
 * With deliveries_per_commit, several deliveries share a claim and a commit.  They must not
 * notice anything of each other except their effects, and other sessions must not
 * wait for long.  may_go_on says when the commit has to come early.  Claimed rows whose
 * delivery has not begun are then released unchanged.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

#include "access/table.h"
#include "access/tableam.h"
#include "catalog/namespace.h"
#include "catalog/pg_constraint.h"
#include "miscadmin.h"
#include "storage/proc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"

/* -------------------------------------------------------------------- claiming */

/* Claim rows.  Returns false, without a transaction, if there is nothing to deliver. */
static bool
claim_rows(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsLane *lane = engine->lane;
	int limit = rs_claim_limit(engine);

	/* If the claim fails, rs_recover releases the keys of all these rows. */
	claim->count = limit;
	claim->rows = MemoryContextAllocZero(engine->claim_context, sizeof(RsWork) * limit);
	for (int i = 0; i < limit; i++)
		claim->rows[i].engine = engine;
	claim->batch.engine = engine;
	claim->count = lane->claim(engine, claim->rows, limit);
	if (claim->count == 0)
		return false;

	claim->outer_owner = CurrentResourceOwner;
	claim->is_batch = engine->subscription->batch_size > 0;
	claim->call = claim->is_batch ? &claim->batch : claim->rows;
	claim->called = claim->rows;
	claim->called_count = claim->is_batch ? claim->count : 1;
	if (claim->is_batch)
	{
		engine->delivered = claim->count;
		rs_decode_batch(claim);
	}
	if (!engine->lane->one_transaction)
	{
		rs_engine_commit(engine, true);
		claim->stage = RS_STAGE_DECODE;
		if (lane->keep != NULL)
			lane->keep(claim->rows, claim->count);
		/* A batch shows the lease of its first row, which was unknown when it was decoded. */
		if (claim->batch.delivery.rows > 0)
		{
			RsDelivery *batch = &claim->batch.delivery;

			batch->token = batch->row[0]->token;
			batch->lease_number = batch->row[0]->lease_number;
		}
		RS_FAILPOINT(claim->rows->delivery.key != NULL ? "after_take" : "after_claim_commit");
	}
	/* The guards of groups and keys are locks of this session, but no handler's. */
	if (claim->count > 1 && !claim->is_batch && engine->session->remember_claimed &&
		rs_table_series(&engine->subscription->queue.table) != RS_SERIES_NONE)
		engine->session->remember_claimed(engine->claim_context);
	return true;
}

/* -------------------------------------------------------------------- settling */

/* Take the steps that settle a row, up to a commit that it shares with others. */
static void
settle_row(RsClaim *claim, RsWork *row)
{
	RsEngine *engine = claim->engine;

	rs_decide(row);
	claim->stage = RS_STAGE_SETTLE;
	claim->settling = row;
	for (const rs_step *step = row->settlement.steps; *step != RS_STEP_END; step++)
	{
		if (engine->lane->one_transaction && *step == RS_STEP_COMMIT)
			break;
		if (!rs_take_step(claim, row, *step))
		{
			rs_engine_rollback(engine);
			rs_lose(row);
			return;
		}
	}
	claim->settling = NULL;
	if (!engine->lane->one_transaction)
		rs_conclude(row);
}

/*
 * Settle a row whose handler's writes are committed already.  A failure concerns no other row.
 * After a transient one the settlement is repeated, because the handler has done its part.
 */
static void
settle_apart(RsClaim *claim, RsWork *row)
{
	ErrorData *error = row->error;
	volatile bool settled = false;

	for (volatile int tries = 0; tries < RS_TRANSIENT_LIMIT; tries++)
	{
		row->error = error;
		PG_TRY();
		{
			settle_row(claim, row);
			settled = true;
		}
		PG_CATCH();
		{
			row->error = rs_keep_error(claim->engine, row->error);
			rs_engine_rollback(claim->engine);
		}
		PG_END_TRY();
		if (settled)
			return;
		if (!rs_is_transient(row->error))
			break;
		rs_stats_count(RS_COUNT_TRANSIENT);
	}
	rs_recover_row(row);
}

/* Settle the rows of a batch that failed to decode if "undecoded", else the call's other rows. */
static void
settle_call(RsClaim *claim, bool undecoded)
{
	for (int i = 0; i < claim->called_count; i++)
	{
		RsWork *row = &claim->called[i];

		if (undecoded != (claim->is_batch && row->cause == RS_CAUSE_DECODE_ERROR))
			continue;
		if (claim->engine->handler_apart)
			settle_apart(claim, row);
		else
			settle_row(claim, row);
	}
}

/* --------------------------------------------------------- sharing a commit */

/* Return true if the error is the violation of a constraint that can be deferred. */
static bool
violates_deferrable(const ErrorData *error)
{
	HeapTuple tuple;
	Oid relation;
	bool deferrable;

	if (ERRCODE_TO_CATEGORY(error->sqlerrcode) != ERRCODE_INTEGRITY_CONSTRAINT_VIOLATION ||
		error->schema_name == NULL || error->table_name == NULL || error->constraint_name == NULL)
		return false;
	relation = get_relname_relid(error->table_name, get_namespace_oid(error->schema_name, true));
	tuple = SearchSysCache1(CONSTROID, ObjectIdGetDatum(get_relation_constraint_oid(
										   relation, error->constraint_name, true)));
	if (!HeapTupleIsValid(tuple))
		return false;
	deferrable = ((Form_pg_constraint) GETSTRUCT(tuple))->condeferrable;
	ReleaseSysCache(tuple);
	return deferrable;
}

/*
 * Return true if the delivery has to begin again, as the first of a transaction.
 *
 * Once deferred constraints have been fired, they are immediate for the rest of the
 * transaction; only a rollback undoes that.  A handler that has violated one may have
 * counted on repairing it before its end.
 */
static bool
must_be_first(RsClaim *claim)
{
	if (claim->delivered == 0 || claim->is_batch || claim->call->error == NULL)
		return false;
	/* The catalog can be read only after the rollback. */
	(void) rs_take_step(claim, claim->call, RS_STEP_ROLLBACK_TO);
	if (!violates_deferrable(claim->call->error))
		return false;
	claim->engine->single_rows = 1;
	return true;
}

/*
 * Return true if the row is as it was claimed.  This transaction has locked it, so only a
 * handler before it, or a trigger of a settlement, can have changed it.
 */
static bool
is_as_claimed(const RsDelivery *delivery)
{
	ItemPointerData place = delivery->place;
	Relation relation = table_open(delivery->place_table, NoLock);
	TupleTableSlot *slot = table_slot_create(relation, NULL);
	bool found = table_tuple_fetch_row_version(relation, &place, SnapshotSelf, slot);

	ExecDropSingleTupleTableSlot(slot);
	table_close(relation, NoLock);
	return found;
}

/*
 * Return true if the next row may be delivered in the transaction of those before it.
 *
 * The commit comes first if the last row comes back immediately, because it is then the next
 * in claim order; if the next row has been changed; if a handler has left something in the session
 * that only the end of the transaction removes; if the subscription has changed; if this process
 * has to leave; after max_commit_wait, because the rows stay locked until the commit; and if the
 * session could not advertise the subtransactions of another delivery.
 */
static bool
may_go_on(const RsClaim *claim)
{
	const RsEngine *engine = claim->engine;
	const RsWork *last = claim->call;
	const RsDelivery *next = &claim->rows[claim->delivered].delivery;
	int skipped = engine->skipped_count;
	int advertised = MyProc->subxidStatus.count;

	if (claim->delivered == claim->count ||
		(last->settlement.outcome == RS_OUTCOME_RETRY && last->error == NULL))
		return false;
	/* Rows that fail and come back immediately are skipped from the commit on. */
	for (int i = 0; i < claim->delivered; i++)
		skipped += claim->rows[i].settlement.outcome == RS_OUTCOME_RETRY;
	return skipped < RS_MAX_SKIPPED &&
		   GetCurrentTimestamp() - next->claimed_at < engine->subscription->max_commit_wait &&
		   advertised < RS_MAX_SUBTRANSACTIONS &&
		   advertised + claim->subtransactions <= PGPROC_MAX_CACHED_SUBXIDS &&
		   !MyProc->subxidStatus.overflowed && !rs_slot_stop_requested() &&
		   engine->session->clean_within() && !rs_engine_is_outdated(engine) && is_as_claimed(next);
}

/* -------------------------------------------------------------------- the loop */

/* Turn to the next row, free the memory of the last call, and show the delivery. */
static void
begin_call(RsClaim *claim)
{
	RsEngine *engine = claim->engine;

	if (claim->delivered > 0)
	{
		MemoryContextReset(engine->delivery_context);
		claim->call = claim->called = &claim->rows[claim->delivered];
	}
	rs_signals_watch_exit();
	rs_stats_delivery_begin(&claim->call->delivery);
}

/* Everything is committed: report and count the rows, and say where the next claim begins. */
static void
conclude(const RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsDelivery *last = &claim->rows[claim->delivered - 1].delivery;
	bool all_ended = true;

	if (claim->batch.error != NULL)
		rs_report_failure(&claim->batch);
	for (int i = 0; i < claim->delivered; i++)
	{
		RsWork *row = &claim->rows[i];

		all_ended &= row->settlement.operation == RS_OP_ACK && row->error == NULL;
		if (engine->lane->one_transaction)
			rs_conclude(row);
	}
	if (all_ended && engine->subscription->queue.wake && !claim->has_inserted &&
		!last->was_delayed && !last->has_others)
		rs_claim_mark(engine, last);
}

/* Claim rows, deliver them, and commit.  Raises the errors that rs_recover answers. */
static RsProgress
deliver(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	RsProgress progress;

	if (!rs_engine_begin_claim(engine, &progress) || !claim_rows(claim))
		return progress;
	/* This worker is busy now, so another one looks for more rows. */
	rs_wake_neighbour(engine->may_be_more);
	rs_stats_state(RS_WORKER_DELIVERING);
	/* Without a transaction of ours around it, a handler inserts without our knowledge. */
	claim->has_inserted = engine->handler_apart;

	do
	{
		int advertised = MyProc->subxidStatus.count;

		begin_call(claim);
		/* The handler takes only those rows of a batch that could be decoded. */
		if (claim->is_batch)
			settle_call(claim, true);
		if (!claim->is_batch || claim->batch.delivery.rows > 0)
		{
			rs_handle(claim);
			/* If so, commit the deliveries before it, and claim this row again. */
			if (must_be_first(claim))
				break;
			settle_call(claim, false);
		}
		claim->delivered += claim->called_count;
		claim->subtransactions =
			Max(claim->subtransactions, MyProc->subxidStatus.count - advertised);
	} while (may_go_on(claim));

	engine->delivered = claim->delivered;
	if (engine->lane->one_transaction)
	{
		rs_adapt_limit(claim);
		(void) rs_take_step(claim, claim->rows, RS_STEP_COMMIT);
	}
	conclude(claim);
	return RS_PROGRESS_DELIVERED;
}

RsProgress
rs_deliver(RsEngine *engine)
{
	RsClaim state = {.engine = engine};
	RsClaim *const claim = &state;
	volatile RsProgress progress = RS_PROGRESS_QUIET;
	/* Ask before the claim, because skipped rows may come due while it searches. */
	bool skips = rs_skipped_until(engine) != 0;

	/* While so many rows are skipped, another one might fail as well. */
	if (engine->rest_until > rs_steady_now() || engine->skipped_count == RS_MAX_SKIPPED)
		return RS_PROGRESS_SKIPPED;
	MemoryContextReset(engine->delivery_context);
	MemoryContextReset(engine->claim_context);
	engine->delivered = 1;
	engine->next_due = 0;
	engine->was_blocked = false;
	engine->may_be_more = true;
	rs_stats_state(RS_WORKER_CLAIMING);

	PG_TRY();
	{
		progress = deliver(claim);
	}
	PG_CATCH();
	{
		claim->error =
			rs_keep_error(engine, claim->stage == RS_STAGE_SETTLE ? claim->call->error : NULL);
		rs_engine_rollback(engine);
	}
	PG_END_TRY();

	if (claim->error != NULL)
		progress = rs_recover(claim);
	if (progress == RS_PROGRESS_NOTHING && skips)
		progress = RS_PROGRESS_SKIPPED;
	engine->was_rolled_back = progress == RS_PROGRESS_TRANSIENT;
	/* Count down the rows that are delivered one at a time, because one of them has failed. */
	if (progress == RS_PROGRESS_DELIVERED && claim->count == 1 && engine->single_rows > 0 &&
		--engine->single_rows == 0)
		rs_ends_forget_all(engine->subscription_id, true);
	rs_stats_delivery_end();
	if (progress == RS_PROGRESS_DELIVERED)
		rs_wake_waiting();
	/* Still in the delivery's memory, which the next delivery resets. */
	if (progress == RS_PROGRESS_DELIVERED || progress == RS_PROGRESS_TRANSIENT)
	{
		/* A cancel comes afterwards, or what the handler has left would stay. */
		HOLD_CANCEL_INTERRUPTS();
		engine->session->clean();
		RESUME_CANCEL_INTERRUPTS();
	}
	else
		rs_signals_restore();
	MemoryContextSwitchTo(engine->context);
	return progress;
}
