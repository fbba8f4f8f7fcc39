/*-------------------------------------------------------------------------
 *
 * derive.c
 *	  ruststream.derive and ruststream.verify, and what our SQL needs to know about views.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/catalog/hold.h"
#include "derive/api/member.h"
#include "backend/catalog/own_statement.h"
#include "derive/change/change.h"
#include "backend/compat.h"

#include "catalog/namespace.h"
#include "catalog/pg_type_d.h"
#include "commands/tablecmds.h"
#include "funcapi.h"
#include "parser/scansup.h"
#include "storage/lmgr.h"
#include "tcop/utility.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/varlena.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_derive);
RS_DERIVE_FUNCTION_INFO(rs_sql_verify);
RS_DERIVE_FUNCTION_INFO(rs_sql_redefine);
RS_DERIVE_FUNCTION_INFO(rs_sql_check_view);
RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_derived_fingerprint);

/* The arguments of derive. */
enum
{
	TARGET,
	VIEW,
	KEY,
	RESET,
	REFRESH_INTERVAL,
	CONSISTENT,
	DELTAS,
	TARGET_LAG,
	WORKERS,
	TIMEOUT,
	RETRY_DELAY,
	MAX_RETRY_DELAY
};

/* ------------------------------------------------------------------- derive */

/*
 * Report these mistakes first, because the hints of later checks would be about the wrong relation.
 */
static void
check_target_name(Oid target, const RsView *view)
{
	char kind = get_rel_relkind(target);

	if (kind == RELKIND_MATVIEW && target != view->oid)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("target %s is a materialized view", rs_relation_label(target)),
				errhint("Leave out the view to keep it equal to its own query. For a table, pass a "
						"new name as the first argument."));
	if (kind != RELKIND_RELATION && kind != RELKIND_PARTITIONED_TABLE && kind != RELKIND_MATVIEW)
		ereport(
			ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
			errmsg("target %s is not a table", rs_relation_label(target)),
			errhint("Pass a new name as the first argument, so that derive creates the table."));
	if (list_member_oid(view->tables, target))
		ereport(
			ERROR, errcode(ERRCODE_INVALID_RECURSION),
			errmsg("%s would be derived from itself", rs_table_phrase(target)),
			errdetail("View %s reads that table.", rs_relation_label(view->oid)),
			errhint("Pass a new name as the first argument, or use ruststream.on_change to fill a "
					"column of a source."));
}

/* Raise 42501 if the view's owner can become a superuser, but the owner of a source cannot. */
static void
check_source_owner(const RsView *view, Oid owner, Oid table)
{
	Oid table_owner = rs_relation_owner(table);
	char kind = get_rel_relkind(table);

	/* rs_view_check refuses the others, with a better reason. */
	if (table < FirstNormalObjectId ||
		(kind != RELKIND_RELATION && kind != RELKIND_PARTITIONED_TABLE && kind != RELKIND_MATVIEW))
		return;
	if (rs_may_be_superuser(owner) && !rs_may_be_superuser(table_owner))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("view %s and %s have different owners", rs_relation_label(view->oid),
					   rs_table_phrase(table)),
				errdetail("The view's owner %s owns the subscription.", rs_role_label(owner)),
				errhint("Let one role own both, for example by ALTER %sVIEW %s OWNER TO %s.",
						get_rel_relkind(view->oid) == RELKIND_MATVIEW ? "MATERIALIZED " : "",
						rs_relation_label(view->oid), rs_role_label(table_owner)));
}

/* Return the id of a target's subscription, or 0. */
static int32
find_subscription(Oid target)
{
	const RsRow *row;
	NullableDatum restored;

	if (!OidIsValid(target))
		return 0;
	/* Unlike SQL, this also finds a row that is newer than the snapshot. */
	row = rs_derived_row_of_target(target);
	if (row != NULL)
		return DatumGetInt32(rs_row_get(row, RS_DERIVED_SUBSCRIPTION_ID));
	restored = rs_derive_call_as_extension("subscription_of_target", 1,
										   &(NullableDatum){ObjectIdGetDatum(target)});
	return restored.isnull ? 0 : DatumGetInt32(restored.value);
}

