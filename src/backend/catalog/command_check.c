/*-------------------------------------------------------------------------
 *
 * command_check.c
 *	  Parse the SQL text of a schedule, and refuse the statements that can never run.
 *
 * The checks see only raw parse trees.  So they look up no name and run no code of a user, and a
 * command may use a table that one of its earlier statements creates.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/compat.h"

#include "commands/defrem.h"
#include "nodes/nodeFuncs.h"
#include "tcop/tcopprot.h"
#include "tcop/utility.h"

static DefElem *
find_option(const List *options, const char *name)
{
	ListCell *cell;

	foreach (cell, options)
	{
		DefElem *option = lfirst_node(DefElem, cell);

		if (strcmp(option->defname, name) == 0)
			return option;
	}
	return NULL;
}

static bool
reindex_commits(const ReindexStmt *statement)
{
	DefElem *concurrently = find_option(statement->params, "concurrently");

	if (statement->kind != REINDEX_OBJECT_INDEX && statement->kind != REINDEX_OBJECT_TABLE)
		return true;
	return concurrently != NULL && defGetBoolean(concurrently);
}

static bool
detaches_concurrently(const AlterTableStmt *statement)
{
	/* The grammar allows no other action in a statement with DETACH PARTITION. */
	const AlterTableCmd *action = linitial_node(AlterTableCmd, statement->cmds);

	return action->subtype == AT_DetachPartition && castNode(PartitionCmd, action->def)->concurrent;
}

/*
 * Return true if the syntax shows that a statement cannot run inside a transaction.  This only
 * reports the error early.  The server refuses any other such statement when it runs.
 */
static bool
needs_top_level(Node *statement)
{
	switch (nodeTag(statement))
	{
		case T_VacuumStmt:
			return castNode(VacuumStmt, statement)->is_vacuumcmd;
		case T_IndexStmt:
			return castNode(IndexStmt, statement)->concurrent;
		case T_DropStmt:
			return castNode(DropStmt, statement)->concurrent;
		case T_ReindexStmt:
			return reindex_commits(castNode(ReindexStmt, statement));
		case T_AlterTableStmt:
			return detaches_concurrently(castNode(AlterTableStmt, statement));
#if PG_VERSION_NUM < 190000
		case T_ClusterStmt:
			return castNode(ClusterStmt, statement)->relation == NULL;
#endif
		case T_AlterSystemStmt:
		case T_CreatedbStmt:
		case T_DropdbStmt:
		case T_CreateTableSpaceStmt:
		case T_DropTableSpaceStmt:
			return true;
		default:
			return false;
	}
}

/* Return true if a statement only affects the later statements of its transaction. */
static bool
needs_transaction(Node *statement)
{
	switch (nodeTag(statement))
	{
		case T_LockStmt:
		case T_ConstraintsSetStmt:
			return true;
		case T_DeclareCursorStmt:
			return (castNode(DeclareCursorStmt, statement)->options & CURSOR_OPT_HOLD) == 0;
		case T_VariableSetStmt:
			return castNode(VariableSetStmt, statement)->is_local;
		default:
			return false;
	}
}

/* Return true for SET TRANSACTION ISOLATION LEVEL, unless it names the level that runs have. */
static bool
changes_isolation(const VariableSetStmt *statement)
{
	const DefElem *level;

	if (statement->kind != VAR_SET_MULTI || strcmp(statement->name, "TRANSACTION") != 0)
		return false;
	level = find_option(statement->args, "transaction_isolation");
	return level != NULL &&
		   strcmp(strVal(&castNode(A_Const, level->arg)->val), "read committed") != 0;
}

static bool
has_parameter(Node *node, void *unused)
{
	if (node == NULL)
		return false;
	return IsA(node, ParamRef) || raw_expression_tree_walker(node, has_parameter, unused);
}

