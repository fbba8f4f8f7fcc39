/*-------------------------------------------------------------------------
 *
 * refusal.c
 *	  After a claim has failed, find the rows that it has failed on, and let them fail alone.
 *
 * The error of a claim names no row, and the next claim would meet the same one.  So a pass tries
 * to claim single rows, and rolls each trial back.  Whatever error a trial raises belongs to its
 * row, with two exceptions, in which the subscription is broken and no row is charged:
 *
 * - The trial fails even without a row.
 * - At least two due rows have not been refused before, and all of them fail in the same way.  The
 *   last refused row counts as one of them, unless a task has completed since.
 *
 * A refused row gets a failure, and is settled as if it were locked instead of claimed.  Unless
 * that ends it, it also gets an entry in refused_row (search/refused.c), because the table may
 * refuse the settlement too.  Claims skip the row until the entry's backoff ends, and the later
 * rows of its ordering group wait meanwhile.
 *
 * A pass tries the rows that the failed claim has met, and then the first due rows for as long as
 * refused ones keep coming.  So thousands of such rows need one pass, and not one claim each.
 *
 * A BEFORE trigger that returns NULL refuses a claim without an error.  The claim then seems to
 * find no row, so rs_raise_if_ignored supplies the error.
 *
 * A subscription has one pass at a time.  Otherwise the row lock of a trial could hide the only
 * good row from another pass.
 *
 * Twin: src/sql/plain/delivery/refusal.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/hold.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"
#include "backend/subtransaction.h"

#include "catalog/pg_type_d.h"
#include "common/pg_prng.h"
#include "miscadmin.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* A scan reads the first number of due rows.  If these do not suffice, it reads the second. */
#define SHORT_SCAN 128
#define LONG_SCAN 50000

/* After a long scan in which all rows have failed, the next one waits this many times as long. */
#define LONG_SCAN_REST_FACTOR 10

/* The rows of a pass wait at least this many times its duration, so that good rows get their turn.
 */
#define PASS_REST_FACTOR 5

/* The search for refused rows ends after this many other rows in a row. */
#define MAX_GAP 32

/* The subscription is broken after this many claims whose failures no row explains. */
#define MAX_UNEXPLAINED 3

/* Whether an error belongs to the rows that raise it. */
typedef enum Verdict
{
	VERDICT_UNKNOWN,
	VERDICT_ROWS,
	VERDICT_QUEUE
} Verdict;

typedef struct Pass
{
	RsEngine *engine;
	MemoryContext context;

	/*
	 * Copies of the engine, which allocate in the memory of the current trial.  The first has the
	 * queue's form.  The second sees the queue without leases and keys, so that its settlements
	 * need no claim.
	 */
	RsEngine claimer;
	RsEngine locker;
	RsSubscription locked_subscription;

	Verdict verdict;
	List *waiting;     /* the ids of the rows whose wait this pass has begun */
	bool has_progress; /* the next claim skips a row that the failed one has not skipped */
} Pass;

typedef enum TrialResult
{
	TRIAL_SKIPPED, /* the row is not due, is busy, or has to wait for another one */
	TRIAL_PASSED,
	TRIAL_REFUSED
} TrialResult;

typedef struct Trial
{
	Pass *pass;
	bool only_head; /* skip a row that waits for another row of its ordering group */
	bool is_locked; /* an error from now on is the row's */
	TrialResult result;
	RsDelivery delivery; /* the row, and its error */
} Trial;

bool
rs_is_lasting(const ErrorData *error)
{
	return !rs_is_transient_in_settlement(error) && !rs_is_session_cancel(error);
}

/* Call rs_in_subtransaction, but raise an error that says nothing about any row. */
static ErrorData *
catch_lasting(bool (*work)(void *arg), void *arg)
{
	ErrorData *error = rs_in_subtransaction(work, arg);

	if (error != NULL && !rs_is_lasting(error))
		ReThrowError(error);
	return error;
}

/* --------------------------------------------------------------------- trials */

