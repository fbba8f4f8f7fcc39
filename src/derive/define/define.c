/*-------------------------------------------------------------------------
 *
 * define.c
 *	  Store the definition of a derived table, for a call of derive or after DDL.
 *
 * All of this runs as the subscription's owner (catalog/entrance.h), except for the SQL functions
 * that write our tables.
 *
 * Each compilation comes here, and usually nothing has changed.  So we first analyze the view and
 * compare the result with what is stored, while runs continue.  Only if they differ, we stop the
 * runs and analyze it again, because the definition may have changed while we waited.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "derive/define/define.h"

#include "catalog/pg_type_d.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"

static const RsRow *
subscription_row(int32 id)
{
	const RsRow *row = rs_subscription_row_by_id(id);

	rs_require_same(row != NULL, "of the subscription");
	return row;
}

/* --------------------------------------------------------------- describing */

/* Return the key under the present names of the view's columns, which keep their positions. */
static List *
renamed_key(const RsDefinition *stored, const List *columns)
{
	List *key = NIL;
	ListCell *name;
	ListCell *was;
	ListCell *now;

	foreach (name, stored->key)
		forboth(was, stored->columns, now, columns)
		{
			if (equal(lfirst(was), lfirst(name)))
				key = lappend(key, lfirst(now));
		}
	return key;
}

/*
 * Lock a view and those below it, and return it, or NULL if it was dropped.  Only reading it shows
 * what to lock, and a view can be replaced until then.  So repeat until all that we read was
 * locked.
 */
static const RsView *
lock_views(Oid oid)
{
	List *locked = NIL;

	for (;;)
	{
		const RsView *view = rs_view_read(oid);
		ListCell *cell;

		if (view == NULL || list_difference_oid(view->views, locked) == NIL)
			return view;
		foreach (cell, view->views)
			LockRelationOid(lfirst_oid(cell), AccessShareLock);
		locked = list_concat(locked, view->views);
	}
}

/* Lock and check the view.  "wanted" is the stored definition, unless this is a call of derive. */
static RsDerived *
read_view(const RsDefinition *wanted, bool is_call)
{
	RsDerived *derived = palloc0(sizeof(RsDerived));
	RsDefinition *definition = &derived->definition;

	*definition = *wanted;
	rs_protect_view(wanted->view, wanted->target);
	derived->view = lock_views(wanted->view);
	rs_view_check(derived->view, wanted,
				  rs_subscription_owner(subscription_row(wanted->subscription)));
	definition->columns = rs_column_names(wanted->view);
	if (!is_call)
	{
		rs_target_check_names(wanted);
		definition->key = renamed_key(wanted, definition->columns);
	}
	return derived;
}

/* Check the target, which must have the view's columns, and find the sources. */
static void
describe(RsDerived *derived)
{
	RsDefinition *definition = &derived->definition;
	ListCell *cell;

	if (!rs_is_in_place(definition))
		rs_target_check(definition,
						rs_subscription_owner(subscription_row(definition->subscription)));
	definition->numbers = NIL;
	foreach (cell, definition->columns)
		definition->numbers =
			lappend_int(definition->numbers, get_attnum(definition->target, strVal(lfirst(cell))));
	rs_find_sources(derived);
	rs_view_check_clock(derived->view, definition);
}

static const RsRow *
row_of_source(const List *rows, Oid relation)
{
	ListCell *cell;

	foreach (cell, rows)
	{
		if (DatumGetObjectId(rs_row_get(lfirst(cell), RS_SOURCE_RELATION)) == relation)
			return lfirst(cell);
	}
	return NULL;
}

/* Return true if the stored row of a source, which may be NULL, has exactly its columns. */
static bool
is_recorded_as(const RsRow *row, const RsTracedSource *source)
{
	return row != NULL &&
		   equal(rs_row_numbers(row, RS_SOURCE_RECORDED_NUMBERS), source->recorded) &&
		   rs_row_isnull(row, RS_SOURCE_WATCHED) == source->watches_all &&
		   equal(rs_row_numbers(row, RS_SOURCE_WATCHED_NUMBERS), source->watched);
}