/*
 * Reserve a label for a new subscription: the target's name, with its schema if that is taken.  Any
 * role can take both, so a number is the last resort.  orphans_of knows these forms.
 */
static char *
choose_label(Oid target)
{
	char *name = get_rel_name(target);
	char *label = quote_qualified_identifier(get_namespace_name(get_rel_namespace(target)), name);

	if (rs_try_to_reserve_name(name))
		return name;
	for (int number = 2; !rs_try_to_reserve_name(label); number++)
	{
		/* The number comes first, because a long label is cut. */
		label = psprintf("%d_%s", number, name);
		truncate_identifier(label, (int) strlen(label), false);
	}
	return label;
}

/* Return the label that the subscription of a target has or will get. */
static char *
label_of(Oid target)
{
	const RsRow *row;

	/* Only concurrent calls for the same target wait for this lock. */
	LockDatabaseObject(RelationRelationId, target, 0, ExclusiveLock);
	row = rs_subscription_row_by_id(find_subscription(target));
	if (row == NULL)
		return choose_label(target);
	return TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME));
}

/* Return the owner of a subscription.  It may not exist, as after a restore on another server. */
static Oid
present_owner(int32 id)
{
	const RsRow *row = rs_subscription_row_by_id(id);

	rs_require_same(row != NULL, "of the subscription");
	return rs_subscription_owner(row);
}

/*
 * Return true if the owner of a subscription stays.  It does if it owns the view.  If the view and
 * the target have different owners, it also stays as long as it may write the target.
 */
static bool
keeps_subscription(Oid present, Oid view_owner, Oid target)
{
	Oid target_owner = rs_relation_owner(target);

	if (present == view_owner)
		return true;
	return target_owner != view_owner && has_privs_of_role(present, target_owner);
}

/*
 * Return the role that runs the view, which is usually the view's present owner.  A caller that is
 * no member of that role cannot become it.  Such a caller has chosen another role's view, and owns
 * the subscription itself.
 */
static Oid
choose_owner(int32 existing, const RsView *view, Oid target)
{
	Oid owner = rs_relation_owner(view->oid);
	ListCell *cell;

	if (existing != 0)
	{
		Oid present = present_owner(existing);

		if (keeps_subscription(present, owner, target))
		{
			(void) rs_check_member(existing);
			return present;
		}
		/* The owner of a target may take its subscription. */
		if (!rs_class_ownercheck(target, GetUserId()))
			(void) rs_check_member(existing);
	}
	if (!has_privs_of_role(GetUserId(), owner))
		return GetUserId();
	if (owner != GetUserId() || superuser())
	{
		foreach (cell, view->tables)
			check_source_owner(view, owner, lfirst_oid(cell));
	}
	return owner;
}

/* The caller may not expect that another role has to connect, so say why. */
void
rs_check_may_connect(Oid owner)
{
	char reason[2 * NAMEDATALEN];

	if (owner != GetUserId() && rs_owner_refusal(owner, reason, sizeof(reason)) != RS_REFUSAL_NONE)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE), errmsg("%s", reason),
				errdetail("Workers connect as the view's owner."),
				errhint("Allow that role to connect, or give the view to a member that can."));
}

/* Make a table the target of another role than the caller.  Only a new table changes its owner. */
static void
hand_over_table(Oid table, Oid owner, bool is_created)
{
	/* Runs name the table. */
	rs_check_schema_usage(owner, table);
	if (is_created)
	{
		ATExecChangeOwner(table, owner, false, AccessExclusiveLock);
		CommandCounterIncrement();
	}
	else if (!rs_class_ownercheck(table, owner))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("role \"%s\" must be owner of table %s", GetUserNameFromId(owner, false),
					   rs_relation_label(table)),
				errdetail("Runs write the table as that role."),
				errhint("Run ALTER TABLE %s OWNER TO %s.", rs_relation_label(table),
						rs_role_label(owner)));
}

