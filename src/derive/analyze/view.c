/*-------------------------------------------------------------------------
 *
 * view.c
 *	  Find what a view reads, and refuse a view whose changes we could miss.
 *
 * This reads only the catalog, and locks nothing, so ruststream.status can use it during DDL.
 *
 * There are two steps.  rs_view_read walks the view and those below it, and only notes obstacles.
 * rs_view_check raises the errors, because they depend on the owner and the options: an input that
 * no trigger can watch, such as a foreign table, is acceptable with refresh_interval.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/reloptions.h"
#include "access/table.h"
#include "catalog/dependency.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_depend.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_operator_d.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_rewrite.h"
#include "catalog/pg_type_d.h"
#include "commands/extension.h"
#include "nodes/nodeFuncs.h"
#include "parser/parse_relation.h"
#include "regex/regex.h"
#include "rewrite/rewriteSupport.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/regproc.h"
#include "utils/rel.h"
#include "utils/syscache.h"

#define STORE_IT "Store that value in a table, and join it."
#define NOT_CONSISTENT                                                                             \
	"Leave out consistent, because such a view can return different rows for the same data."

/*
 * The built-in stable functions that read the session or the catalog.  The others read
 * only settings, which runs fix.
 */
#define READS_OUTSIDE                                                                              \
	"^(current_.*|(session|system)_user|getpgusername"                                             \
	"|version|inet_(client|server)_.*|pg_(?!input_|collation_for|column_size).*|has_.*|txid_.*"    \
	"|mxid_age|row_security_active|.*_description|format_type|oidvectortypes"                      \
	"|(to_)?reg(class|type|proc|role|namespace|oper|collation).*|.*_to_xml.*"                      \
	"|enum_(range|first|last))$"

typedef struct Walk
{
	RsView *view;
	Oid reader;     /* the view whose query this is */
	bool is_called; /* false inside a function that only another function calls */
} Walk;

static bool walk_node(Node *node, Walk *walk);

/* Keep only the first obstacle, because an error reports only one. */
static void
note(RsObstacle *obstacle, const char *reason, const char *remedy)
{
	if (obstacle->reason == NULL)
		*obstacle = (RsObstacle){reason, remedy};
}

/* Return a column of a catalog that holds a tree, or NULL. */
static Node *
stored_tree(int cache, HeapTuple tuple, AttrNumber column)
{
	bool isnull;
	Datum tree = SysCacheGetAttr(cache, tuple, column, &isnull);

	if (isnull)
		return NULL;
	return stringToNode(TextDatumGetCString(tree));
}

/* -------------------------------------------------------- columns and types */

List *
rs_attributes_of(Oid relid)
{
	List *attributes = NIL;

	/* A dropped column keeps its row, so the first missing number is the end. */
	for (AttrNumber number = 1;; number++)
	{
		HeapTuple tuple =
			SearchSysCacheCopy2(ATTNUM, ObjectIdGetDatum(relid), Int16GetDatum(number));

		if (tuple == NULL)
			break;
		if (!((Form_pg_attribute) GETSTRUCT(tuple))->attisdropped)
			attributes = lappend(attributes, GETSTRUCT(tuple));
	}
	return attributes;
}

List *
rs_column_names(Oid relid)
{
	List *names = NIL;
	ListCell *cell;

	foreach (cell, rs_attributes_of(relid))
		names = lappend(names, makeString(NameStr(((Form_pg_attribute) lfirst(cell))->attname)));
	return names;
}

/*
 * Add a user's type and those inside it, because ALTER TYPE on any of them can change a value.  A
 * lookup that does not apply gives InvalidOid or the type itself, which ends the recursion.
 */
static void
add_type(RsView *view, Oid type)
{
	ListCell *cell;

	if (type < FirstNormalObjectId || list_member_oid(view->types, type))
		return;
	view->types = lappend_oid(view->types, type);
	add_type(view, getBaseType(type));
	add_type(view, get_element_type(type));
	add_type(view, get_range_subtype(type));
	add_type(view, get_multirange_range(type));
	foreach (cell, rs_attributes_of(get_typ_typrelid(type)))
		add_type(view, ((Form_pg_attribute) lfirst(cell))->atttypid);
}

/* Return true if the text of a value is the name of an object, which a RENAME can change. */
static bool
is_named_by_catalog(Oid type)
{
	Oid element = get_element_type(type);

	if (OidIsValid(element))
		type = element;
	switch (type)
	{
		case REGCLASSOID:
		case REGCOLLATIONOID:
		case REGNAMESPACEOID:
		case REGOPERATOROID:
		case REGOPEROID:
		case REGPROCEDUREOID:
		case REGPROCOID:
		case REGROLEOID:
		case REGTYPEOID:
			return true;
		default:
			return false;
	}
}