/*
 * Return true if our tables already have this definition, its sources and its partial aggregates.
 */
static bool
is_stored(const RsDefinition *stored, const RsDerived *derived)
{
	const RsDefinition *wanted = &derived->definition;
	List *rows = rs_source_rows(wanted->subscription);
	ListCell *cell;

	foreach (cell, derived->sources)
	{
		if (!is_recorded_as(row_of_source(rows, ((RsTracedSource *) lfirst(cell))->relation),
							lfirst(cell)))
			return false;
	}
	return list_length(rows) == list_length(derived->sources) && stored->view == wanted->view &&
		   equal(stored->key, wanted->key) && equal(stored->reset, wanted->reset) &&
		   equal(stored->numbers, wanted->numbers) && equal(stored->run_key, wanted->run_key) &&
		   stored->chooses_deltas == wanted->chooses_deltas &&
		   stored->has_deltas == wanted->has_deltas && rs_partials_fit(derived) &&
		   stored->is_consistent == wanted->is_consistent &&
		   stored->is_periodic == wanted->is_periodic &&
		   rs_refresh_interval(stored) == rs_refresh_interval(wanted);
}

/* Return the derived table if the stored definition is the wanted one and up to date, or NULL. */
static RsDerived *
describe_stored(const RsDefinition *stored, const RsDefinition *wanted)
{
	RsDerived *derived = read_view(wanted, wanted != stored);

	if (!rs_target_fits(stored, &derived->definition))
		return NULL;
	/* A repeated call changes nothing, even if the tables have grown or shrunk. */
	if (wanted->chooses_deltas)
		derived->definition.has_deltas = stored->has_deltas;
	describe(derived);
	if (!is_stored(stored, derived))
		return NULL;
	return derived;
}

/* ------------------------------------------------------------------ storing */

/* Replace the sources.  Return true if the old ones may have missed changes. */
static bool
store_sources(const RsDerived *derived, bool is_call)
{
	NullableDatum id = {Int32GetDatum(derived->definition.subscription)};
	List *rows = rs_source_rows(derived->definition.subscription);
	bool is_stale = false;
	ListCell *cell;

	foreach (cell, rows)
	{
		Datum relation = rs_row_get(lfirst(cell), RS_SOURCE_RELATION);

		if (list_member_oid(derived->view->tables, DatumGetObjectId(relation)))
			continue;
		(void) rs_derive_call_as_extension("remove_traced_source", 2,
										   (NullableDatum[]){id, {relation}});
		is_stale = true;
	}
	foreach (cell, derived->sources)
	{
		const RsTracedSource *source = lfirst(cell);
		NullableDatum arguments[] = {id,
									 {ObjectIdGetDatum(source->relation)},
									 {rs_list_array(source->recorded, INT2OID)},
									 {rs_list_array(source->watched, INT2OID), source->watches_all},
									 {BoolGetDatum(is_call)}};

		is_stale |= DatumGetBool(
			rs_derive_call_as_extension("define_traced_source", lengthof(arguments), arguments)
				.value);
	}
	return is_stale;
}

static void
store_definition(const RsDerived *derived, bool is_stale)
{
	const RsDefinition *definition = &derived->definition;
	TupleDesc run_key = rs_key_columns(definition->view, definition->run_key);
	List *types = NIL;

	for (int i = 0; i < run_key->natts; i++)
		types = lappend_oid(types, TupleDescAttr(run_key, i)->atttypid);
	(void) rs_derive_call_as_extension(
		"store_derived", 15,
		(NullableDatum[]){
			{Int32GetDatum(definition->subscription)},
			{ObjectIdGetDatum(definition->target)},
			{ObjectIdGetDatum(definition->view)},
			{rs_list_array(definition->key, NAMEOID)},
			{rs_list_array(definition->reset, NAMEOID)},
			{rs_list_array(definition->columns, NAMEOID)},
			{rs_list_array(definition->numbers, INT2OID)},
			{rs_list_array(definition->run_key, NAMEOID)},
			{BoolGetDatum(definition->is_consistent)},
			{IntervalPGetDatum(definition->refresh_interval), definition->refresh_interval == NULL},
			{BoolGetDatum(definition->has_deltas), definition->chooses_deltas},
			{BoolGetDatum(definition->has_deltas)},
			{BoolGetDatum(definition->is_periodic)},
			{rs_list_array(types, REGTYPEOID)},
			{BoolGetDatum(is_stale)}});
}

