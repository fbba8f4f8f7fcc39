/*-------------------------------------------------------------------------
 *
 * run.c
 *	  Do one run of a subscription of ruststream.on_change, in a worker or a drain.
 *
 * The editions share the logic of a run: see src/sql/shared/change_run.sql.  This file adds the
 * transaction, the timeout, the counters, and keeps the plans.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus_commit.h"
#include "backend/catalog/own_statement.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"

#include "access/htup_details.h"
#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/plancache.h"

PG_FUNCTION_INFO_V1(rs_sql_call_function);
PG_FUNCTION_INFO_V1(rs_sql_open_mapping);

#define SMALL_RUN_KEYS 100

/* Each set of sources has its own mapping. */
#define MAX_KEPT_PLANS 40

/* The first fields of ruststream_internal.run, and the results of run_keys(). */
enum
{
	ENTRIES = 1,
	NEXT_DUE,
	IS_BLOCKED,
	IS_RESLICED
};

enum
{
	DONE = 1,
	HAS_FAILED
};

/* The first fields of ruststream_internal.named_objects. */
enum
{
	TABLES = 1,
	FUNCTIONS,
	TYPES,
	COLLATIONS
};

/* A mapping or a call.  They differ in the number of their arguments. */
typedef struct Statement
{
	const char *text;
	NullableDatum named; /* the objects that it may name; null: its names are not checked */
	int count;
	Oid *types;
	Datum *values;
	bool is_small;
} Statement;

/* The engine whose run may map its entries and call its function now, or NULL. */
static RsEngine *running;

/* Return a field of a composite value, or 0 if it is null. */
static Datum
field(NullableDatum value, AttrNumber number)
{
	bool isnull;
	Datum result = GetAttributeByNum(DatumGetHeapTupleHeader(value.value), number, &isnull);

	return isnull ? (Datum) 0 : result;
}

/* Return the elements of a field of ruststream_internal.named_objects. */
static List *
oids_of(NullableDatum named, AttrNumber number)
{
	Datum array = named.isnull ? (Datum) 0 : field(named, number);
	ArrayIterator iterator;
	List *oids = NIL;
	Datum oid;
	bool isnull;

	if (array == (Datum) 0)
		return NIL;
	iterator = array_create_iterator(DatumGetArrayTypeP(array), 0, NULL);
	while (array_iterate(iterator, &oid, &isnull))
		oids = lappend_oid(oids, DatumGetObjectId(oid));
	return oids;
}

static const CachedPlanSource *
source_of(SPIPlanPtr plan)
{
	return linitial(SPI_plan_get_plan_sources(plan));
}

/*
 * Return the plan of a statement.  Only the small runs of an engine share plans, and a large one
 * discards them.  A table that grows would otherwise keep the plans for its size at the beginning.
 */
static SPIPlanPtr
prepare(RsEngine *engine, const Statement *statement)
{
	SPIPlanPtr plan;
	ListCell *cell;

	if (engine != NULL && (!statement->is_small || list_length(engine->run.kept) >= MAX_KEPT_PLANS))
		rs_engine_forget_kept_plans(engine);
	foreach (cell, engine != NULL ? engine->run.kept : NIL)
	{
		const CachedPlanSource *source = source_of(lfirst(cell));

		if (source->num_params == statement->count &&
			strcmp(source->query_string, statement->text) == 0)
			return lfirst(cell);
	}
	plan = SPI_prepare_cursor(statement->text, statement->count, statement->types,
							  CURSOR_OPT_GENERIC_PLAN);
	if (SPI_plan_get_plan_sources(plan) == NIL)
		ereport(ERROR, errcode(ERRCODE_SYNTAX_ERROR), errmsg("the statement is empty"));
	if (engine != NULL && statement->is_small)
	{
		MemoryContext save = MemoryContextSwitchTo(engine->context);

		SPI_keepplan(plan);
		engine->run.kept = lappend(engine->run.kept, plan);
		MemoryContextSwitchTo(save);
	}
	return plan;
}

/* Execute a statement, and check its names.  If cursor is not NULL, open a cursor for it instead.
 */
