/*-------------------------------------------------------------------------
 *
 * advice.c
 *	  ruststream.explain, and the same columns of ruststream.sources.
 *
 * The view calls a function for each value, so a query pays only for the rows and columns that it
 * reads.  All calls of one query share one analysis per subscription.
 *
 * One query can cover all views, so a broken or locked one must neither fail nor block it.
 * Each analysis has a read-only subtransaction, whose rollback also releases its locks.  It
 * outlasts a short lock, such as the supervisor's while that drops a trigger.  After one wait has
 * timed out, the query waits no more.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/hold.h"
#include "derive/api/member.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/deadlock.h"
#include "backend/subtransaction.h"

#include "access/xact.h"
#include "catalog/namespace.h"
#include "catalog/pg_type_d.h"
#include "funcapi.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_advice);
RS_DERIVE_FUNCTION_INFO(rs_sql_explain);

/* The columns of explain. */
enum
{
	SOURCE,
	KEY_COLUMNS,
	METHOD,
	RELATIVE_COST,
	MISSING_INDEX,
	NOTE,
	COLUMNS
};

typedef struct Analysis
{
	int32 subscription; /* 0: it is for explain, whose arguments are the next two */
	Oid view;
	NullableDatum given_key;
	int patience; /* its lock_timeout, in milliseconds */

	List *key;
	List *costs;              /* of RsCost */
	const ErrorData *failure; /* why there are no costs, or NULL */
} Analysis;

/* The analyses of one query, in its memory. */
typedef struct Cache
{
	MemoryContext context;
	MemoryContextCallback at_end;
	List *analyses;
	bool has_timed_out; /* a wait for a lock has failed */
} Cache;

/* That of the query that has called last, or NULL if that query has ended. */
static Cache *last_cache;

/* ---------------------------------------------------------------- analyzing */

/* Enter as the owner of a subscription, and return its derived table. */
static RsDerived *
enter_stored(int32 id)
{
	const RsSubscription *subscription = rs_load_as_member(id);
	RsDerived *derived;

	rs_enter_as_owner(subscription->owner);
	rs_use_settings(rs_derived_settings(id));
	derived = rs_derived_as_stored(id);
	if (derived == NULL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("the view or its tables have changed since the last run"));
	return derived;
}

/* Enter as the owner of a view, and return the derived table that it would have. */
static RsDerived *
enter_preview(Oid view, NullableDatum key)
{
	const char *path = pstrdup(namespace_search_path);
	char kind = get_rel_relkind(view);
	Oid owner;
	ListCell *cell;

	if (kind != RELKIND_VIEW && kind != RELKIND_MATVIEW)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("relation %s is not a view", rs_relation_label(view)),
				errhint("Pass a view or a materialized view."));
	owner = rs_relation_owner(view);
	if (!has_privs_of_role(GetUserId(), owner))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for view %s", rs_relation_label(view)),
				errhint("Call ruststream.explain as its owner %s.", rs_role_label(owner)));
	foreach (cell, rs_derived_rows_of_view(view))
		rs_refuse_reassigned(DatumGetInt32(rs_row_get(lfirst(cell), RS_DERIVED_SUBSCRIPTION_ID)));
	rs_check_may_connect(owner);
	rs_enter_as_owner(owner);
	rs_use_setting("search_path", path);
	rs_use_settings(rs_add_fixed_settings(NIL, owner));
	return rs_derived_preview(view, key);
}

/* Return the derived table with its costs.  The caller must roll back its subtransaction. */
static const RsDerived *
find_costs(const Analysis *analysis)
{
	RsDerived *derived;

	XactReadOnly = true;
	rs_use_setting("lock_timeout", psprintf("%d", analysis->patience));
	if (analysis->subscription != 0)
		derived = enter_stored(analysis->subscription);
	else
		derived = enter_preview(analysis->view, analysis->given_key);
	rs_advise(derived);
	rs_estimate(derived);
	rs_leave_owner();
	return derived;
}

static List *
copy_costs(const List *costs)
{
	List *copies = NIL;
	ListCell *cell;

	foreach (cell, costs)
	{
		RsCost *copy = palloc(sizeof(RsCost));

		*copy = *(RsCost *) lfirst(cell);
		copy->reasons = rs_copy_node(copy->reasons);
		copy->remedies = rs_copy_node(copy->remedies);
		copy->indexes = rs_copy_node(copy->indexes);
		copy->scanned = list_copy(copy->scanned);
		copies = lappend(copies, copy);
	}
	return copies;
}

/* Set the key and the costs of an analysis.  Return false, so that a rollback frees all else. */
static bool
fill_in(void *arg)
{
	Analysis *analysis = arg;
	MemoryContext context = MemoryContextSwitchTo(CurTransactionContext);
	const RsDerived *derived = find_costs(analysis);

	MemoryContextSwitchTo(context);
	analysis->key = rs_copy_node(derived->definition.key);
	analysis->costs = copy_costs(derived->costs);
	return false;
}

/* Answer a request.  Raise an error only if the query or its transaction must end. */
static Analysis *
analyze(Cache *cache, const Analysis *request)
{
	Analysis *analysis = palloc0(sizeof(Analysis));
	ErrorData *error;

	*analysis = *request;
	/* Give up before the check for deadlocks can abort a migration that waits for us. */
	analysis->patience = cache->has_timed_out ? 1 : Max(rs_usual_deadlock_timeout() / 2, 1);
	error = rs_in_subtransaction(fill_in, analysis);
	if (error == NULL)
		return analysis;
	if (ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_OPERATOR_INTERVENTION)
		ReThrowError(error);
	if (error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE)
	{
		cache->has_timed_out = true;
		error->message = pstrdup("the view or one of its tables is locked");
	}
	analysis->failure = error;
	return analysis;
}