/* Create or alter the subscription, with the settings of the call.  Return its id. */
static int32
subscribe(const NullableDatum *arguments, const char *label, const RsDefinition *wanted)
{
	RsRunOptions options = {.workers = arguments[WORKERS],
							.min_interval = {.isnull = true},
							.timeout = arguments[TIMEOUT],
							.retry_delay = arguments[RETRY_DELAY],
							.max_retry_delay = arguments[MAX_RETRY_DELAY]};
	const RsDefinition *old = rs_definition_read(rs_subscription_id(label, true));

	/* A new timeout would conflict with the old value of consistent. */
	if (old != NULL && old->is_consistent && !wanted->is_consistent)
		(void) rs_catalog_execute(
			"UPDATE ruststream_internal.derived SET consistent = false WHERE subscription_id = $1",
			1, (Oid[]){INT4OID}, (Datum[]){Int32GetDatum(old->subscription)}, NULL);
	return rs_subscribe_without_queue(label, RS_FOR_VIEW, NULL, &options);
}

/*
 * Populate and index a materialized view, and return sentences about what was needed.  This may
 * take long, so it comes before the runs are stopped.
 */
static List *
prepare_matview(const RsDefinition *wanted, const RsView *view)
{
	RsDerived derived = {.definition = *wanted, .view = view};
	int nest_level = NewGUCNestLevel();
	List *remarks = NIL;
	List *indexed;

	rs_use_settings(rs_derived_settings(wanted->subscription));
	if (rs_target_populate(wanted->target))
		remarks = lappend(remarks, makeString("The view had no data, so it was refreshed."));
	rs_find_sources(&derived);
	indexed = rs_target_index(&derived.definition);
	if (indexed != NIL)
		remarks = lappend(remarks, makeString(psprintf("An index on (%s) was created.",
													   rs_quoted_names(indexed))));
	AtEOXact_GUC(false, nest_level);
	return remarks;
}

/* Return the settings of this session that the runs of a view keep, as jsonb. */
static NullableDatum
settings_for_runs(const RsView *view, NullableDatum path)
{
	ArrayBuildState *named = initArrayResult(TEXTOID, CurrentMemoryContext, false);
	ListCell *cell;

	foreach (cell, view->settings)
		(void) accumArrayResult(named, CStringGetTextDatum(strVal(lfirst(cell))), false, TEXTOID,
								CurrentMemoryContext);
	return rs_derive_call("add_view_settings", 2,
						  (NullableDatum[]){rs_derive_call("session_settings", 1, &path),
											{makeArrayResult(named, CurrentMemoryContext)}});
}

/* Return true if a table that has no definition had one before a dump. */
static bool
was_derived(Oid target, const RsView *view)
{
	NullableDatum arguments[] = {{ObjectIdGetDatum(target)}, {rs_list_array(view->tables, OIDOID)}};

	return DatumGetBool(
		rs_derive_call_as_extension("was_derived", lengthof(arguments), arguments).value);
}

/* Call a function that runs the view, with the settings of runs. */
static void
check_rows(const RsDefinition *wanted, void (*check)(const RsDefinition *definition))
{
	int nest_level = NewGUCNestLevel();

	rs_use_settings(rs_derived_settings(wanted->subscription));
	check(wanted);
	AtEOXact_GUC(false, nest_level);
}

