/*-------------------------------------------------------------------------
 *
 * shortcut.c
 *	  Decide whether a delivery may read or write a queue without the executor.
 *
 * ExecutorCheckPerms_hook tells a library which tables and columns a statement reads and writes,
 * and lets it refuse the statement.  pgaudit and sepgsql depend on it, so a shortcut would hide
 * rows from them.  Libraries that only measure statements, such as pg_stat_statements and
 * auto_explain, use other hooks.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shortcut.h"

/* Our hook, unless it calls one of another library.  A later library replaces it in the server. */
static ExecutorCheckPerms_hook_type harmless_hook = NULL;

bool
rs_allows_shortcuts(void)
{
	return ExecutorCheckPerms_hook == harmless_hook;
}

ExecutorCheckPerms_hook_type
rs_add_permission_hook(ExecutorCheckPerms_hook_type hook)
{
	ExecutorCheckPerms_hook_type previous = ExecutorCheckPerms_hook;

	if (rs_allows_shortcuts())
		harmless_hook = hook;
	ExecutorCheckPerms_hook = hook;
	return previous;
}