/* Lock a due row, and read what its settlement needs.  Return false if it is busy or not due. */
static bool
lock_row(RsEngine *claimer, RsClaimedRow *row)
{
	const RsQueue *queue = &claimer->subscription->queue;
	RsValues values;
	bool isnull = true;
	bool is_found;

	rs_claim_values(claimer, 1, &values);
	rs_value_set(&values, RS_PARAM_ID, row->id);
	is_found = rs_query(claimer->plans, RS_OP_LOCK_DUE, &values) > 0;
	if (is_found)
	{
		row->attempt = DatumGetInt64(rs_fetch_required(0, 1, INT8OID));
		row->has_expired = DatumGetBool(rs_fetch_required(0, 2, BOOLOID));
		if (rs_table_ordering(&queue->table) != RS_ORDERING_NONE)
			row->ordering_group =
				rs_fetch(0, 3, queue->type[rs_ordering_group_role(&queue->table)], &isnull);
		row->has_ordering_group = !isnull;
	}
	SPI_freetuptable(SPI_tuptable);
	return is_found;
}

/* Return true if the row must wait for another row of its ordering group. */
static bool
is_behind_other(RsEngine *claimer, const RsDelivery *delivery)
{
	const RsSubscription *subscription = claimer->subscription;
	const RsIdType *type = &claimer->id_type;
	RsValues values;
	Datum first = 0;
	bool isnull = true;

	/* A claim revokes an expired lease, even if another row goes first. */
	if (!delivery->row.has_ordering_group || subscription->workers_per_key > 1 ||
		delivery->row.has_expired)
		return false;
	rs_delivery_values(claimer, delivery, &values);
	if (rs_query(claimer->plans,
				 subscription->coalescing ? RS_OP_BUNDLE_BLOCKER : RS_OP_ORDERING_GROUP_FIRST,
				 &values) > 0)
		first = rs_fetch(0, 1, type->oid, &isnull);
	SPI_freetuptable(SPI_tuptable);
	return !isnull && !datum_image_eq(first, delivery->row.id, type->byval, type->length);
}

/*
 * Do what a claim does to the row with this id, or to no row if it is NULL.  Return false if
 * another session holds the row's key, because its task may be running.
 */
static bool
claim_row(RsEngine *claimer, NullableDatum id)
{
	bool counts_attempt = claimer->table->table.column[RS_ROLE_ATTEMPT] != NULL;
	RsDelivery candidate = {0};
	RsValues values;
	int64 changed;

	rs_claim_values(claimer, 1, &values);
	if (!id.isnull)
		rs_value_set(&values, RS_PARAM_ID, id.value);
	/* Only the advisory lock form has this statement, and that of RS_OP_COUNT_ATTEMPT. */
	if (rs_query_candidates(claimer, RS_OP_CANDIDATE_BY_ID, &values, &candidate) > 0 &&
		!rs_lock_set_try(&candidate.lock.set, /* for_session */ false))
		return false;
	changed = rs_query_claim(claimer, RS_OP_CLAIM_BUNDLE_ROW, RS_OP_CLAIM_BUNDLE_PAYLOAD, &values,
							 &candidate);
	if (claimer->form == &rs_advisory_lock_form)
		changed = counts_attempt ? rs_execute(claimer->plans, RS_OP_COUNT_ATTEMPT, &values) : 1;
	if (changed == 0 && !id.isnull)
		rs_report_ignored();
	rs_fire_deferred_constraints();
	return true;
}

static bool
claim_no_row(void *pass)
{
	(void) claim_row(&((Pass *) pass)->claimer, (NullableDatum){.isnull = true});
	return false;
}

static bool
run_trial(void *arg)
{
	Trial *trial = arg;
	RsEngine *claimer = &trial->pass->claimer;
	RsDelivery *delivery = &trial->delivery;

	if (!lock_row(claimer, &delivery->row) ||
		(trial->only_head && is_behind_other(claimer, delivery)))
		return false;
	trial->is_locked = true;
	if (claim_row(claimer, (NullableDatum){delivery->row.id}))
		trial->result = TRIAL_PASSED;
	return false;
}