/* ---------------------------------------------------------------- functions */

/* Qualify the name unless it is built in, whatever the search path is. */
static char *
function_label(Oid function)
{
	if (function < FirstNormalObjectId)
		return format_procedure(function);
	return format_procedure_qualified(function);
}

static bool
reads_outside(Form_pg_proc form)
{
	char *name = NameStr(form->proname);

	return RE_compile_and_execute(cstring_to_text(READS_OUTSIDE), name, strlen(name), REG_ADVANCED,
								  C_COLLATION_OID, 0, NULL);
}

/* unaccent is stable only because its dictionary can change, like that of to_tsvector. */
static bool
is_unaccent(Oid function)
{
	Oid extension = get_extension_oid("unaccent", true);

	return OidIsValid(extension) &&
		   getExtensionOfObject(ProcedureRelationId, function) == extension;
}

/* Note a function whose result can change while its arguments and the settings stay the same. */
static void
check_volatility(RsView *view, Oid function, Form_pg_proc form)
{
	bool is_built_in = function < FirstNormalObjectId;
	const char *remedy = STORE_IT;
	const char *reason;

	if (form->provolatile == PROVOLATILE_VOLATILE)
		reason = "which is volatile";
	else if (form->provolatile == PROVOLATILE_STABLE && !is_built_in && !is_unaccent(function))
		reason = "which is not immutable, so it may read tables";
	else if (form->provolatile == PROVOLATILE_STABLE &&
			 (function == F_AGE_XID || reads_outside(form)))
		reason = "which reads the session or the catalog";
	else
		return;
	if (!is_built_in)
		remedy = "Move the function's query into the view. If its result depends only "
				 "on its arguments, declare it IMMUTABLE, or call it through such a function.";
	note(&view->input, psprintf("it calls function %s, %s", function_label(function), reason),
		 remedy);
}

static bool
has_table(Node *node, void *arg)
{
	if (node == NULL)
		return false;
	if (IsA(node, RangeTblEntry))
		return ((RangeTblEntry *) node)->rtekind == RTE_RELATION;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, has_table, arg, QTW_EXAMINE_RTES_BEFORE);
	return expression_tree_walker(node, has_table, arg);
}

List *
rs_functions_below(Oid function)
{
	Relation catalog = table_open(DependRelationId, AccessShareLock);
	List *functions = NIL;
	ScanKeyData keys[2];
	SysScanDesc scan;
	HeapTuple tuple;

	ScanKeyInit(&keys[0], Anum_pg_depend_classid, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(ProcedureRelationId));
	ScanKeyInit(&keys[1], Anum_pg_depend_objid, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(function));
	scan = systable_beginscan(catalog, DependDependerIndexId, true, NULL, 2, keys);
	while (HeapTupleIsValid(tuple = systable_getnext(scan)))
	{
		Form_pg_depend dependency = (Form_pg_depend) GETSTRUCT(tuple);

		if (dependency->refclassid == ProcedureRelationId)
			functions = lappend_oid(functions, dependency->refobjid);
		else if (dependency->refclassid == OperatorRelationId)
			functions = lappend_oid(functions, get_opcode(dependency->refobjid));
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
	return functions;
}

/*
 * Add a function and those on which it depends.  This always returns false, so that
 * check_functions_in_node continues.
 */
static bool
add_function(Oid function, void *arg)
{
	Walk *walk = arg;
	RsView *view = walk->view;
	Walk below = *walk;
	HeapTuple tuple;
	Form_pg_proc form;
	Node *defaults;
	ListCell *cell;

	/* One that was first seen inside another is visited again if the view calls it, to check it. */
	if (list_member_oid(walk->is_called ? view->called : view->functions, function))
		return false;
	tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));
	if (tuple == NULL)
		return false;
	form = (Form_pg_proc) GETSTRUCT(tuple);
	view->functions = list_append_unique_oid(view->functions, function);
	if (walk->is_called)
	{
		view->called = lappend_oid(view->called, function);
		check_volatility(view, function, form);
	}
	/* Only the planner inserts default arguments, so the view's tree does not have them. */
	defaults = stored_tree(PROCOID, tuple, Anum_pg_proc_proargdefaults);
	(void) walk_node(defaults, walk);
	if (walk->is_called && rs_has_clock(defaults))
		note(&view->input,
			 psprintf("it calls function %s, which has the clock as a default",
					  function_label(function)),
			 "Compare the column with now() in the view itself.");
	if (function < FirstNormalObjectId)
		return false;
	/* Only a body in standard SQL is stored as a tree.  For others, we trust the volatility. */
	if (has_table(stored_tree(PROCOID, tuple, Anum_pg_proc_prosqlbody), NULL))
		note(&view->input,
			 psprintf("it calls function %s, which reads a table", function_label(function)),
			 "Move the function's query into the view.");
	/* An immutable function vouches for those that it calls, but an aggregate does not. */
	below.is_called &= form->prokind == PROKIND_AGGREGATE;
	foreach (cell, rs_functions_below(function))
		(void) add_function(lfirst_oid(cell), &below);
	return false;
}