/* ------------------------------------------------------------------ caching */

static void
forget_cache(void *cache)
{
	if (last_cache == cache)
		last_cache = NULL;
}

/* Return the cache of the query that has this memory.  fn_extra would serve only one column. */
static Cache *
cache_in(MemoryContext context)
{
	if (last_cache == NULL || last_cache->context != context)
	{
		last_cache = MemoryContextAlloc(context, sizeof(Cache));
		*last_cache = (Cache){context, {.func = forget_cache, .arg = last_cache}};
		MemoryContextRegisterResetCallback(context, &last_cache->at_end);
	}
	return last_cache;
}

static const Analysis *
analysis_of(Cache *cache, int32 id)
{
	MemoryContext save;
	ListCell *cell;

	foreach (cell, cache->analyses)
	{
		if (((Analysis *) lfirst(cell))->subscription == id)
			return lfirst(cell);
	}
	save = MemoryContextSwitchTo(cache->context);
	cache->analyses = lappend(cache->analyses, analyze(cache, &(Analysis){.subscription = id}));
	MemoryContextSwitchTo(save);
	return llast(cache->analyses);
}

/* ---------------------------------------------------------------- interface */

/* Return a column as text, or NULL. */
static const char *
value_of(const Analysis *analysis, Oid source, const char *column)
{
	ListCell *cell;

	if (analysis->failure != NULL && strcmp(column, "note") == 0)
		return psprintf("The cost is unknown: %s.", analysis->failure->message);
	foreach (cell, analysis->costs)
	{
		const RsCost *cost = lfirst(cell);

		if (cost->relation != source)
			continue;
		if (strcmp(column, "method") == 0)
			return rs_method_name(cost);
		if (strcmp(column, "relative_cost") == 0)
			return psprintf("%.2g", cost->relative); /* more digits would mean nothing */
		if (strcmp(column, "missing_index") == 0)
			return rs_joined(cost->indexes, "; ");
		return rs_joined(list_concat_copy(cost->reasons, cost->remedies), " ");
	}
	return NULL;
}

/* ruststream_internal.advice(subscription_id, source, column_name) */
RS_QUEUE_FUNCTION(rs_sql_advice)
{
	int32 id = PG_GETARG_INT32(0);
	const RsRow *row = rs_subscription_row_by_id(id);
	const char *value;

	if (row == NULL || !rs_may_plan_for_caller(row))
		PG_RETURN_NULL();
	value = value_of(analysis_of(cache_in(fcinfo->flinfo->fn_mcxt), id), PG_GETARG_OID(1),
					 text_to_cstring(PG_GETARG_TEXT_PP(2)));
	if (value == NULL)
		PG_RETURN_NULL();
	PG_RETURN_TEXT_P(cstring_to_text(value));
}

/* Return the message, the detail and the hint of an error as sentences. */
static char *
note_for(const ErrorData *error)
{
	char *note = psprintf("%s.", error->message);

	note[0] = pg_ascii_toupper(note[0]);
	if (error->detail != NULL)
		note = psprintf("%s %s", note, error->detail);
	if (error->hint != NULL)
		note = psprintf("%s %s", note, error->hint);
	return note;
}

/* Add a row of explain, from the text of each column or NULL. */
static void
add_row(const ReturnSetInfo *result, const char **values)
{
	AttInMetadata *inputs = TupleDescGetAttInMetadata(result->setDesc);

	tuplestore_puttuple(result->setResult, BuildTupleFromCStrings(inputs, (char **) values));
}

/* ruststream.explain(view, key).  A survey must not list our partial aggregates as refused. */
RS_QUEUE_FUNCTION(rs_sql_explain)
{
	const ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;
	const char *values[COLUMNS] = {NULL};
	const Analysis *analysis;
	ListCell *cell;

	rs_require_derive();
	InitMaterializedSRF(fcinfo, 0);
	if (PG_ARGISNULL(0) || rs_is_partial(PG_GETARG_OID(0)))
		return (Datum) 0;
	analysis = analyze(cache_in(fcinfo->flinfo->fn_mcxt),
					   &(Analysis){.view = PG_GETARG_OID(0), .given_key = fcinfo->args[1]});
	if (analysis->failure != NULL)
	{
		values[METHOD] = "refused";
		values[NOTE] = note_for(analysis->failure);
		add_row(result, values);
		return (Datum) 0;
	}
	values[KEY_COLUMNS] = OidOutputFunctionCall(F_ARRAY_OUT, rs_list_array(analysis->key, NAMEOID));
	foreach (cell, analysis->costs)
	{
		Oid source = ((RsCost *) lfirst(cell))->relation;

		values[SOURCE] = OidIsValid(source) ? psprintf("%u", source) : NULL;
		values[METHOD] = value_of(analysis, source, "method");
		values[RELATIVE_COST] = value_of(analysis, source, "relative_cost");
		values[MISSING_INDEX] = value_of(analysis, source, "missing_index");
		values[NOTE] = value_of(analysis, source, "note");
		add_row(result, values);
	}
	return (Datum) 0;
}