/* ----------------------------------------------------------------- defining */

/*
 * Let runs wait for the open writers of all sources.  Deltas need to know whether a row was added
 * or removed, which those writers do not record.
 */
static void
outlast_writers(int32 subscription, const RsView *view)
{
	ListCell *cell;

	if (RS_DEFECT("switch_beside_old_writers"))
		return;
	foreach (cell, view->tables)
		(void) rs_derive_call_as_extension(
			"add_pending", 2,
			(NullableDatum[]){{Int32GetDatum(subscription)}, {ObjectIdGetDatum(lfirst_oid(cell))}});
}

/*
 * Give deltas to a derived table that was described without them, if they pay.  Once chosen, they
 * stay as long as the view does, because each switch costs a refresh.
 */
static void
choose_deltas(RsDerived *derived, const RsDefinition *stored)
{
	RsDefinition *definition = &derived->definition;
	bool were_chosen = stored != NULL && stored->chooses_deltas && stored->has_deltas &&
					   stored->view == definition->view;

	if (!were_chosen && !rs_prefers_deltas(derived))
		return;
	definition->has_deltas = true;
	rs_find_sources(derived);
}

/*
 * Store a new definition.  If "wanted" is NULL, it is the stored one, brought up to date.
 * Unless "is_new" is NULL, set it to whether the view, its sources or its use of the clock are new.
 */
static RsDerived *
redefine(int32 subscription, const RsDefinition *wanted, bool *is_new)
{
	bool is_call = wanted != NULL;
	const RsDefinition *stored;
	RsDerived *derived;
	bool is_stale;

	/* A run must not consume an entry of the new definition before it has seen that definition. */
	rs_stop_runs(subscription);
	stored = rs_definition_read(subscription);
	if (!is_call)
		wanted = stored;
	if (wanted == NULL)
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("the derived table has been dropped meanwhile"), errhint("Try again."));
	derived = read_view(wanted, is_call);
	rs_target_fit(stored, &derived->definition, is_call);
	describe(derived);
	if (wanted->chooses_deltas && !wanted->has_deltas)
		choose_deltas(derived, stored);
	if (is_call && !wanted->chooses_deltas)
		rs_require_partial(derived);
	is_stale = store_sources(derived, is_call);
	if (derived->definition.has_deltas && stored != NULL && !stored->has_deltas)
	{
		outlast_writers(subscription, derived->view);
		is_stale = true;
	}
	rs_partials_create(derived);
	store_definition(derived, is_stale);
	if (is_new != NULL)
		*is_new = is_stale || stored == NULL || stored->view != derived->definition.view ||
				  stored->is_periodic != derived->definition.is_periodic;
	return derived;
}

/* Like redefine, but with the settings of runs, and only if something has changed. */
static RsDerived *
define(int32 subscription, const RsDefinition *wanted, bool *is_new)
{
	int nest_level = NewGUCNestLevel();
	const RsDefinition *stored = rs_definition_read(subscription);
	NullableDatum id = {Int32GetDatum(subscription)};
	RsDerived *derived = NULL;

	rs_use_settings(rs_derived_settings(subscription));
	if (stored != NULL)
	{
		/* Only a call of derive creates triggers that were dropped, which needs redefine. */
		if (wanted == NULL)
			derived = describe_stored(stored, stored);
		else if (!DatumGetBool(rs_derive_call_as_extension("lacks_triggers", 1, &id).value))
			derived = describe_stored(stored, wanted);
	}
	if (derived == NULL)
		derived = redefine(subscription, wanted, is_new);
	AtEOXact_GUC(false, nest_level);
	return derived;
}