/* Try to claim a row, and roll that back.  The result is valid until the next trial. */
static Trial
try_row(Pass *pass, char *id, bool only_head)
{
	Trial trial = {.pass = pass, .only_head = only_head, .result = TRIAL_SKIPPED};
	RsDelivery *delivery = &trial.delivery;

	CHECK_FOR_INTERRUPTS();
	MemoryContextSwitchTo(pass->claimer.claim_context);
	MemoryContextReset(pass->claimer.claim_context);
	delivery->engine = &pass->locker;
	delivery->row.id = rs_id_of_text(pass->engine, id);
	delivery->row.id_text = id;
	delivery->error = catch_lasting(run_trial, &trial);
	if (delivery->error != NULL && !trial.is_locked)
		ReThrowError(delivery->error);
	if (delivery->error != NULL)
		trial.result = TRIAL_REFUSED;
	return trial;
}

/* Return the ids of the first due rows that claims do not skip, as text. */
static List *
list_due_rows(Pass *pass, int limit)
{
	Oid type = pass->engine->id_type.oid;
	List *ids = NIL;
	RsValues values;
	int64 count;

	MemoryContextSwitchTo(pass->context);
	rs_claim_values(&pass->claimer, limit, &values);
	count = rs_query(pass->claimer.plans, RS_OP_LIST_DUE, &values);
	for (int i = 0; i < count; i++)
		ids = lappend(ids, rs_datum_text(rs_fetch_required(i, 1, type), type));
	SPI_freetuptable(SPI_tuptable);
	return ids;
}

/* -------------------------------------------------------------------- the verdict */

/* Return what two errors share if they have the same cause.  A message may name its row. */
static char *
cause_of(const ErrorData *error)
{
	return psprintf("%d %s", error->sqlerrcode,
					error->constraint_name != NULL ? error->constraint_name : "");
}

/* Try the rows that have no entry.  Return how many fail with this cause, or -1 if one does not. */
static int
count_alike(Pass *pass, const List *ids, const char *cause)
{
	int count = 0;
	ListCell *cell;

	foreach (cell, ids)
	{
		Trial trial;

		if (rs_refused_find(pass->engine, lfirst(cell)) != NULL)
			continue;
		trial = try_row(pass, lfirst(cell), /* only_head */ false);
		if (trial.result == TRIAL_SKIPPED)
			continue;
		if (trial.result == TRIAL_PASSED || strcmp(cause_of(trial.delivery.error), cause) != 0)
			return -1;
		count++;
	}
	return count;
}

/* Return true if the last refused row has failed like this one, and no task has completed since. */
static bool
repeats_refusal(Pass *pass, const RsDelivery *delivery)
{
	const ErrorData *error = delivery->error;
	NullableDatum arguments[] = {
		{Int32GetDatum(pass->engine->subscription_id)},
		{CStringGetTextDatum(delivery->row.id_text)},
		{CStringGetTextDatum(unpack_sql_state(error->sqlerrcode))},
		{CStringGetTextDatum(error->constraint_name != NULL ? error->constraint_name : "")},
		{TimestampTzGetDatum(rs_stats_progress_at(pass->engine->subscription_id))},
	};

	return DatumGetBool(
		rs_call_as_extension("repeats_refusal", lengthof(arguments), arguments).value);
}

/* Decide whether the error of a row that has no entry belongs to that row. */
static Verdict
find_verdict(Pass *pass, const RsDelivery *delivery)
{
	/* Ask first, because the next trial frees the delivery's error. */
	int earlier = repeats_refusal(pass, delivery) ? 1 : 0;
	TimestampTz *long_scan_after = &pass->engine->claims.refused.long_scan_after;
	TimestampTz began = rs_steady_now();
	char *cause = MemoryContextStrdup(pass->context, cause_of(delivery->error));
	List *ids = list_due_rows(pass, SHORT_SCAN);
	int count = count_alike(pass, ids, cause);

	if (count >= 0 && list_length(ids) == SHORT_SCAN && (count < 2 || began >= *long_scan_after))
	{
		count = count_alike(pass, list_due_rows(pass, LONG_SCAN), cause);
		if (count >= 2)
			*long_scan_after = rs_steady_now() + (rs_steady_now() - began) * LONG_SCAN_REST_FACTOR;
	}
	return count + earlier >= 2 ? VERDICT_QUEUE : VERDICT_ROWS;
}

/* ------------------------------------------------------------------ a refused row */

static bool
write_settlement(void *delivery)
{
	(void) rs_write_settlement(delivery);
	rs_check_deferred_constraints();
	return true;
}

