/*-------------------------------------------------------------------------
 *
 * text_search.c
 *	  Find the text search configurations and dictionaries on which a view depends.
 *
 * Functions such as to_tsvector count as immutable, although DDL changes their results.  If a
 * configuration is no constant in a tree, the view may use any of them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/namespace.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_ts_config.h"
#include "catalog/pg_ts_config_map.h"
#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "regex/regex.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* A part of the name of each built-in function that takes a configuration, or uses the default. */
#define TAKES_CONFIGURATION "(?<!array_)to_ts(vector|query)|ts_headline|ts_match_t[tq]"

typedef struct Search
{
	List *configurations;
	bool uses_any; /* of the configurations */
	List *dictionaries;
} Search;

static bool
takes_configuration(char *text)
{
	return RE_compile_and_execute(cstring_to_text(TAKES_CONFIGURATION), text, strlen(text),
								  REG_ADVANCED | REG_ICASE, C_COLLATION_OID, 0, NULL);
}

static bool
is_constant_of(const Node *node, Oid type)
{
	return IsA(node, Const) && ((const Const *) node)->consttype == type;
}

static void
search_call(Search *search, Oid function, const List *arguments)
{
	if (function < FirstNormalObjectId && takes_configuration(get_func_name(function)) &&
		!is_constant_of(linitial(arguments), REGCONFIGOID))
		search->uses_any = true;
}

static bool
search_tree(Node *node, Search *search)
{
	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, search_tree, search, QTW_IGNORE_JOINALIASES);
	if (is_constant_of(node, REGCONFIGOID))
		search->configurations =
			lappend_oid(search->configurations, DatumGetObjectId(((Const *) node)->constvalue));
	else if (is_constant_of(node, REGDICTIONARYOID))
		search->dictionaries =
			lappend_oid(search->dictionaries, DatumGetObjectId(((Const *) node)->constvalue));
	else if (IsA(node, FuncExpr))
		search_call(search, ((FuncExpr *) node)->funcid, ((FuncExpr *) node)->args);
	else if (IsA(node, OpExpr) && OidIsValid(((OpExpr *) node)->opfuncid))
		search_call(search, ((OpExpr *) node)->opfuncid, ((OpExpr *) node)->args);
	return expression_tree_walker(node, search_tree, search);
}

static void
search_function(Search *search, Oid function)
{
	HeapTuple tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));
	bool isnull;
	Datum body;

	if (function < FirstNormalObjectId || tuple == NULL)
		return;
	body = SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosqlbody, &isnull);
	if (!isnull)
		(void) search_tree(stringToNode(TextDatumGetCString(body)), search);
	body = SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_prosrc, &isnull);
	search->uses_any |= takes_configuration(TextDatumGetCString(body));
}

/* Any role can create a temporary configuration, but no run can rely on it. */
static bool
is_permanent(Oid configuration)
{
	HeapTuple tuple = SearchSysCacheCopy1(TSCONFIGOID, ObjectIdGetDatum(configuration));

	return tuple != NULL &&
		   !isAnyTempNamespace(((Form_pg_ts_config) GETSTRUCT(tuple))->cfgnamespace);
}

/* Return copies of the rows of pg_ts_config_map that the search has found, in a fixed order. */
static List *
read_mappings(const Search *search)
{
	Relation catalog = table_open(TSConfigMapRelationId, AccessShareLock);
	Relation index = index_open(TSConfigMapIndexId, AccessShareLock);
	SysScanDesc scan = systable_beginscan_ordered(catalog, index, NULL, 0, NULL);
	List *mappings = NIL;
	HeapTuple tuple;

	while (HeapTupleIsValid(tuple = systable_getnext_ordered(scan, ForwardScanDirection)))
	{
		Oid configuration = ((Form_pg_ts_config_map) GETSTRUCT(tuple))->mapcfg;

		if (search->uses_any ? is_permanent(configuration)
							 : list_member_oid(search->configurations, configuration))
		{
			tuple = heap_copytuple(tuple);
			mappings = lappend(mappings, GETSTRUCT(tuple));
		}
	}
	systable_endscan_ordered(scan);
	index_close(index, AccessShareLock);
	table_close(catalog, AccessShareLock);
	return mappings;
}

RsTextSearch
rs_find_text_search(const RsView *view, const List *functions)
{
	Search search = {0};
	List *mappings = NIL;
	ListCell *cell;

	(void) search_tree((Node *) view->queries, &search);
	foreach (cell, functions)
		search_function(&search, lfirst_oid(cell));
	if (search.uses_any || search.configurations != NIL)
		mappings = read_mappings(&search);
	foreach (cell, mappings)
		search.dictionaries = list_append_unique_oid(
			search.dictionaries, ((Form_pg_ts_config_map) lfirst(cell))->mapdict);
	return (RsTextSearch){mappings, search.dictionaries};
}