/* If no schedule can run this statement, return the hint for the error.  Otherwise return NULL. */
static const char *
refusal_hint(Node *statement)
{
	switch (nodeTag(statement))
	{
		case T_TransactionStmt:
			return "Leave it out. A command is one transaction. With transactional => false, each "
				   "statement commits separately.";
		case T_CopyStmt:
			if (castNode(CopyStmt, statement)->filename != NULL)
				return NULL;
			return "Name a file, because a schedule has no client for STDIN or STDOUT.";
		case T_ListenStmt:
			return "Leave it out, because a schedule has no client that could be notified.";
		case T_DiscardStmt:
			if (castNode(DiscardStmt, statement)->target != DISCARD_ALL)
				return NULL;
			return "Leave it out, because it would release the lock that keeps runs apart.";
		case T_VariableSetStmt:
			if (!changes_isolation(castNode(VariableSetStmt, statement)))
				return NULL;
			return "Pass transactional => false, and begin the command with "
				   "SET default_transaction_isolation.";
		case T_CallStmt:
			return refusal_hint((Node *) castNode(CallStmt, statement)->funccall);
		case T_FuncCall:
		case T_SelectStmt:
		case T_InsertStmt:
		case T_UpdateStmt:
		case T_DeleteStmt:
		case T_MergeStmt:
			if (!has_parameter(statement, NULL))
				return NULL;
			return "Replace parameters such as $1 by values. If you need the scheduled time, use a "
				   "handler.";
		default:
			return NULL;
	}
}

static void
check_statement(Node *statement, bool transactional)
{
	const char *name = CreateCommandName(statement);
	const char *hint = refusal_hint(statement);

	if (hint != NULL)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("a schedule cannot run this %s statement", name), errhint("%s", hint));
	if (transactional && needs_top_level(statement))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("this %s statement cannot run inside a transaction", name),
				errhint(RS_COMMAND_COMMITS_HINT));
	if (!transactional && needs_transaction(statement))
		ereport(ERROR, errcode(ERRCODE_NO_ACTIVE_SQL_TRANSACTION),
				errmsg("this %s statement would not affect the following statements", name),
				errdetail("With transactional => false, each statement commits separately."),
				errhint("Leave out transactional => false, or put the statements into one DO "
						"block. For a setting, write SET without LOCAL."));
}

/* Let the position of an error refer to the command, and not to the caller's statement. */
static void
move_error_position(void *command)
{
	int position = geterrposition();

	if (position <= 0)
		return;
	errposition(0);
	internalerrposition(position);
	internalerrquery(command);
}

List *
rs_command_parse(const RsSubscription *subscription)
{
	ErrorContextCallback callback = {.previous = error_context_stack,
									 .callback = move_error_position,
									 .arg = subscription->command};
	List *statements;
	ListCell *cell;

	error_context_stack = &callback;
	statements = pg_parse_query(subscription->command);
	error_context_stack = callback.previous;
	if (statements == NIL)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE), errmsg("the command is empty"),
				errhint("Pass at least one SQL statement."));
	foreach (cell, statements)
		check_statement(lfirst_node(RawStmt, cell)->stmt, subscription->policy.transactional);
	return statements;
}

static bool
sets_statement_timeout(Node *statement)
{
	const VariableSetStmt *set;

	if (!IsA(statement, VariableSetStmt))
		return false;
	set = castNode(VariableSetStmt, statement);
	return set->kind == VAR_SET_VALUE && pg_strcasecmp(set->name, "statement_timeout") == 0;
}

void
rs_command_check(const RsSubscription *subscription)
{
	List *statements = rs_command_parse(subscription);
	ListCell *cell;

	foreach (cell, statements)
	{
		if (sets_statement_timeout(lfirst_node(RawStmt, cell)->stmt))
			ereport(
				WARNING, errmsg("SET statement_timeout has no effect in a command"),
				errhint("Pass timeout to limit the runs of schedule \"%s\".", subscription->name));
	}
}