/* A repeated call that changes nothing stays silent. */
static void
define_and_report(int32 subscription, const RsDefinition *wanted, List *remarks)
{
	bool is_new = false;
	const RsDerived *derived = define(subscription, wanted, &is_new);

	if (is_new)
		rs_report_results(derived);
	if (is_new || remarks != NIL)
		rs_report_definition(derived, remarks);
}

void
rs_derived_follow(int32 subscription)
{
	define_and_report(subscription, NULL, NIL);
}

void
rs_derived_define(const RsDefinition *wanted, List *remarks)
{
	define_and_report(wanted->subscription, wanted, remarks);
}

void
rs_derived_choose_again(int32 subscription)
{
	(void) redefine(subscription, NULL, NULL);
}

RsDerived *
rs_derived_as_stored(int32 subscription)
{
	const RsDefinition *stored = rs_definition_read(subscription);

	if (stored == NULL)
		return NULL;
	return describe_stored(stored, stored);
}

RsDerived *
rs_derived_preview(Oid view, NullableDatum key)
{
	RsDerived *derived = palloc0(sizeof(RsDerived));
	RsDefinition *definition = &derived->definition;
	const RsRow *row = rs_derived_row_of_target(view);
	const RsDefinition *stored = NULL;
	const char *origin;

	if (row != NULL)
		stored = rs_definition_read(DatumGetInt32(rs_row_get(row, RS_DERIVED_SUBSCRIPTION_ID)));
	derived->view = lock_views(view);
	/* The view could be dropped or given away until it was locked. */
	rs_require_same(derived->view != NULL && rs_relation_owner(view) == GetUserId(),
					rs_relation_label(view));
	definition->view = view;
	if (get_rel_relkind(view) == RELKIND_MATVIEW)
		definition->target = view;
	definition->columns = rs_column_names(view);
	for (int i = 1; i <= list_length(definition->columns); i++)
		definition->numbers = lappend_int(definition->numbers, i);
	rs_view_check(derived->view, definition, GetUserId());
	if (key.isnull)
		definition->key = rs_choose_key(derived->view, definition->target, stored, &origin);
	else if (rs_is_in_place(definition))
		definition->key = rs_usable_key(view, rs_array_names(key.value), &origin);
	else
		definition->key = rs_array_names(key.value);
	rs_find_sources(derived);
	/* Only check the privilege. */
	if (rs_is_in_place(definition))
		(void) rs_target_needs_index(definition);
	choose_deltas(derived, stored);
	rs_use_stand_ins(derived);
	return derived;
}

/* --------------------------------------------------------------- compiling */

/* Compile again after DDL for a view, or for a table that defines one of its row types. */
static void
watch_view(const RsView *view)
{
	ListCell *cell;

	foreach (cell, list_concat_copy(view->views, view->tables))
		rs_watch_relation(lfirst_oid(cell));
	foreach (cell, view->types)
		rs_watch_relation(get_typ_typrelid(lfirst_oid(cell)));
}

RsCompiled *
rs_compile(RsSubscription *subscription, uint64 generation)
{
	MemoryContext save = MemoryContextSwitchTo(subscription->context);
	const RsDefinition *stored = rs_definition_read(subscription->id);
	const RsView *view = stored != NULL ? rs_view_read(stored->view) : NULL;
	NullableDatum id = {Int32GetDatum(subscription->id)};
	const RsDerived *derived = NULL;
	RsCompiled *compiled;

	rs_enter_as_owner(subscription->owner);
	if (view != NULL)
		watch_view(view);
	(void) rs_derive_call_as_extension("follow", 2, (NullableDatum[]){id, {BoolGetDatum(true)}});
	if (stored != NULL)
		derived = define(subscription->id, NULL, NULL);
	(void) rs_derive_call_as_extension("check_sources", 1, &id);
	if (derived != NULL)
	{
		rs_find_cheap_rereads(derived);
		compiled = rs_compile_derived(subscription, generation, derived);
		compiled->tuning = palloc(sizeof(RsTuning));
		*compiled->tuning = (RsTuning){.derived = derived};
	}
	else
		compiled = rs_compile_function(subscription, generation);
	rs_leave_owner();
	MemoryContextSwitchTo(save);
	return compiled;
}
