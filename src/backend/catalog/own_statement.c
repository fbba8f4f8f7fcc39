/*-------------------------------------------------------------------------
 *
 * own_statement.c
 *	  Keep a statement that names a user's table from touching another table.
 *
 * We check and lock a table by its OID, but SQL can only name it.  No lock keeps that name, because
 * ALTER SCHEMA RENAME does not lock the schema's tables.  Another role could put its own table
 * under the name, and so run its triggers with our privileges.
 *
 * So a hook checks the tables each time the server has resolved the names of a statement, which it
 * does again whenever a cached plan has become invalid.  A check of the plan would come too late,
 * because the planner already runs functions of the table's owner.
 *
 * The parser runs the input function of a literal, even before the hook.  So never let a column
 * determine the type of a literal.  Use a parameter.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/distrust.h"
#include "backend/catalog/own_statement.h"

#include "access/transam.h"
#include "nodes/nodeFuncs.h"
#include "parser/analyze.h"
#include "rewrite/rewriteHandler.h"
#include "rewrite/rewriteManip.h"

const RsOwnStatement *rs_own_statement;

static post_parse_analyze_hook_type previous_hook;

void
rs_require_same(bool is_same, const char *name)
{
	if (!is_same)
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("the name %s has changed its meaning", name),
				errdetail("An object or its schema was renamed or replaced during the statement."),
				errhint("Repeat the transaction."));
}

/* Check each table of a query or an expression.  is_own is true in rs_own_statement. */
static bool
check_tables(Node *node, void *is_own)
{
	Oid relid;

	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, check_tables, is_own, QTW_EXAMINE_RTES_BEFORE);
	if (!IsA(node, RangeTblEntry))
		return expression_tree_walker(node, check_tables, is_own);
	relid = ((RangeTblEntry *) node)->relid;
	if (relid < FirstNormalObjectId)
		return false;
	if (!*(bool *) is_own)
		rs_refuse_callers_table(relid);
	else if (relid != rs_own_statement->table && relid != rs_own_statement->other)
		rs_require_same(false, rs_relation_label(relid));
	return false;
}

#if PG_VERSION_NUM < 190000
typedef JumbleState *Jumble;
#else
typedef const JumbleState *Jumble;
#endif

static void
check_query(ParseState *state, Query *query, Jumble jumble)
{
	const RsOwnStatement *own = rs_own_statement;
	bool is_own = own != NULL && state->p_sourcetext == own->text;

	if (is_own || rs_distrusts_caller())
		(void) check_tables((Node *) query, &is_own);
	/* The two tables may have swapped their names. */
	if (is_own && OidIsValid(own->other))
		rs_require_same(strcmp(rs_relation_label(own->table), own->label) == 0, own->label);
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
execute(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values, int kind)
{
	const RsOwnStatement *outer = rs_own_statement;

	rs_own_statement = statement;
	PG_TRY();
	{
		if (SPI_execute_with_args(statement->text, nargs, types, values, NULL,
								  kind == SPI_OK_SELECT, 0) != kind)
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
	execute(statement, nargs, types, values, SPI_OK_SELECT);
}

void
rs_delete(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values)
{
	execute(statement, nargs, types, values, SPI_OK_DELETE);
}
