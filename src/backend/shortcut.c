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

/* The value that the server's hook has while no other library uses it. */
static ExecutorCheckPerms_hook_type harmless = NULL;

bool
rs_allows_shortcuts(void)
{
	return ExecutorCheckPerms_hook == harmless;
}

void
rs_declare_harmless_hook(ExecutorCheckPerms_hook_type hook)
{
	/* Otherwise our hook will call that of another library. */
	if (rs_allows_shortcuts())
		harmless = hook;
}
