/*-------------------------------------------------------------------------
 *
 * deliver.c
 *	  The delivery loop: claim rows, call the handler, settle them.
 *
 * A claim takes one row, or several.  The handler is called for each row, or once for all rows if
 * it takes batches (RsClaim.call).  Settling a row applies its outcome: the row ends, is retried,
 * is delayed, or becomes a dead letter.  deliver(), near the end of this file, is the loop.
 * "One delivery" in src/README.md defines the terms, such as guard, mark and skipped row.
 *
 * Each form has a file (form_*.c).  In the row lock form (RsForm.one_transaction), the claim, the
 * handlers and the settlements share one transaction, and each handler runs below a savepoint:
 *
 *		BEGIN, CLAIM n
 *		  for each call:	SAVEPOINT ruststream_claim, HANDLER,
 *							[ROLLBACK TO SAVEPOINT ruststream_claim,] SETTLE ..
 *		COMMIT
 *
 * In the lease and advisory lock forms, the claim commits first.  The handler and its ack then
 * share a second transaction.  An ack deletes the row, or sets its processed_at.  Only a
 * non-transactional handler (RsEngine.handler_apart) commits before its settlement.
 *
 * The place where an error is raised decides what it means.  An error of the handler, or of the
 * deferred constraints of its writes, undoes these writes, and the subscription's policy
 * settles the row.  Any other error rolls back the whole transaction, and so does a transient
 * failure (a serialization failure or a deadlock) in any place: see recover.c.
 *
 * With deliveries_per_commit, several deliveries share a claim and a commit.  may_go_on decides
 * when the commit must come early.  That commit releases the remaining claimed rows unchanged.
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
#include "utils/snapmgr.h"
#include "utils/syscache.h"

/* Claim rows, and prepare the first call.  If there are none, commit and return false. */
static bool
claim_rows(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsForm *form = engine->form;
	RsDelivery *batch = &claim->batch.delivery;
	int limit = rs_claim_limit(engine);

	/* Set count now, so that rs_recover releases the advisory locks if the claim fails. */
	claim->count = limit;
	claim->rows = MemoryContextAllocZero(engine->claim_context, sizeof(RsWork) * limit);
	for (int i = 0; i < limit; i++)
		claim->rows[i].engine = engine;
	claim->batch.engine = engine;
	claim->count = form->claim(engine, claim->rows, limit);
	if (claim->count == 0)
		return false;
	rs_engine_check_enabled(engine);

	claim->outer_owner = CurrentResourceOwner;
	claim->is_batch = engine->subscription->batch_size > 0;
	claim->call = claim->is_batch ? &claim->batch : claim->rows;
	claim->call_rows = claim->rows;
	claim->call_row_count = claim->is_batch ? claim->count : 1;
	if (claim->is_batch)
	{
		engine->delivered = claim->count; /* drain counts these rows even after an error */
		rs_decode_batch(claim);
	}
	if (!form->one_transaction)
	{
		rs_engine_commit(engine, /* is_claim */ true);
		claim->stage = RS_STAGE_DECODE; /* errors now count against the rows, not the claim */
		if (form->keep != NULL)
			form->keep(claim->rows, claim->count);
		/* The views show a batch with the lease of its first row, which "keep" has just started. */
		if (batch->rows > 0)
		{
			batch->token = batch->row[0]->token;
			batch->lease_number = batch->row[0]->lease_number;
		}
		RS_FAILPOINT(claim->rows->delivery.key != NULL ? "after_take" : "after_claim_commit");
	}
	/* Record the claim's guards, so that the cleanup after each handler keeps them. */
	if (claim->count > 1 && !claim->is_batch && engine->session->remember_claimed &&
		rs_table_series(&engine->subscription->queue.table) != RS_SERIES_NONE)
		engine->session->remember_claimed(engine->claim_context);
	return true;
}

/*
 * Settle a row.  rs_decide turns the handler's answer or error into steps, such as ROLLBACK TO,
 * SETTLE and COMMIT.  In the row lock form, stop before the COMMIT, which deliver() does later.
 */
