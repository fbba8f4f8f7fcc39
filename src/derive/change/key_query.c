/*-------------------------------------------------------------------------
 *
 * key_query.c
 *	  The queries by which users map changed rows to keys.
 *
 * Such a query is a text, so it finds its names by the search path.  It reads "changed" as an
 * ephemeral relation.  Each time the server has parsed it, this file checks and casts its results.
 * The text is parsed alone, because inside a text of ours it could close our parentheses.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"
#include "backend/compat.h"

#include "access/relation.h"
#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/rel.h"

TupleDesc
rs_changed_columns(Oid relid)
{
	Relation table = relation_open(relid, AccessShareLock);
	TupleDesc all = RelationGetDescr(table);
	TupleDesc columns;
	int count = 0;

	for (int i = 0; i < all->natts; i++)
		count += !TupleDescAttr(all, i)->attisdropped;
	columns = CreateTemplateTupleDesc(count);
	for (int i = all->natts; i > 0; i--)
	{
		if (!TupleDescAttr(all, i - 1)->attisdropped)
			TupleDescCopyEntry(columns, count--, all, i);
	}
	rs_finish_columns(columns);
	relation_close(table, NoLock);
	return columns;
}

typedef struct ColumnSearch
{
	RsKeyQuery *query;
	List *levels; /* the enclosing queries, innermost first */
} ColumnSearch;

/*
 * Collect the columns of "changed" that a query reads, because the trigger records only these.  A
 * whole-row reference reads them all.
 */
static bool
find_columns(Node *node, ColumnSearch *search)
{
	const Var *var = (Var *) node;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
	{
		search->levels = lcons(node, search->levels);
		(void) query_tree_walker((Query *) node, find_columns, search, QTW_IGNORE_JOINALIASES);
		search->levels = list_delete_first(search->levels);
		return false;
	}
	if (IsA(node, Var))
	{
		const Query *level = list_nth(search->levels, var->varlevelsup);
		const RangeTblEntry *entry = rt_fetch(var->varno, level->rtable);
		Bitmapset **columns = &search->query->columns;

		if (entry->rtekind == RTE_NAMEDTUPLESTORE)
		{
			if (var->varattno > 0)
				*columns = bms_add_member(*columns, var->varattno);
			else
				*columns = bms_add_range(*columns, 1, search->query->changed->natts);
		}
		else if (entry->rtekind == RTE_JOIN)
		{
			/* A merged column or a whole row of a join stands for columns of the joined parts. */
			ColumnSearch from_join = {search->query,
									  list_copy_tail(search->levels, var->varlevelsup)};

			if (var->varattno > 0)
				return find_columns(list_nth(entry->joinaliasvars, var->varattno - 1), &from_join);
			return find_columns((Node *) entry->joinaliasvars, &from_join);
		}
	}
	return expression_tree_walker(node, find_columns, search);
}

/*
 * Turn a parsed query into SELECT * FROM (query).  A cast in its own target list would not do,
 * because ORDER BY and DISTINCT refer to that list, and the planner ignores the list of a UNION.
 */
static void
enclose(Query *parsed)
{
	RsSelect *select = rs_select_begin();
	int item = rs_from_subquery(select, rs_copy_node(parsed), false);

	for (int number = 1; number <= count_nonjunk_tlist_entries(parsed->targetList); number++)
		rs_select_value(select, rs_column(select, item, number));
	*parsed = *rs_select_end(select);
}

/*
 * Check that a parsed query only reads and returns the key, and cast its results to the key's
 * types.  rs_key_query_check puts "key_query is not valid" before the short messages.
 */
static void
cast_results(Query *parsed, void *arg)
{
	RsKeyQuery *query = arg;
	List *types = NIL;
	List *collations = NIL;
	List *wanted = NIL;
	ListCell *cell;

	if (parsed->commandType != CMD_SELECT)
		ereport(ERROR, errcode(ERRCODE_SYNTAX_ERROR), errmsg("it is not a SELECT"));
	if (parsed->hasModifyingCTE)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED), errmsg("its WITH changes a table"));
	enclose(parsed);
	foreach (cell, parsed->targetList)
	{
		types = lappend_oid(types, exprType((Node *) lfirst_node(TargetEntry, cell)->expr));
		collations =
			lappend_oid(collations, exprCollation((Node *) lfirst_node(TargetEntry, cell)->expr));
	}
	for (int i = 0; i < query->key->natts; i++)
		wanted = lappend_oid(wanted, TupleDescAttr(query->key, i)->atttypid);
	(void) rs_derive_call_as_extension("check_types", 4,
									   (NullableDatum[]){{CStringGetTextDatum("key_query")},
														 {rs_list_array(types, REGTYPEOID)},
														 {rs_list_array(collations, OIDOID)},
														 {rs_list_array(wanted, REGTYPEOID)}});
	foreach (cell, parsed->targetList)
	{
		TargetEntry *result = lfirst(cell);

		result->expr = (Expr *) rs_cast((Node *) result->expr,
										list_nth_oid(wanted, foreach_current_index(cell)));
	}
	if (query->report != NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(query->report);

		query->types = rs_list_array(types, REGTYPEOID);
		(void) find_columns((Node *) parsed, &(ColumnSearch){query, NIL});
		MemoryContextSwitchTo(save);
	}
}

RsKeyQuery *
rs_key_query_create(const char *text, TupleDesc changed, TupleDesc key)
{
	RsKeyQuery *query = palloc(sizeof(RsKeyQuery));

	*query = (RsKeyQuery){.key = key, .changed = changed};
	query->statement = rs_statement_of_text(text, changed, cast_results, query);
	return query;
}

void
rs_key_query_check(RsKeyQuery *query)
{
	MemoryContext context = CurrentMemoryContext;
	int nest_level = NewGUCNestLevel();

	rs_use_plain_queries();
	query->report = context;
	PG_TRY();
	{
		(void) rs_statement_plan(query->statement, 1);
	}
	PG_CATCH();
	{
		int category = ERRCODE_TO_CATEGORY(geterrcode());
		const char *hint =
			"Write one SELECT that returns the columns of the key, and changes nothing.";
		const ErrorData *error;

		/*
		 * Reword only the errors about the text.  Those of check_types already name the key query.
		 */
		if (geterrcode() == ERRCODE_DATATYPE_MISMATCH ||
			(category != ERRCODE_SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION &&
			 category != ERRCODE_FEATURE_NOT_SUPPORTED))
			PG_RE_THROW();
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		if (error->hint != NULL)
			hint = error->hint;
		ereport(ERROR, errcode(error->sqlerrcode),
				errmsg("key_query is not valid: %s", error->message), errhint("%s", hint));
	}
	PG_END_TRY();
	query->report = NULL;
	AtEOXact_GUC(false, nest_level);
}

void
rs_key_query_run(const RsScope *scope, RsKeyQuery *query, RsRows *changed, RsRows *keys)
{
	int nest_level = NewGUCNestLevel();

	rs_use_plain_queries();
	rs_statement_read(scope, "map changes to keys", query->statement, changed, NULL, rs_rows_add,
					  keys);
	AtEOXact_GUC(false, nest_level);
}
