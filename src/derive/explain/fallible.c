/*-------------------------------------------------------------------------
 *
 * fallible.c
 *	  Find out if an expression can raise an error for some row.
 *
 * An index on such an expression makes the write of that row fail.  The view's WHERE as a predicate
 * would not prevent this: without the index, the application can write a row on which the view
 * fails.
 *
 * The catalog only says that a leakproof function raises no error that depends on its arguments.
 * So this file lists the other functions that are common in keys.  To miss one is safe.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/explain/explain.h"

#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"

static bool
is_positive(const Node *node)
{
	const Const *number = (const Const *) node;

	if (!IsA(node, Const) || number->constisnull)
		return false;
	if (number->consttype == INT8OID)
		return DatumGetInt64(number->constvalue) > 0;
	return number->consttype == INT4OID && DatumGetInt32(number->constvalue) > 0;
}

static bool
call_can_fail(Oid function, const List *arguments)
{
	switch (function)
	{
		case F_BTRIM_TEXT:
		case F_DATE_TIMESTAMP:
		case F_JSONB_ARRAY_ELEMENT:
		case F_JSONB_ARRAY_ELEMENT_TEXT:
		case F_JSONB_EXTRACT_PATH:
		case F_JSONB_EXTRACT_PATH_TEXT:
		case F_JSONB_OBJECT_FIELD:
		case F_JSONB_OBJECT_FIELD_TEXT:
		case F_LEFT:
		case F_LENGTH_TEXT:
		case F_LOWER_TEXT:
		case F_RIGHT:
		case F_TEXT_BPCHAR:
		case F_UPPER_TEXT:
			return false;
		/* With a wrong unit, the view itself could never have had a row. */
		case F_DATE_PART_TEXT_TIMESTAMP:
		case F_EXTRACT_TEXT_DATE:
		case F_EXTRACT_TEXT_TIMESTAMP:
			return !IsA(linitial(arguments), Const);
		case F_INT4DIV:
		case F_INT4MOD:
		case F_INT84DIV:
		case F_INT8DIV:
		case F_INT8MOD:
		case F_SPLIT_PART:
			return !is_positive(llast(arguments));
		default:
			return !get_func_leakproof(function);
	}
}

static bool
can_fail(Node *node, void *arg)
{
	if (node == NULL)
		return false;
	switch (nodeTag(node))
	{
		case T_FuncExpr:
			if (call_can_fail(((FuncExpr *) node)->funcid, ((FuncExpr *) node)->args))
				return true;
			break;
		case T_DistinctExpr:
		case T_NullIfExpr:
		case T_OpExpr:
			if (call_can_fail(get_opcode(((OpExpr *) node)->opno), ((OpExpr *) node)->args))
				return true;
			break;
		case T_BoolExpr:
		case T_BooleanTest:
		case T_CaseExpr:
		case T_CaseTestExpr:
		case T_CoalesceExpr:
		case T_Const:
		case T_FieldSelect:
		case T_List:
		case T_NullTest:
		case T_RelabelType:
		case T_Var:
			break;
		default:
			return true;
	}
	return expression_tree_walker(node, can_fail, arg);
}

bool
rs_can_fail(Node *term)
{
	return can_fail(term, NULL);
}