static void
settle_row(RsClaim *claim, RsWork *row)
{
	RsEngine *engine = claim->engine;

	rs_decide(row);
	claim->stage = RS_STAGE_SETTLE;
	claim->settling = row;
	for (const rs_step *step = row->settlement.steps; *step != RS_STEP_END; step++)
	{
		if (engine->form->one_transaction && *step == RS_STEP_COMMIT)
			break;
		if (!rs_take_step(claim, row, *step))
		{
			/* The delivery has lost its lease or its advisory lock. */
			rs_engine_rollback(engine);
			rs_lose(row);
			return;
		}
	}
	claim->settling = NULL;
	if (!engine->form->one_transaction)
		rs_conclude(row);
}

/*
 * Settle a row of a non-transactional handler, whose writes are already committed.  After a
 * transient failure, repeat only the settlement, so that the handler does not run twice.
 */
static void
settle_apart(RsClaim *claim, RsWork *row)
{
	ErrorData *error = row->error;
	volatile bool settled = false;

	for (volatile int tries = 0; tries < RS_TRANSIENT_LIMIT; tries++)
	{
		row->error = error; /* forget the error of the previous try */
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

/*
 * Settle the rows of the current call.  A batch needs two passes: its undecoded rows before the
 * handler runs, and the other rows afterwards.
 */
static void
settle_call(RsClaim *claim, bool undecoded)
{
	for (int i = 0; i < claim->call_row_count; i++)
	{
		RsWork *row = &claim->call_rows[i];

		if (claim->is_batch && undecoded != (row->cause == RS_CAUSE_DECODE_ERROR))
			continue;
		if (claim->engine->handler_apart)
			settle_apart(claim, row);
		else
			settle_row(claim, row);
	}
}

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
 * Undo a failed handler.  Return true if it must run again as a transaction's first delivery.
 *
 * An earlier delivery has made all deferred constraints immediate for the rest of this transaction.
 * A handler that violated such a constraint may succeed while it is still deferred.
 */
static bool
undo_to_run_first(RsClaim *claim)
{
	if (claim->delivered == 0 || claim->is_batch || claim->call->error == NULL)
		return false;
	/* The catalog can be read only after the rollback. */
	(void) rs_take_step(claim, claim->call, RS_STEP_ROLLBACK_TO);
	if (!violates_deferrable(claim->call->error))
		return false;
	claim->engine->single_rows = 1; /* the next claim takes only one row */
	return true;
}

/* Return true if no earlier delivery of this transaction has changed the claimed row. */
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

/* Return true if this transaction may deliver the next row.  If so, the session was cleaned. */
static bool
may_go_on(const RsClaim *claim)
{
	const RsEngine *engine = claim->engine;
	const RsWork *last = claim->call;
	const RsDelivery *next = &claim->rows[claim->delivered].delivery;
	int skipped = engine->skipped_count;
	int used_subxids = MyProc->subxidStatus.count;

	/* A row that is retried immediately is next in claim order, so commit and claim it again. */
	if (claim->delivered == claim->count ||
		(last->settlement.outcome == RS_OUTCOME_RETRY && last->error == NULL))
		return false;
	/* The list of skipped rows must have room for each failed row of this transaction. */
	for (int i = 0; i < claim->delivered; i++)
		skipped += claim->rows[i].settlement.outcome == RS_OUTCOME_RETRY;
	if (skipped >= RS_MAX_SKIPPED)
		return false;
	/* If the subtransactions overflowed the cache in MyProc, all sessions would slow down. */
	if (used_subxids >= RS_MAX_SUBTRANSACTIONS || MyProc->subxidStatus.overflowed ||
		used_subxids + claim->subtransactions > PGPROC_MAX_CACHED_SUBXIDS)
		return false;
	/* max_commit_wait limits how long claimed rows stay locked. */
	return GetCurrentTimestamp() - next->claimed_at < engine->subscription->max_commit_wait &&
		   !rs_slot_stop_requested() && engine->session->clean_within() &&
		   !rs_engine_is_outdated(engine) && is_as_claimed(next);
}

/* Move to the next row, free the memory of the last call, and show the delivery in the views. */
static void
begin_call(RsClaim *claim)
{
	RsEngine *engine = claim->engine;

	if (claim->delivered > 0)
	{
		MemoryContextReset(engine->delivery_context);
		claim->call = claim->call_rows = &claim->rows[claim->delivered];
	}
	rs_signals_watch_exit(); /* count it against the row if the handler ends this process */
	rs_stats_delivery_begin(&claim->call->delivery);
}

/* Report and count the committed rows, and set the mark where the next claim begins (claim.c). */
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
		if (engine->form->one_transaction)
			rs_conclude(row);
	}
	/* Set the mark only if this claim has left no due row in front of it. */
	if (all_ended && engine->subscription->queue.wake && !claim->has_inserted &&
		!last->was_delayed && !last->has_others)
		rs_claim_mark(engine, last);
}