/* -------------------------------------------------------------- expressions */

/* Return the name in a call of current_setting with a constant, or NULL for any other node. */
static char *
named_setting(const Node *node)
{
	const FuncExpr *call = (const FuncExpr *) node;
	const Const *name;

	if (!IsA(node, FuncExpr) ||
		(call->funcid != F_CURRENT_SETTING_TEXT && call->funcid != F_CURRENT_SETTING_TEXT_BOOL))
		return NULL;
	name = linitial(call->args);
	while (IsA(name, RelabelType))
		name = (const Const *) ((const RelabelType *) name)->arg;
	if (!IsA(name, Const) || name->constisnull)
		return NULL;
	return TextDatumGetCString(name->constvalue);
}

/* Note the types, functions and obstacles of one node.  The caller visits its arguments. */
static void
check_expression(Node *node, Walk *walk)
{
	RsView *view = walk->view;
	bool is_value = IsA(node, Var) || IsA(node, Const) || IsA(node, RelabelType) ||
					IsA(node, CoerceViaIO) || IsA(node, FieldSelect);
	bool is_clock = rs_reads_clock(node);
	char *setting = named_setting(node);
	/* The time zone is the same in all runs. */
	bool is_time_zone = setting != NULL && pg_strcasecmp(setting, "TimeZone") == 0;

	if (setting != NULL)
		view->settings = list_append_unique(view->settings, makeString(setting));
	if (is_value || IsA(node, FuncExpr) || IsA(node, OpExpr) || IsA(node, Aggref) ||
		IsA(node, RowExpr) || IsA(node, CoerceToDomain) || IsA(node, ArrayCoerceExpr))
		add_type(view, exprType(node));
	/* The input and output functions of types read only settings. */
	if (!IsA(node, CoerceViaIO) && !is_clock && !is_time_zone)
		(void) check_functions_in_node(node, add_function, walk);
	/* Sorting and grouping call operators that appear in no expression. */
	if (IsA(node, SortGroupClause))
	{
		(void) add_function(get_opcode(((SortGroupClause *) node)->eqop), walk);
		(void) add_function(get_opcode(((SortGroupClause *) node)->sortop), walk);
	}
	view->has_in |= IsA(node, SubLink) && ((SubLink *) node)->subLinkType == ANY_SUBLINK;
	if (!walk->is_called)
		return;
	if (is_clock)
		view->has_clock = true;
	else if (IsA(node, SQLValueFunction))
		note(&view->input, "it uses a value like CURRENT_USER", STORE_IT);
	else if (is_value && is_named_by_catalog(exprType(node)))
		note(&view->input, "it uses a type like regclass, whose text comes from the catalog",
			 "Store the name as text.");
	else if (IsA(node, TableSampleClause))
		note(&view->input, "it uses TABLESAMPLE",
			 "Select the rows by a hash of their key instead.");
}

/* ---------------------------------------------------------------- relations */

/* Read the rule from the catalog, because opening the view would need a lock. */
static void
add_view(RsView *view, Oid oid)
{
	HeapTuple rule;
	Query *query;

	if (list_member_oid(view->views, oid))
		return;
	rule = SearchSysCacheCopy2(RULERELNAME, ObjectIdGetDatum(oid),
							   CStringGetDatum(ViewSelectRuleName));
	if (rule == NULL)
		return;
	query = linitial((List *) stored_tree(RULERELNAME, rule, Anum_pg_rewrite_ev_action));
	query->stmt_len = 0; /* the layout of its text must not change the fingerprint */
	view->views = lappend_oid(view->views, oid);
	view->queries = lappend(view->queries, query);
	(void) walk_node((Node *) query, &(Walk){view, oid, true});
}