/* The part of derive that runs the view.  "key_origin" is NULL unless the key was just inferred. */
static void
define(RsDefinition *wanted, const RsView *view, NullableDatum path, const char *key_origin)
{
	int32 id = wanted->subscription;
	Oid owner = present_owner(id);
	const RsDefinition *old = rs_definition_read(id);
	/* An extra row of a former target is only stale, but any other table may have its only copy. */
	bool has_own_rows =
		old == NULL && !rs_is_in_place(wanted) && !was_derived(wanted->target, view);
	List *remarks = NIL;

	/* A concurrent call may have created the subscription for another role. */
	rs_require_same(owner == GetUserId(), rs_relation_label(wanted->target));
	rs_view_check(view, wanted, owner);
	if (key_origin != NULL)
		remarks = lappend(remarks, makeString(pstrdup(key_origin)));
	rs_follow(id, false);
	(void) rs_derive_call_as_extension(
		"configure_derived", 2,
		(NullableDatum[]){{Int32GetDatum(id)}, settings_for_runs(view, path)});
	/* Runs would find a duplicate of a table's key too, but this reports it to the caller. */
	if (!rs_is_in_place(wanted) &&
		(old == NULL || old->view != wanted->view || !equal(old->key, wanted->key)))
		check_rows(wanted, rs_probe_duplicates);
	if (rs_is_in_place(wanted))
		remarks = list_concat(remarks, prepare_matview(wanted, view));
	rs_derived_define(wanted, remarks);
	if (old == NULL)
		(void) rs_call_for(id, "retire_orphans");
	/* The caller may have locked a table for which an earlier call still waits. */
	rs_reconcile_at_commit(id);
	(void) rs_call_for(id, "check_sources");
	(void) rs_call_for(id, "check_readers");
	/*
	 * This comes last, because it is the slowest check, and needs a table that fits the view.  Only
	 * the stored definition has the numbers of the table's columns.
	 */
	if (has_own_rows)
		check_rows(rs_definition_read(id), rs_refuse_extra_rows);
	(void) rs_load_as_member(id);
}

static int
compare_names(const ListCell *left, const ListCell *right)
{
	return strcmp(strVal(lfirst(left)), strVal(lfirst(right)));
}

static RangeVar *
target_name(FunctionCallInfo fcinfo)
{
	return makeRangeVarFromNameList(textToQualifiedNameList(PG_GETARG_TEXT_PP(TARGET)));
}

/* Return the target of a call without a view. */
static Oid
find_matview(FunctionCallInfo fcinfo)
{
	Oid target = RangeVarGetRelid(target_name(fcinfo), AccessShareLock, false);
	char *label = rs_relation_label(target);
	char kind = get_rel_relkind(target);

	if (kind != RELKIND_MATVIEW)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("%s is not a materialized view", label),
				kind == RELKIND_VIEW
					? errhint("Create a materialized view with its query, or let derive create a "
							  "table: ruststream.derive('new_table', %s).",
							  quote_literal_cstr(label))
					: errhint("Name the view that a table should equal: ruststream.derive(%s, "
							  "'view').",
							  quote_literal_cstr(label)));
	if (!PG_ARGISNULL(RESET))
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("a materialized view has no extra columns to reset"),
				errhint("Leave out reset, or derive a table from an ordinary view."));
	return target;
}

static RsDefinition
read_arguments(FunctionCallInfo fcinfo)
{
	RsDefinition wanted = {.is_consistent = !PG_ARGISNULL(CONSISTENT) && PG_GETARG_BOOL(CONSISTENT),
						   .chooses_deltas = PG_ARGISNULL(DELTAS),
						   .has_deltas = !PG_ARGISNULL(DELTAS) && PG_GETARG_BOOL(DELTAS)};

	if (!PG_ARGISNULL(KEY))
		wanted.key = rs_array_names(PG_GETARG_DATUM(KEY));
	if (PG_ARGISNULL(TARGET))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED), errmsg("derive needs a target"),
				errhint("Write ruststream.derive('materialized_view') or "
						"ruststream.derive('table', 'view')."));
	rs_check_size("name", fcinfo->args[TARGET]);
	if (PG_ARGISNULL(VIEW))
		wanted.view = find_matview(fcinfo);
	else
		wanted.view = PG_GETARG_OID(VIEW);
	if (!PG_ARGISNULL(RESET))
		wanted.reset = list_concat_unique(NIL, rs_array_names(PG_GETARG_DATUM(RESET)));
	/* The order of these names must not make two definitions differ. */
	list_sort(wanted.reset, compare_names);
	if (!PG_ARGISNULL(REFRESH_INTERVAL))
		wanted.refresh_interval = PG_GETARG_INTERVAL_P(REFRESH_INTERVAL);
	/* Only check the intervals. */
	(void) rs_refresh_interval(&wanted);
	if (!PG_ARGISNULL(TARGET_LAG))
		(void) rs_interval_microseconds(PG_GETARG_INTERVAL_P(TARGET_LAG), "target_lag", 0,
										RS_MAX_INTERVAL);
	return wanted;
}