/* Choose the settlement and the backoff of a refused row, and write them unless that fails too. */
static void
settle(Pass *pass, RsDelivery *delivery, int failures)
{
	rs_policy policy = pass->engine->subscription->policy;

	/* A delay in the row would let the next row of its ordering group overtake it. */
	if (delivery->row.has_ordering_group)
		policy.on_error = RS_OUTCOME_RETRY;
	delivery->status = RS_ATTEMPT_SETTLE_ERROR;
	delivery->settlement =
		rs_settle(&pass->locked_subscription.queue.table, &policy, delivery->status, RS_OUTCOME_ACK,
				  /* has_answer_delay */ false, delivery->row.attempt);
	delivery->settlement.delay_is_given = true;
	delivery->answer.delay = rs_backoff_delay(
		policy.backoff, policy.retry_delay, policy.max_retry_delay,
		Max(delivery->row.attempt, failures + 1), pg_prng_uint32(&pg_global_prng_state));
	(void) catch_lasting(write_settlement, delivery);
}

/* Let all workers skip the row until its backoff ends. */
static void
begin_wait(Pass *pass, const RsDelivery *delivery)
{
	RsEngine *engine = pass->engine;
	const char *message = delivery->error->message;
	Interval delay = {.time = delivery->answer.delay};
	NullableDatum arguments[] = {
		{Int32GetDatum(engine->subscription_id)},
		{CStringGetTextDatum(delivery->row.id_text)},
		{IntervalPGetDatum(&delay)},
		{CStringGetTextDatum(unpack_sql_state(delivery->error->sqlerrcode))},
		{CStringGetTextDatum(message != NULL ? message : "")},
	};
	MemoryContext save;

	(void) rs_call_as_extension("record_refusal", lengthof(arguments), arguments);
	rs_refused_load(engine, delivery->row.id_text);
	save = MemoryContextSwitchTo(pass->context);
	pass->waiting = lappend(pass->waiting, delivery->row.id_text);
	MemoryContextSwitchTo(save);
}

static void
prolong_waits(Pass *pass, int64 microseconds)
{
	Interval rest = {.time = microseconds};
	NullableDatum arguments[] = {{Int32GetDatum(pass->engine->subscription_id)},
								 {rs_id_texts(pass->waiting)},
								 {IntervalPGetDatum(&rest)}};

	(void) rs_call_as_extension("prolong_refusals", lengthof(arguments), arguments);
	rs_refused_load(pass->engine, NULL);
}

static void
report(RsEngine *engine, const RsDelivery *delivery)
{
	const char *name = rs_sendable(engine->subscription->name);
	const char *id = rs_sendable(delivery->row.id_text);
	const char *message = rs_sendable(delivery->error->message);
	int level = rs_failure_level(engine, engine->session->trace_level == NOTICE ? WARNING : LOG);

	ereport(level, errcode(delivery->error->sqlerrcode),
			errmsg("subscription \"%s\": row %s cannot be claimed: %s", name, id, message),
			errownreport(), errhidestmt(true), errhidecontext(true));
}

/* Record and settle the failure of a row, unless another session has got to it since its trial. */
static void
fail_row(Pass *pass, RsDelivery *delivery)
{
	RsEngine *engine = pass->engine;
	char *id = delivery->row.id_text;
	int64 attempt = delivery->row.attempt;
	const RsRefused *entry;

	pass->has_progress = true;
	if (!lock_row(&pass->claimer, &delivery->row) || delivery->row.attempt != attempt)
		return;
	/* The previous pass may have committed only after this one had begun. */
	rs_refused_load(engine, id);
	if (rs_refused_is_waiting(engine, id))
		return;
	entry = rs_refused_find(engine, id);
	settle(pass, delivery, entry != NULL ? entry->failures : 0);
	rs_failure_record(engine->subscription, delivery, delivery->error);
	engine->has_recorded_failures = true;
	/* The table may have refused or undone the end of the row. */
	if (!rs_outcome_ends(delivery->settlement.outcome) || lock_row(&pass->claimer, &delivery->row))
		begin_wait(pass, delivery);
	else
	{
		rs_refused_forget(engine, list_make1(id));
		rs_stats_count(RS_COUNT_DEAD_LETTERED);
	}
	rs_stats_count(RS_COUNT_FAILED);
	report(engine, delivery);
}