static void
add_relations(Query *query, Walk *walk)
{
	RsView *view = walk->view;
	ListCell *cell;

	if (query->hasForUpdate)
		note(&view->problem, "it locks rows", "Remove FOR UPDATE or FOR SHARE.");
	foreach (cell, query->rtable)
	{
		RangeTblEntry *entry = lfirst(cell);
		RsRead *read;

		/* In PostgreSQL 15, a stored query has the entries OLD and NEW for its own relation. */
		if (entry->rtekind != RTE_RELATION || entry->relid == walk->reader)
			continue;
		if (entry->relkind == RELKIND_VIEW)
		{
			add_view(view, entry->relid);
			continue;
		}
		if (!rs_can_watch(entry))
		{
			note(&view->input,
				 psprintf("it reads %s, whose changes fire no trigger here",
						  rs_relation_label(entry->relid)),
				 "Copy the rows that you need into a table.");
			continue;
		}
		read = palloc(sizeof(RsRead));
		*read = (RsRead){entry->relid, walk->reader, rs_selected_columns(query, entry)};
		view->reads = lappend(view->reads, read);
		view->tables = list_append_unique_oid(view->tables, entry->relid);
	}
}

static bool
walk_node(Node *node, Walk *walk)
{
	if (node == NULL)
		return false;
	if (IsA(node, Query))
	{
		add_relations((Query *) node, walk);
		return query_tree_walker((Query *) node, walk_node, walk,
								 QTW_EXAMINE_SORTGROUP | QTW_IGNORE_JOINALIASES);
	}
	check_expression(node, walk);
	return expression_tree_walker(node, walk_node, walk);
}

RsView *
rs_view_read(Oid oid)
{
	RsView *view = palloc0(sizeof(RsView));

	view->oid = oid;
	if (get_rel_relkind(oid) == RELKIND_VIEW || get_rel_relkind(oid) == RELKIND_MATVIEW)
		add_view(view, oid);
	list_sort(view->tables, list_oid_cmp);
	if (view->views == NIL)
		return NULL;
	return view;
}

bool
rs_view_reads_column(const RsView *view, Oid table, AttrNumber number)
{
	ListCell *cell;

	foreach (cell, view->reads)
	{
		const RsRead *read = lfirst(cell);

		if (read->relation == table &&
			bms_is_member(number - FirstLowInvalidHeapAttributeNumber, read->columns))
			return true;
	}
	return false;
}

/* ----------------------------------------------------------------- refusals */

static Form_pg_class
class_of(Oid relid, HeapTuple *tuple)
{
	*tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(relid));
	if (*tuple == NULL)
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("relation with OID %u was dropped meanwhile", relid));
	return (Form_pg_class) GETSTRUCT(*tuple);
}

/* Return true if a policy hides rows of a table from the view that reads it. */
static bool
hides_rows(const RsRead *read, Oid owner)
{
	HeapTuple tuple;
	Oid role = class_of(read->reader, &tuple)->relowner;
	bool isnull;
	Datum options = SysCacheGetAttr(RELOID, tuple, Anum_pg_class_reloptions, &isnull);

	/* Policies apply to the view's owner, or with security_invoker to the role of our runs. */
	if (!isnull && ((ViewOptions *) view_reloptions(options, false))->security_invoker)
		role = owner;
	return rs_has_policies_for(read->relation, role);
}

static void
check_read(RsView *view, const RsRead *read, Oid owner)
{
	char *label = rs_relation_label(read->relation);
	int first = bms_next_member(read->columns, -1);

	/* System columns sort first.  They can change without a trigger, as ctid does in CLUSTER. */
	if (first >= 0 && first + FirstLowInvalidHeapAttributeNumber < 0)
		note(&view->problem, psprintf("it reads a system column of table %s", label),
			 "Use ordinary columns.");
	else if (hides_rows(read, owner))
	{
		const char *advice = "Put the policies on the derived table.";

		if (get_rel_relkind(view->oid) == RELKIND_MATVIEW)
			advice = "A materialized view has no policies, so filter it in a view above it.";
		note(&view->problem, psprintf("row-level security hides rows of table %s from it", label),
			 psprintf(
				 "Let the owner of the table own the view, without FORCE ROW LEVEL SECURITY. %s",
				 advice));
	}
}

static void
check_table(Oid owner, Oid table, bool must_own)
{
	(void) rs_derive_call_as_extension("check_table", 3,
									   (NullableDatum[]){{ObjectIdGetDatum(owner)},
														 {ObjectIdGetDatum(table)},
														 {BoolGetDatum(must_own)}});
}

