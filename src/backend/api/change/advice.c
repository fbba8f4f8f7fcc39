/*-------------------------------------------------------------------------
 *
 * advice.c
 *	  Compute the columns cost, missing_index and note of ruststream.sources.
 *
 * The view calls a function for each value, so a query pays only for the rows and columns that it
 * reads.  All calls of one query share one analysis per subscription.
 *
 * One query can cover all derived tables, so a broken or locked one must neither fail nor block it.
 * Each analysis has a read-only subtransaction, whose rollback also releases its locks.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/change/member.h"
#include "backend/compat.h"

#include "access/xact.h"
#include "utils/builtins.h"
#include "utils/memutils.h"

PG_FUNCTION_INFO_V1(rs_sql_advice);

typedef struct Analysis
{
	int32 subscription;
	List *costs;         /* of RsCost */
	const char *failure; /* why there are no costs, or NULL */
} Analysis;

/* The analyses of one query, in its memory. */
typedef struct Cache
{
	MemoryContext context;
	MemoryContextCallback at_end;
	List *analyses;
} Cache;

/* That of the query that has called last, or NULL if that query has ended. */
static Cache *last_cache;

/* ---------------------------------------------------------------- analyzing */

/* Return the costs.  The caller must roll back its subtransaction afterwards. */
static List *
find_costs(int32 id)
{
	const RsSubscription *subscription;
	RsDerived *derived;

	XactReadOnly = true;
	rs_use_setting("lock_timeout", "1ms");
	subscription = rs_load_as_member(id);
	rs_enter_as_owner(subscription->owner);
	rs_use_settings(rs_derived_settings(id));
	derived = rs_derived_as_stored(id);
	if (derived == NULL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("the view or its tables have changed since the last run"));
	rs_advise(derived);
	rs_leave_owner();
	return derived->costs;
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
		copies = lappend(copies, copy);
	}
	return copies;
}

/* Analyze a derived table.  Raise an error only if the query or its transaction must end. */
static Analysis *
analyze(int32 id)
{
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	Analysis *analysis = palloc0(sizeof(Analysis));
	ErrorData *volatile error = NULL;

	analysis->subscription = id;
	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(CurTransactionContext);
	PG_TRY();
	{
		const List *costs = find_costs(id);

		MemoryContextSwitchTo(context);
		analysis->costs = copy_costs(costs);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	if (error == NULL)
		return analysis;
	if (ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_OPERATOR_INTERVENTION)
		ReThrowError(error);
	if (error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE)
		analysis->failure = "the view or one of its tables is locked";
	else
		analysis->failure = error->message;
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
	cache->analyses = lappend(cache->analyses, analyze(id));
	MemoryContextSwitchTo(save);
	return llast(cache->analyses);
}

/* ---------------------------------------------------------------- interface */

/* Return a column of ruststream.sources, or NULL. */
static const char *
value_of(const Analysis *analysis, Oid source, const char *column)
{
	ListCell *cell;

	if (analysis->failure != NULL && strcmp(column, "note") == 0)
		return psprintf("The cost is unknown: %s.", analysis->failure);
	foreach (cell, analysis->costs)
	{
		const RsCost *cost = lfirst(cell);

		if (cost->relation != source)
			continue;
		if (strcmp(column, "cost") == 0)
			return rs_cost_name(cost->level);
		if (strcmp(column, "missing_index") == 0)
			return rs_joined(cost->indexes, "; ");
		return rs_joined(list_concat_copy(cost->reasons, cost->remedies), " ");
	}
	return NULL;
}

/* ruststream_internal.advice(subscription_id, source, column_name) */
Datum
rs_sql_advice(PG_FUNCTION_ARGS)
{
	int32 id = PG_GETARG_INT32(0);
	const RsRow *row = rs_subscription_row_by_id(id);
	const char *value;

	if (row == NULL || !has_privs_of_role(GetUserId(), rs_subscription_owner(row)))
		PG_RETURN_NULL();
	value = value_of(analysis_of(cache_in(fcinfo->flinfo->fn_mcxt), id), PG_GETARG_OID(1),
					 text_to_cstring(PG_GETARG_TEXT_PP(2)));
	if (value == NULL)
		PG_RETURN_NULL();
	PG_RETURN_TEXT_P(cstring_to_text(value));
}
