/*-------------------------------------------------------------------------
 *
 * stamp.c
 *	  Find the columns of a view that are only the current timestamp.
 *
 * Such a "stamp" may pass through subqueries, views and set operations, if no other expression
 * reads it there.  It may be sorted and grouped, because all rows have the same value or NULL.  So
 * neither the other columns nor the number of rows depend on that value.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "utils/fmgroids.h"

#include "backend/backend.h"
#include "backend/compat.h"
#include "derive/trace/trace.h"

/* The outputs from which a column of the view gets its values. */
typedef struct Origins
{
	List *outputs;    /* of TargetEntry */
	bool is_compared; /* a level between them and the view can sort or group the values */
} Origins;

typedef struct ReaderSearch
{
	const Var *column;
	Index depth; /* the number of levels below that of the column */
} ReaderSearch;

/* Return true for now() and its synonyms, also with another precision or time zone. */
static bool
is_current_timestamp(Node *value)
{
	const FuncExpr *call = (FuncExpr *) value;

	if (exprType(value) != TIMESTAMPTZOID && exprType(value) != TIMESTAMPOID)
		return false;
	if (IsA(value, SQLValueFunction))
		return true;
	if (!IsA(value, FuncExpr))
		return false;
	if (call->funcid == F_TIMEZONE_TEXT_TIMESTAMPTZ || call->funcid == F_TIMEZONE_TEXT_TIMESTAMP)
		return IsA(linitial(call->args), Const) && is_current_timestamp(lsecond(call->args));
	if (call->funcformat == COERCE_EXPLICIT_CAST || call->funcformat == COERCE_IMPLICIT_CAST)
		return is_current_timestamp(linitial(call->args));
	return rs_reads_clock(value);
}

/* Return true if another Var reads the column.  Any whole row counts, as it may be of a join. */
static bool
find_other_reader(Node *node, ReaderSearch *search)
{
	const Var *var = (Var *) node;
	const Var *column = search->column;

	if (node == NULL || var == column)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, find_other_reader,
								 (&(ReaderSearch){column, search->depth + 1}),
								 QTW_IGNORE_JOINALIASES);
	if (IsA(node, Var) && var->varlevelsup == search->depth)
		return var->varattno == 0 ||
			   (var->varno == column->varno && var->varattno == column->varattno);
	return expression_tree_walker(node, find_other_reader, search);
}

/* Add the origins of an output of a level.  Return false if it is no stamp. */
static bool
find_origins(const RsPart *level, AttrNumber number, Origins *origins)
{
	Query *query = (Query *) level->node;
	TargetEntry *output = get_tle_by_resno(query->targetList, number);
	const Var *column = (Var *) output->expr;
	const RsPart *below = rs_part_of_column(level, (Node *) output->expr);

	origins->is_compared |= output->ressortgroupref != 0 || query->setOperations != NULL;
	if (is_current_timestamp((Node *) output->expr))
	{
		origins->outputs = lappend(origins->outputs, output);
		return equal(output->expr, linitial_node(TargetEntry, origins->outputs)->expr);
	}
	/* Below an opaque level, the tree does not show all readers. */
	if (level->opaque != NULL)
		return false;
	if (query->setOperations != NULL)
	{
		for (int i = 1; i <= list_length(query->rtable); i++)
			if (level->entries[i] != NULL && !find_origins(level->entries[i], number, origins))
				return false;
		return true;
	}
	if (below == NULL || !IsA(below->node, Query) ||
		!find_origins(below, column->varattno, origins))
		return false;
	return RS_DEFECT("ignore_stamp_readers") ||
		   !query_tree_walker(query, find_other_reader, (&(ReaderSearch){column}),
							  QTW_IGNORE_JOINALIASES);
}

bool
rs_remove_stamp(const RsTree *tree, AttrNumber column)
{
	Origins origins = {NIL};
	ListCell *cell;

	if (!find_origins(linitial(tree->parts), column, &origins))
		return false;
	/* clock_timestamp() differs between rows. */
	if (origins.is_compared && contain_volatile_functions((Node *) origins.outputs))
		return false;
	foreach (cell, origins.outputs)
	{
		TargetEntry *output = lfirst(cell);

		output->expr = (Expr *) makeNullConst(exprType((Node *) output->expr), -1, InvalidOid);
	}
	return true;
}
