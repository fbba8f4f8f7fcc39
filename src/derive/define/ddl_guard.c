/*-------------------------------------------------------------------------
 *
 * ddl_guard.c
 *	  Keep an owner's code from changing a view or a target while we work with it.
 *
 * Locks keep out the DDL of other sessions, but not that of our own.  Our trees and row
 * descriptions would then no longer fit the catalog, and a value could be read as another type.  So
 * a hook checks each command inside the entrance, by the rules of RsCode (catalog/entrance.h).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/define/define.h"
#include "backend/utility.h"

/* Return true for a command that changes no existing object, and fires no deferred trigger. */
static bool
is_harmless(const Node *command)
{
	switch (nodeTag(command))
	{
		case T_ClosePortalStmt:
		case T_DeallocateStmt:
		case T_DeclareCursorStmt:
		case T_ExecuteStmt:
		case T_ExplainStmt:
		case T_FetchStmt:
		case T_LockStmt:
		case T_NotifyStmt:
		case T_PrepareStmt:
		case T_VariableSetStmt:
		case T_VariableShowStmt:
			return true;
		default:
			return false;
	}
}

/* Return a number that changes with the definition of the protected view or its target. */
static int64
fingerprint(const RsEntrance *entrance)
{
	const RsView *view;

	/* Make the changes of the last command visible in the catalog caches. */
	CommandCounterIncrement();
	view = rs_view_read(entrance->view);
	if (view == NULL)
		return 0;
	return rs_derived_fingerprint(view, entrance->target, NIL);
}

static void
guard_command(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	const RsEntrance *entrance = rs_entrance();
	bool is_compared;
	int64 before = 0;

	/* A subcommand is checked as a part of its command, and CALL and DO by their statements. */
	if (entrance == NULL || (context == PROCESS_UTILITY_SUBCOMMAND && !rs_is_hidden_ddl(command)) ||
		IsA(command, CallStmt) || IsA(command, DoStmt))
	{
		rs_utility_continue(call);
		return;
	}
	if (entrance->code == RS_CODE_VIEW && !is_harmless(command))
		ereport(ERROR, errcode(ERRCODE_S_R_E_PROHIBITED_SQL_STATEMENT_ATTEMPTED),
				errmsg("a function of a view or a key query cannot execute %s",
					   CreateCommandName(command)),
				errdetail("ruststream is planning or running that query."),
				errhint("Move the command out of the function."));

	/* A command can reach the view indirectly, as by CASCADE, so compare its effect. */
	is_compared =
		entrance->code != RS_CODE_OURS && OidIsValid(entrance->view) && !is_harmless(command);
	if (is_compared)
		before = fingerprint(entrance);
	/* An event trigger that our own command fires must not inherit its freedom. */
	rs_begin_code(entrance->code == RS_CODE_OURS ? RS_CODE_FIRED : entrance->code);
	rs_utility_continue(call);
	rs_end_code();

	/* The error undoes the command, even if the owner's code catches it. */
	if (is_compared && fingerprint(entrance) != before)
		ereport(ERROR, errcode(ERRCODE_OBJECT_IN_USE),
				errmsg("%s cannot change a derived view or its target while ruststream uses it",
					   CreateCommandName(command)),
				errhint("Move the command out of the function or trigger."));
}

void
rs_ddl_guard_init(void)
{
	rs_utility_wrap(guard_command);
}