static void
execute_statement(RsEngine *engine, const Statement *statement, Portal *cursor)
{
	const RsOwnStatement *outer = rs_own_statement;
	RsOwnStatement own = {.text = statement->text,
						  .named = {.tables = oids_of(statement->named, TABLES),
									.functions = oids_of(statement->named, FUNCTIONS),
									.types = oids_of(statement->named, TYPES),
									.collations = oids_of(statement->named, COLLATIONS)}};

	rs_own_statement = statement->named.isnull ? NULL : &own;
	PG_TRY();
	{
		SPIPlanPtr plan = prepare(engine, statement);

		/* The server parses its own copy of the text if the plan has become invalid. */
		own.text = source_of(plan)->query_string;
		if (cursor != NULL)
			*cursor = SPI_cursor_open(NULL, plan, statement->values, NULL, false);
		else if (SPI_execute_plan(plan, statement->values, NULL, false, 0) < 0)
			elog(ERROR, "could not execute \"%s\"", statement->text);
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
}

/* Raise an error if one of the first arguments is null. */
static void
require_arguments(FunctionCallInfo fcinfo, int count)
{
	for (int i = 0; i < count; i++)
	{
		if (PG_ARGISNULL(i))
			ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
					errmsg("argument %d must not be null", i + 1));
	}
}

/* ruststream_internal.open_mapping(statement, entries, slice, skipped, is_small, named) */
Datum
rs_sql_open_mapping(PG_FUNCTION_ARGS)
{
	RsEngine *engine = running;
	Oid types[] = {get_array_type(get_rel_type_id(rs_objects(false)->change)), INT4OID, INT4OID};
	Datum values[] = {PG_GETARG_DATUM(1), PG_GETARG_DATUM(2), PG_GETARG_DATUM(3)};
	Statement mapping = {
		.named = fcinfo->args[5], .count = lengthof(types), .types = types, .values = values};
	Portal cursor;

	require_arguments(fcinfo, 5);
	mapping.text = text_to_cstring(PG_GETARG_TEXT_PP(0));
	mapping.is_small = PG_GETARG_BOOL(4);
	/* The planner may run a user's function, which must not discard the plan. */
	running = NULL;
	SPI_connect();
	execute_statement(engine, &mapping, &cursor);
	SPI_finish();
	/* The statement may have been parsed after a migration gave its names to other objects. */
	if (engine != NULL && rs_engine_is_outdated(engine))
		(void) rs_call_own("check_plan", 1, (NullableDatum[]){{engine->run.plan}});
	running = engine;
	PG_RETURN_TEXT_P(cstring_to_text(cursor->name));
}

/* ------------------------------------------------------------------- the call */

typedef struct Call
{
	RsEngine *engine; /* NULL: ruststream.run_pending, or a user's own call */
	char *statement;
	NullableDatum named;
	Datum keys;
} Call;

/* Return the number of keys.  An empty array stands for all keys of a derived table. */
static int
count_keys(const ArrayType *keys)
{
	return ARR_NDIM(keys) > 0 ? ARR_DIMS(keys)[0] : 0;
}

static void
execute(void *arg)
{
	const Call *call = arg;
	Datum keys = call->keys;
	int count = count_keys(DatumGetArrayTypeP(keys));
	Statement statement = {.text = call->statement,
						   .named = call->named,
						   .count = 1,
						   .types = (Oid[]){TEXTARRAYOID},
						   .values = &keys,
						   .is_small = count > 0 && count <= SMALL_RUN_KEYS};

	execute_statement(call->engine, &statement, NULL);
}

/*
 * Execute the call of an engine.  run_keys() tells a cancel of the session by its message,
 * so reword the error if the function has only raised that SQLSTATE, as after a remote timeout.
 */
static void
execute_for_engine(void *arg)
{
	MemoryContext context = CurrentMemoryContext;

	PG_TRY();
	{
		execute(arg);
	}
	PG_CATCH();
	{
		ErrorData *error;

		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		if (error->sqlerrcode == ERRCODE_QUERY_CANCELED && !rs_is_session_cancel(error))
			error->message = psprintf("the handler was cancelled: %s", error->message);
		ReThrowError(error);
	}
	PG_END_TRY();
}

/* Return the first column of the first key, which stands for a run in shared memory. */
static char *
id_of(ArrayType *keys)
{
	bool isnull;
	Datum first = array_ref(keys, 2, (int[]){1, 1}, -1, -1, false, TYPALIGN_INT, &isnull);

	return isnull ? "" : TextDatumGetCString(first);
}

/*
 * Call the function of an engine's run.  If such a call has ended its process, raise an error in
 * its place.  The run then divides its keys until each is alone, and the fatal key waits like any
 * other that fails.
 */
