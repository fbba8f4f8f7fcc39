/*-------------------------------------------------------------------------
 *
 * own_statement.c
 *	  Keep our statements from using another object than the one that a name stood for.
 *
 * We check an object by its OID, but SQL can only name it.  No lock keeps that name, because ALTER
 * SCHEMA RENAME does not lock the schema's objects.  Another role could put its own table, function
 * or domain under the name, and so run its code with our privileges.  And if a column has been
 * renamed, the parser takes row.column for a call of a function in the search path.
 *
 * So a hook checks the objects each time the server has resolved the names of a statement, which it
 * does again whenever a cached plan has become invalid.  A check of the plan would come too late,
 * because the planner already runs functions.
 *
 * The hook does not check the casts and operators that the parser finds by type, because they are
 * the choice of the type's owner.
 *
 * The parser runs the input function of a literal, even before the hook.  So never let a column
 * determine the type of a literal.  Use a parameter.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"

#include "access/transam.h"
#include "catalog/objectaddress.h"
#include "catalog/pg_collation.h"
#include "catalog/pg_namespace.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type.h"
#include "nodes/nodeFuncs.h"
#include "parser/analyze.h"
#include "rewrite/rewriteHandler.h"
#include "rewrite/rewriteManip.h"
#include "tcop/utility.h"
#include "utils/lsyscache.h"

const RsOwnStatement *rs_own_statement;

static post_parse_analyze_hook_type previous_hook;

void
rs_require_same(bool is_same, const char *name)
{
	if (!is_same)
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("the name %s now refers to another object", name),
				errdetail("An object or its schema was renamed or replaced during the statement."),
				errhint("Repeat the transaction."));
}

/* Raise 40001 unless an object is built in. */
static void
check_object(Oid catalog, Oid object)
{
	ObjectAddress address = {.classId = catalog, .objectId = object};

	if (object >= FirstNormalObjectId)
		rs_require_same(/* is_same */ false, getObjectIdentity(&address, false));
}

static bool
check_function(Oid function, void *context)
{
	Oid schema = get_func_namespace(function);

	/* Only superusers can put a function into these schemas. */
	if (schema != PG_CATALOG_NAMESPACE && schema != rs_objects()->schema)
		check_object(ProcedureRelationId, function);
	return false;
}

/* Return true if the text of a statement has given the type of this node. */
static bool
has_named_type(const Node *node)
{
	switch (nodeTag(node))
	{
		case T_Const:
			return ((const Const *) node)->location >= 0;
		case T_FuncExpr:
			return ((const FuncExpr *) node)->funcformat == COERCE_EXPLICIT_CAST;
		case T_RelabelType:
			return ((const RelabelType *) node)->relabelformat != COERCE_IMPLICIT_CAST;
		case T_CoerceViaIO:
			return ((const CoerceViaIO *) node)->coerceformat != COERCE_IMPLICIT_CAST;
		case T_ArrayCoerceExpr:
			return ((const ArrayCoerceExpr *) node)->coerceformat != COERCE_IMPLICIT_CAST;
		case T_ConvertRowtypeExpr:
			return ((const ConvertRowtypeExpr *) node)->convertformat != COERCE_IMPLICIT_CAST;
		case T_CoerceToDomain:
			return ((const CoerceToDomain *) node)->coercionformat != COERCE_IMPLICIT_CAST;
		default:
			return false;
	}
}

/*
 * Check the type, the collation, or the function or operator that an expression's top node names.
 */
static void
check_expression(Node *node)
{
	bool is_implicit_call =
		IsA(node, FuncExpr) && ((FuncExpr *) node)->funcformat == COERCE_IMPLICIT_CAST;

	if (has_named_type(node))
		check_object(TypeRelationId, exprType(node));
	else if (IsA(node, CollateExpr))
		check_object(CollationRelationId, ((CollateExpr *) node)->collOid);
	else if (!is_implicit_call && !IsA(node, CoerceViaIO))
		(void) check_functions_in_node(node, check_function, NULL);
}

/* Check the objects of a query or an expression that we have written. */
static bool
check_names(Node *node, void *context)
{
	const RangeTblEntry *entry;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, check_names, context, QTW_EXAMINE_RTES_BEFORE);
	if (!IsA(node, RangeTblEntry))
	{
		check_expression(node);
		return expression_tree_walker(node, check_names, context);
	}
	entry = (RangeTblEntry *) node;
	if (entry->relid >= FirstNormalObjectId && entry->relid != rs_own_statement->table)
		rs_require_same(/* is_same */ false, rs_relation_label(entry->relid));
	return false;
}

static void
check_query(ParseState *state, Query *query, RsJumble jumble)
{
	const RsOwnStatement *own = rs_own_statement;
	bool is_own = own != NULL && state->p_sourcetext == own->text;

	if (is_own && query->utilityStmt != NULL)
		(void) check_names((Node *) UtilityContainsQuery(query->utilityStmt), NULL);
	else if (is_own)
		(void) check_names((Node *) query, NULL);
	if (is_own && own->condition != NULL)
	{
		AddQual(query, own->condition);
		AcquireRewriteLocks(query, true, false);
	}
	if (previous_hook != NULL)
		previous_hook(state, query, jumble);
}

void
rs_statement_init(void)
{
	previous_hook = post_parse_analyze_hook;
	post_parse_analyze_hook = check_query;
}

static void
execute(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values, bool read_only)
{
	const RsOwnStatement *outer = rs_own_statement;

	rs_own_statement = statement;
	PG_TRY();
	{
		if (SPI_execute_with_args(statement->text, nargs, types, values, NULL, read_only, 0) < 0)
			elog(ERROR, "could not execute \"%s\"", statement->text);
	}
	PG_FINALLY();
	{
		rs_own_statement = outer;
	}
	PG_END_TRY();
}

void
rs_select(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values)
{
	execute(statement, nargs, types, values, /* read_only */ true);
}

void
rs_modify(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values)
{
	execute(statement, nargs, types, values, /* read_only */ false);
}