/* Try a row, and let it fail if it is at fault.  Return true in that case. */
static bool
examine(Pass *pass, char *id)
{
	bool is_known = rs_refused_find(pass->engine, id) != NULL;
	Trial trial;

	if (!is_known && pass->verdict == VERDICT_QUEUE)
		return false;
	trial = try_row(pass, id, /* only_head */ true);
	if (trial.result != TRIAL_REFUSED)
		return false;
	if (!is_known && pass->verdict == VERDICT_UNKNOWN)
	{
		/* The trials for the verdict replace this one, so begin again. */
		pass->verdict = find_verdict(pass, &trial.delivery);
		return examine(pass, id);
	}
	fail_row(pass, &trial.delivery);
	return true;
}

/* ------------------------------------------------------------------------ a pass */

/* Examine the first due rows.  Return true if more refused rows may follow them. */
static bool
examine_first_rows(Pass *pass, int limit)
{
	List *ids = list_due_rows(pass, limit);
	int gap = 0;
	ListCell *cell;

	foreach (cell, ids)
	{
		gap = examine(pass, lfirst(cell)) ? 0 : gap + 1;
		if (gap == MAX_GAP)
			return false;
	}
	return list_length(ids) == limit;
}

static bool
run_pass(void *arg)
{
	Pass *pass = arg;
	RsEngine *engine = pass->engine;
	List *met = rs_met_rows(engine);
	TimestampTz began;
	ErrorData *error;
	ListCell *cell;

	LockDatabaseObject(rs_objects()->subscription, engine->subscription_id, 0, ExclusiveLock);
	began = rs_steady_now();
	rs_refused_load(engine, NULL);
	error = rs_in_subtransaction(claim_no_row, pass);
	if (error != NULL)
		ReThrowError(error);
	foreach (cell, met)
	{
		if (rs_refused_is_waiting(engine, lfirst(cell)))
			pass->has_progress = true;
		else
			(void) examine(pass, lfirst(cell));
	}
	if (examine_first_rows(pass, SHORT_SCAN))
		(void) examine_first_rows(pass, LONG_SCAN);
	if (pass->waiting != NIL)
		prolong_waits(pass, (rs_steady_now() - began) * PASS_REST_FACTOR);
	UnlockDatabaseObject(rs_objects()->subscription, engine->subscription_id, 0, ExclusiveLock);
	return true;
}

static Pass *
create_pass(RsEngine *engine)
{
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream refusal", ALLOCSET_DEFAULT_SIZES);
	Pass *pass = MemoryContextAllocZero(context, sizeof(Pass));
	RsEngine *claimer = &pass->claimer;
	RsQueue *locked_queue = &pass->locked_subscription.queue;

	pass->engine = engine;
	pass->context = context;
	*claimer = *engine;
	claimer->claim_context = claimer->delivery_context =
		AllocSetContextCreate(context, "ruststream trial", ALLOCSET_DEFAULT_SIZES);
	/* Read the whole queue, because another partition may have the good rows. */
	claimer->table = &engine->subscription->queue;
	claimer->plans = engine->queue_plans;

	pass->locked_subscription = *engine->subscription;
	locked_queue->table.column[RS_ROLE_LOCKED_UNTIL] = NULL;
	locked_queue->table.lock_key = NULL;
	/* The check for an undone settlement would change the timing of a caller's constraints. */
	locked_queue->may_undo = false;
	pass->locker = *claimer;
	pass->locker.subscription = &pass->locked_subscription;
	pass->locker.form = &rs_row_lock_form;
	pass->locker.plans = pass->locker.queue_plans = rs_plans_create(locked_queue, context);
	return pass;
}

bool
rs_may_be_refused(const RsEngine *engine, const ErrorData *error)
{
	const RsSubscription *subscription = engine->subscription;

	/* A distributed queue has row locks, so its claims write nothing that a row could refuse. */
	return subscription != NULL && subscription->kind == RS_FOR_QUEUE &&
		   !subscription->queue.is_distributed && engine->claims.refused.met.len > 0 &&
		   rs_is_lasting(error);
}