/* ruststream.derive(target, view, key, reset, refresh_interval, consistent, deltas, ..) */
RS_QUEUE_FUNCTION(rs_sql_derive)
{
	RsDefinition wanted = read_arguments(fcinfo);
	RangeVar *target = target_name(fcinfo);
	NullableDatum path = {CStringGetTextDatum(namespace_search_path)};
	const RsView *view = rs_view_read(wanted.view);
	const char *key_origin = NULL;
	bool is_created = false;
	int32 existing;
	Oid owner;

	rs_require_derive();
	rs_require_preloaded();
	rs_refuse_reentry();
	PreventCommandIfReadOnly("ruststream.derive");
	if (view == NULL || (!PG_ARGISNULL(VIEW) && get_rel_relkind(view->oid) == RELKIND_MATVIEW))
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("%s is not a view", rs_relation_label(wanted.view)),
				view != NULL
					? errhint("Run SELECT ruststream.derive(%s) to keep it fresh in place.",
							  quote_literal_cstr(rs_relation_label(wanted.view)))
					: errhint("Create an ordinary view with the query, and pass its name as the "
							  "second argument."));
	rs_flush_changes();
	if (PG_ARGISNULL(VIEW))
		wanted.target = wanted.view;
	else
		wanted.target = RangeVarGetRelid(target, NoLock, true);
	wanted.columns = rs_column_names(wanted.view);
	existing = find_subscription(wanted.target);
	owner = choose_owner(existing, view, wanted.target);
	if (PG_ARGISNULL(KEY))
	{
		rs_enter_as_owner(owner);
		wanted.key = rs_choose_key(view, wanted.target, rs_definition_read(existing), &key_origin);
		rs_leave_owner();
	}
	else if (rs_is_in_place(&wanted))
		wanted.key = rs_usable_key(wanted.view, wanted.key, &key_origin);
	(void) rs_key_columns(wanted.view, wanted.key);
	if (!OidIsValid(wanted.target))
	{
		/* This runs no code of the view, and needs the caller's privileges on the schema. */
		wanted.target = rs_target_create(target, view, wanted.key, &is_created);
		/* A concurrent call may have created the table and its subscription. */
		existing = find_subscription(wanted.target);
		owner = choose_owner(existing, view, wanted.target);
	}
	check_target_name(wanted.target, view);
	if (existing == 0 && (PG_ARGISNULL(WORKERS) || PG_GETARG_INT32(WORKERS) > 0))
		rs_check_may_connect(owner);
	if (owner != GetUserId() && !rs_is_in_place(&wanted))
		hand_over_table(wanted.target, owner, is_created);
	if (existing != 0 && present_owner(existing) != owner)
		(void) rs_derive_call_as_extension(
			"change_owner", 2,
			(NullableDatum[]){{Int32GetDatum(existing)}, {ObjectIdGetDatum(owner)}});

	rs_enter_as_owner(owner);
	if (is_created)
		rs_limit_default_grants(view, wanted.target);
	rs_protect_view(wanted.view, wanted.target);
	rs_begin_code(RS_CODE_OURS);
	wanted.subscription = subscribe(fcinfo->args, label_of(wanted.target), &wanted);
	rs_end_code();
	define(&wanted, view, path, key_origin);
	(void) rs_derive_call_as_extension(
		"store_target_lag", 2,
		(NullableDatum[]){{Int32GetDatum(wanted.subscription)}, fcinfo->args[TARGET_LAG]});
	rs_leave_owner();
	if (is_created)
		rs_report_exposure(view, wanted.target);
	PG_RETURN_OID(wanted.target);
}

/* ------------------------------------------------------------------- verify */