static void
call_for_engine(Call *call)
{
	const RsSubscription *subscription = call->engine->subscription;
	ArrayType *keys = DatumGetArrayTypeP(call->keys);
	int count = Max(count_keys(keys), 1);
	RsDelivery shown = {
		.claimed_at = GetCurrentTimestamp(), .row.id_text = id_of(keys), .row.attempt = 1};
	bool was_fatal;

	rs_signals_watch_exit();
	rs_stats_delivery_begin(&shown, count);
	was_fatal = count > 1 ? rs_ends_of_batch(subscription->id) : rs_ends_in_a_row() > 0;
	if (count == 1)
		rs_ends_forget(subscription->id, shown.row.id_text);
	if (was_fatal)
		ereport(ERROR, errcode(ERRCODE_CRASH_SHUTDOWN),
				errmsg("the function has ended its process"),
				errdetail("The server's log says how the process ended."));
	rs_run_handler(subscription, execute_for_engine, call);
	rs_stats_ran(shown.claimed_at);
}

/* ruststream_internal.call_function(statement, keys, search_path, timeout, named) */
Datum
rs_sql_call_function(PG_FUNCTION_ARGS)
{
	Call call = {.engine = running, .named = fcinfo->args[4]};
	int nest_level = NewGUCNestLevel();

	require_arguments(fcinfo, 3);
	running = NULL;
	call.statement = text_to_cstring(PG_GETARG_TEXT_PP(0));
	call.keys = PointerGetDatum(PG_GETARG_ARRAYTYPE_P(1));
	(void) set_config_option("search_path", text_to_cstring(PG_GETARG_TEXT_PP(2)), PGC_USERSET,
							 PGC_S_SESSION, GUC_ACTION_SAVE, true, 0, false);
	rs_fence_commit(); /* for run_pending */
	SPI_connect();
	if (call.engine == NULL)
		execute(&call);
	else
		call_for_engine(&call);
	SPI_finish();
	/* Undo the function's settings. */
	AtEOXact_GUC(false, nest_level);
	PG_RETURN_VOID();
}

/* -------------------------------------------------------------------- the run */

static void
count_run(RsEngine *engine, int keys, bool has_failed)
{
	for (int i = 0; i < keys + has_failed; i++)
	{
		rs_stats_count(RS_COUNT_DELIVERIES);
		rs_stats_count(i < keys ? RS_COUNT_ACKED : RS_COUNT_FAILED);
		if (rs_was_two_phase())
			rs_stats_count(RS_COUNT_TWO_PHASE);
	}
	engine->has_recorded_failures |= has_failed;
}

RsProgress
rs_run(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	NullableDatum id = {.value = Int32GetDatum(engine->subscription_id)};
	NullableDatum taken = rs_call_own("log_take", 1, &id);
	NullableDatum outcome;
	bool has_failed;
	int keys;

	if (field(taken, ENTRIES) == (Datum) 0)
	{
		bool is_resliced = DatumGetBool(field(taken, IS_RESLICED));

		claim->outlook.next_due = DatumGetTimestampTz(field(taken, NEXT_DUE));
		claim->outlook.was_blocked = DatumGetBool(field(taken, IS_BLOCKED));
		rs_engine_commit(engine, false);
		return is_resliced ? RS_PROGRESS_TRANSIENT : RS_PROGRESS_NOTHING;
	}
	rs_engine_check_enabled(engine);
	rs_duty_claimed(true);
	rs_stats_state(RS_WORKER_DELIVERING);

	running = engine;
	outcome = rs_call_own("run_keys", 2, (NullableDatum[]){{engine->run.plan}, taken});
	running = NULL;
	keys = DatumGetInt32(field(outcome, DONE));
	has_failed = DatumGetBool(field(outcome, HAS_FAILED));
	if (has_failed)
		rs_wake_pruner_at_commit();
	rs_engine_commit(engine, false);
	count_run(engine, keys, has_failed);
	claim->done = keys + has_failed;
	return RS_PROGRESS_DELIVERED;
}

RsDelivered
rs_recover_run(RsClaim *claim)
{
	running = NULL;
	/* The errors of keys never get here.  The gate raises 42704 after a concurrent unsubscribe. */
	if (!rs_is_transient(claim->error) && claim->error->sqlerrcode != ERRCODE_UNDEFINED_OBJECT)
	{
		rs_stats_delivery_end();
		ReThrowError(claim->error);
	}
	rs_engine_forget_subscription(claim->engine);
	return (RsDelivered){.progress = RS_PROGRESS_TRANSIENT};
}