RsIsolated
rs_isolate_refused(RsEngine *engine)
{
	Pass *pass = create_pass(engine);
	MemoryContext save = MemoryContextSwitchTo(pass->context);
	ErrorData *error = rs_in_subtransaction(run_pass, pass);
	RsIsolated result = RS_ISOLATED_NOTHING;

	MemoryContextSwitchTo(save);
	rs_plans_free(pass->locker.plans);
	if (error != NULL && !rs_is_lasting(error))
		ReThrowError(error);
	if (error == NULL && pass->has_progress)
		result = RS_ISOLATED_ROWS;
	else if (error != NULL || pass->verdict == VERDICT_QUEUE)
		result = RS_ISOLATED_BROKEN;
	MemoryContextDelete(pass->context);

	if (result == RS_ISOLATED_NOTHING && ++engine->claims.refused.unexplained < MAX_UNEXPLAINED)
		return result;
	engine->claims.refused.unexplained = 0;
	return result == RS_ISOLATED_ROWS ? result : RS_ISOLATED_BROKEN;
}

/* Raise the error of the first refused row among those that the last claim has met. */
static bool
try_met_rows(void *arg)
{
	Pass *pass = arg;
	List *met = rs_met_rows(pass->engine);
	ListCell *cell;

	foreach (cell, met)
	{
		Trial trial = try_row(pass, lfirst(cell), /* only_head */ true);

		if (trial.result == TRIAL_REFUSED)
			ReThrowError(trial.delivery.error);
	}
	return false;
}

void
rs_raise_if_ignored(RsEngine *engine)
{
	MemoryContext save = CurrentMemoryContext;
	ErrorData *error;
	Pass *pass;

	if (!engine->claims.refused.may_be_ignored)
		return;
	pass = create_pass(engine);
	MemoryContextSwitchTo(pass->context);
	error = rs_in_subtransaction(try_met_rows, pass);
	MemoryContextSwitchTo(save);
	rs_plans_free(pass->locker.plans);
	if (error != NULL)
		ReThrowError(error);
	MemoryContextDelete(pass->context);
}

/* -------------------------------------------------------------- the delivery loop */

/* Begin a transaction.  Return false if the queue is locked, or has changed since the claim. */
static bool
begin(RsEngine *engine)
{
	Oid queue = engine->subscription->queue.relid;

	rs_engine_begin_untraced(engine, RS_ISOLATION_READ_COMMITTED);
	if (!rs_engine_lock_table(engine, queue, RowExclusiveLock) || rs_engine_is_outdated(engine))
		return false;
	rs_hold_columns(queue);
	return true;
}

/* Do "work" in a transaction of its own.  Return its error, but raise a cancel. */
static ErrorData *
in_transaction(RsEngine *engine, void (*work)(RsEngine *engine, void *arg), void *arg)
{
	ErrorData *volatile error = NULL;

	PG_TRY();
	{
		if (begin(engine))
			work(engine, arg);
		rs_engine_commit(engine, /* is_claim */ false);
	}
	PG_CATCH();
	{
		error = rs_keep_error(engine, NULL);
		rs_engine_rollback(engine);
	}
	PG_END_TRY();
	if (error != NULL && rs_is_session_cancel(error))
	{
		rs_stats_delivery_end();
		engine->session->clean();
		ReThrowError(error);
	}
	return error;
}

static void
isolate(RsEngine *engine, void *result)
{
	*(RsIsolated *) result = rs_isolate_refused(engine);
}

RsIsolated
rs_recover_refused(RsEngine *engine)
{
	RsIsolated result = RS_ISOLATED_LATER;
	ErrorData *error = in_transaction(engine, isolate, &result);

	if (error == NULL)
		return result;
	return rs_is_lasting(error) ? RS_ISOLATED_BROKEN : RS_ISOLATED_LATER;
}

void
rs_check_empty_claim(RsEngine *engine)
{
	if (!engine->claims.refused.may_be_ignored)
		return;
	if (begin(engine))
		rs_raise_if_ignored(engine);
	rs_engine_commit(engine, /* is_claim */ false);
}

static void
review(RsEngine *engine, void *arg)
{
	rs_refused_review(engine);
}

void
rs_review_refused(RsEngine *engine)
{
	/* If the queue cannot be read, the next claim reports that. */
	if (engine->subscription != NULL && rs_refused_needs_review(engine))
		(void) in_transaction(engine, review, NULL);
}