/* ruststream.verify(target, repair) */
RS_QUEUE_FUNCTION(rs_sql_verify)
{
	const RsRow *row = PG_ARGISNULL(0) ? NULL : rs_derived_row_of_target(PG_GETARG_OID(0));
	RsSubscription *subscription;
	const RsDerived *derived;
	RsCompiled *compiled;

	if (row == NULL)
		ereport(
			ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
			errmsg("%s is not a derived table",
				   PG_ARGISNULL(0) ? "NULL" : rs_relation_label(PG_GETARG_OID(0))),
			errhint("Name a table or a materialized view that ruststream.derive has returned."));
	subscription = rs_load_as_member(DatumGetInt32(rs_row_get(row, RS_DERIVED_SUBSCRIPTION_ID)));
	rs_refuse_reassigned(subscription->id);
	rs_enter_as_owner(subscription->owner);
	/* A snapshot shows a later TRUNCATE or a replaced view, but would hide their entries. */
	rs_lock_relations(subscription);
	rs_flush_changes();
	if (!XactReadOnly)
		rs_follow(subscription->id, true);
	(void) rs_call_for(subscription->id, "check_sources");
	derived = rs_derived_as_stored(subscription->id);
	if (derived == NULL)
	{
		rs_refuse_verify(subscription, PG_GETARG_OID(0),
						 "The columns of the view or the table have changed.");
		PG_RETURN_NULL(); /* not reached */
	}
	compiled = rs_compile_derived(subscription, rs_catalog_generation(), derived);
	rs_lock_relations(subscription);
	InitMaterializedSRF(fcinfo, 0);
	rs_verify(compiled, !PG_ARGISNULL(1) && PG_GETARG_BOOL(1),
			  (ReturnSetInfo *) fcinfo->resultinfo);
	rs_leave_owner();
	return (Datum) 0;
}

/* --------------------------------------------------------------- for our SQL */

/*
 * ruststream_internal.redefine(id, views): adapt a derived table if it reads one of these views.
 * Does nothing unless the caller is the subscription's owner, and has accepted its code.
 */
Datum
rs_sql_redefine(PG_FUNCTION_ARGS)
{
	int32 id = PG_GETARG_INT32(0);
	const RsRow *row = rs_subscription_row_by_id(id);
	const RsDefinition *stored = rs_definition_read(id);
	const RsView *view;
	ListCell *cell;

	if (stored == NULL)
		PG_RETURN_VOID();
	view = rs_view_read(stored->view);
	if (view == NULL || row == NULL || rs_subscription_is_copied(row) ||
		rs_subscription_owner(row) != GetUserId() || !rs_may_plan_for_caller(row))
		PG_RETURN_VOID();
	foreach (cell, rs_array_numbers(PG_GETARG_DATUM(1)))
	{
		if (!list_member_oid(view->views, (Oid) lfirst_int(cell)))
			continue;
		rs_enter_as_owner(GetUserId());
		rs_follow(id, false);
		rs_derived_follow(id);
		(void) rs_call_for(id, "check_sources");
		rs_leave_owner();
		break;
	}
	PG_RETURN_VOID();
}

/*
 * The next two functions need no entrance, because they read only rows of the catalog.  They open
 * no index and simplify no expression, so they run none of the owner's code.  And they must work
 * inside the entrance, where our event triggers call them.
 */

/* ruststream_internal.check_view(id) */
Datum
rs_sql_check_view(PG_FUNCTION_ARGS)
{
	const RsRow *row = rs_subscription_row_by_id(PG_GETARG_INT32(0));
	const RsDefinition *stored = rs_definition_read(PG_GETARG_INT32(0));

	rs_require_own_call(fcinfo);
	if (row == NULL || stored == NULL)
		PG_RETURN_VOID();
	rs_view_check(rs_view_read(stored->view), stored, rs_subscription_owner(row));
	rs_target_check_names(stored);
	PG_RETURN_VOID();
}

/* ruststream_internal.derived_fingerprint(id) */
Datum
rs_sql_derived_fingerprint(PG_FUNCTION_ARGS)
{
	const RsDefinition *stored = rs_definition_read(PG_GETARG_INT32(0));
	const RsView *view;

	rs_require_own_call(fcinfo);
	if (stored == NULL)
		PG_RETURN_NULL();
	view = rs_view_read(stored->view);
	if (view == NULL)
		PG_RETURN_NULL();
	PG_RETURN_INT64(rs_derived_fingerprint(view, stored->target, stored->key));
}