/* Claim rows, deliver them, and commit.  rs_deliver catches the errors and calls rs_recover. */
static RsProgress
deliver(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	RsProgress progress;

	if (!rs_engine_begin_claim(engine, &progress))
		return progress;
	if (!claim_rows(claim))
		return RS_PROGRESS_NOTHING;
	/* This worker is busy now, so another one looks for more rows. */
	rs_duty_claimed(engine->may_be_more);
	rs_stats_state(RS_WORKER_DELIVERING);
	/* If the handler commits separately, we cannot see whether it inserts into the queue. */
	claim->has_inserted = engine->handler_apart;

	/* Only deliveries that share a commit repeat this loop. */
	do
	{
		int used_subxids = MyProc->subxidStatus.count;

		begin_call(claim);
		/* First settle a batch's undecodable rows, because the handler does not receive them. */
		if (claim->is_batch)
			settle_call(claim, /* undecoded */ true);
		if (!claim->is_batch || claim->batch.delivery.rows > 0)
		{
			rs_handle(claim); /* SAVEPOINT or BEGIN, then HANDLER; keeps the answer or the error */
			/* If the row needs a new transaction, commit now.  The next claim takes it again. */
			if (undo_to_run_first(claim))
				break;
			settle_call(claim, /* undecoded */ false);
		}
		claim->delivered += claim->call_row_count;
		claim->subtransactions =
			Max(claim->subtransactions, MyProc->subxidStatus.count - used_subxids);
	} while (may_go_on(claim));

	engine->delivered = claim->delivered; /* the result for drain */
	if (engine->form->one_transaction)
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
	/* Check this before the claim, because a skipped row may come due during the search. */
	bool skips = rs_skipped_until(engine) != 0;

	engine->next_due = 0;
	engine->was_blocked = false;
	/* Claim nothing while backing off after a full disk or repeated failures. */
	if (engine->rest_until > rs_steady_now() || engine->skipped_count == RS_MAX_SKIPPED)
		return RS_PROGRESS_SKIPPED;
	MemoryContextReset(engine->delivery_context);
	MemoryContextReset(engine->claim_context);
	engine->delivered = 1; /* the default, in case an error leaves one row to rs_recover */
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
	/* Count down the rows that are claimed one at a time after a shared commit has failed. */
	if (progress == RS_PROGRESS_DELIVERED && claim->count == 1 && engine->single_rows > 0)
		engine->single_rows--;
	rs_stats_delivery_end();
	if (progress == RS_PROGRESS_DELIVERED)
		rs_wake_waiting(); /* sessions in ruststream.wait_for */
	/* Remove the cursors, locks and temporary tables that the handler has left in the session. */
	if (progress == RS_PROGRESS_DELIVERED || progress == RS_PROGRESS_TRANSIENT)
	{
		HOLD_CANCEL_INTERRUPTS();
		engine->session->clean();
		RESUME_CANCEL_INTERRUPTS();
	}
	else
		rs_signals_restore();
	MemoryContextSwitchTo(engine->context);
	return progress;
}