static void
check_tables(const RsView *view, Oid owner)
{
	ListCell *table;
	ListCell *part;

	foreach (table, view->tables)
	{
		HeapTuple tuple;

		check_table(owner, lfirst_oid(table), false);
		if (!class_of(lfirst_oid(table), &tuple)->relispopulated)
			ereport(
				ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("view %s reads materialized view %s, which has not been populated",
					   rs_relation_label(view->oid), rs_relation_label(lfirst_oid(table))),
				errhint("Run REFRESH MATERIALIZED VIEW %s.", rs_relation_label(lfirst_oid(table))));
		for_each_from(part, find_all_inheritors(lfirst_oid(table), NoLock, NULL), 1)
		{
			if (list_member_oid(view->tables, lfirst_oid(part)))
				ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
						errmsg("view %s reads both table %s and its partition %s",
							   rs_relation_label(view->oid), rs_relation_label(lfirst_oid(table)),
							   rs_relation_label(lfirst_oid(part))),
						errhint("Read only the partitioned table, with a condition for the "
								"partition."));
		}
	}
}

/*
 * The owner of the view, or of a view below it, can replace it at any time.  Runs would then
 * execute that role's code, so they must not have the rights of a superuser.
 */
static void
check_view_owners(const RsView *view, Oid owner)
{
	ListCell *cell;

	if (!rs_may_be_superuser(owner))
		return;
	foreach (cell, view->views)
	{
		Oid view_owner = rs_relation_owner(lfirst_oid(cell));

		if (!rs_may_be_superuser(view_owner))
			ereport(
				ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("the code of an ordinary role must not run as a superuser"),
				errdetail("Role %s is or can become a superuser, but view %s belongs to %s.",
						  rs_role_label(owner), rs_relation_label(lfirst_oid(cell)),
						  rs_role_label(view_owner)),
				errhint("Let one role own the views and tables, and then call ruststream.derive."));
	}
}

static void
refuse(const RsView *view, const char *reason, const char *hint)
{
	ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("view %s can change without a write to its tables: %s",
				   rs_relation_label(view->oid), reason),
			errhint("%s", hint));
}

static void
check_inputs(const RsView *view, const RsDefinition *definition)
{
	const RsObstacle *input = &view->input;

	if (view->problem.reason != NULL)
		refuse(view, view->problem.reason, view->problem.remedy);
	if (definition->is_consistent && input->reason != NULL)
		refuse(view, input->reason, NOT_CONSISTENT);
	if (input->reason != NULL && definition->refresh_interval == NULL)
		refuse(view, input->reason,
			   psprintf("Pass refresh_interval => '1 min' to derive, which then refreshes all keys "
						"that often. To avoid that cost, %c%s",
						pg_ascii_tolower(input->remedy[0]), input->remedy + 1));
	if (view->tables == NIL && !view->has_clock && input->reason == NULL)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("view %s reads no table", rs_relation_label(view->oid)),
				errhint("Use CREATE TABLE AS for constant rows."));
}

void
rs_view_check_clock(const RsView *view, const RsDefinition *definition)
{
	if (definition->is_consistent && definition->is_periodic)
		refuse(view, "it uses the clock", NOT_CONSISTENT);
}

void
rs_view_check(const RsView *original, const RsDefinition *definition, Oid owner)
{
	Oid target = definition->target;
	RsView view;
	char *label;
	ListCell *cell;

	if (original == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("the view of derived table %s was dropped", rs_relation_label(target)),
				errhint("Create the view again, and repeat the call of ruststream.derive."));
	/* check_read notes problems that hold only for this owner, so give it a copy. */
	view = *original;
	label = rs_relation_label(view.oid);
	foreach (cell, view.reads)
		check_read(&view, lfirst(cell), owner);
	check_inputs(&view, definition);
	if (get_rel_persistence(view.oid) == RELPERSISTENCE_TEMP)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("the view of a derived table cannot be temporary"),
				errhint("Use a permanent view, which workers can read."));
	/* A GRANT would not help a role that does not own the target. */
	if (OidIsValid(target))
		check_table(owner, target, true);
	if (pg_class_aclcheck(view.oid, owner, ACL_SELECT) != ACLCHECK_OK)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("role \"%s\" may not read view %s", GetUserNameFromId(owner, false), label),
				errhint("Run GRANT SELECT ON %s TO %s.", label, rs_role_label(owner)));
	check_tables(&view, owner);
	check_view_owners(&view, owner);
}
