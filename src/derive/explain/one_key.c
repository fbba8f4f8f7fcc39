/*-------------------------------------------------------------------------
 *
 * one_key.c
 *	  Build the lookup of one key whose values are unknown.  It is only planned, never executed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

#include "nodes/nodeFuncs.h"
#include "utils/lsyscache.h"

Node *
rs_unknown_value(const Node *column, int number)
{
	Param *value = makeNode(Param);

	value->paramkind = PARAM_EXTERN;
	value->paramid = number;
	value->paramtype = getBaseType(exprType(column));
	value->paramtypmod = value->location = -1;
	value->paramcollid = exprCollation(column);
	return (Node *) value;
}

RsSelect *
rs_select_one_key(RsSide side, List *names, List *matched, const List *nulls)
{
	const RsSelect *select = rs_select_columns(side, NIL);
	List *values = NIL;
	List *buckets;
	ListCell *cell;

	foreach (cell, matched)
	{
		Node *column = rs_column(select, 1, rs_column_number(side, lfirst(cell)));
		Node *value = rs_unknown_value(column, foreach_current_index(cell) + 1);

		values = lappend(values, list_member(nulls, lfirst(cell)) ? NULL : value);
	}
	return rs_select_key(side, names, matched, values, &buckets);
}

List *
rs_null_columns(const RsDefinition *definition, const RsMapping *mapping)
{
	List *names = NIL;
	ListCell *name;
	ListCell *term;

	forboth(name, definition->key, term, mapping->key)
	{
		if (lfirst(term) != NULL && IsA(lfirst(term), Const) &&
			((Const *) lfirst(term))->constisnull)
			names = lappend(names, lfirst(name));
	}
	return names;
}

Cost
rs_cost_of_lookup(const RsDerived *derived)
{
	const RsDefinition *definition = &derived->definition;
	List *matched = definition->run_key;
	List *patterns = list_make1(NIL);
	Cost highest = 0;
	ListCell *source;
	ListCell *cell;

	foreach (source, derived->sources)
	{
		const List *mappings = ((RsTracedSource *) lfirst(source))->mappings;

		/* A change of such a source computes the whole view. */
		if (mappings == NIL)
			matched = NIL;
		foreach (cell, mappings)
			patterns = list_append_unique(patterns, rs_null_columns(definition, lfirst(cell)));
	}
	foreach (cell, patterns)
	{
		RsSelect *select =
			rs_select_one_key(rs_real_side(definition), definition->columns, matched, lfirst(cell));
		RsStatement *statement = rs_statement_of_tree(rs_select_end(select), NULL, NULL);
		Cost cost = rs_statement_plan(statement, 1)->planTree->total_cost;

		highest = Max(highest, cost);
	}
	return highest;
}
