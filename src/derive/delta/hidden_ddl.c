/*-------------------------------------------------------------------------
 *
 * hidden_ddl.c
 *	  Run the DDL of partial aggregates without event triggers.
 *
 * Any owner of a view can cause that DDL, which runs as a superuser in the owner's session.  An
 * event trigger would run as a superuser too, and could find the owner's temporary tables by its
 * names.  No setting of PostgreSQL 15 turns off a trigger with ENABLE ALWAYS, but a subcommand
 * fires none.  That includes ours, so the caller of a DROP must do their work.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/catalog.h"
#include "derive/delta/delta.h"

#include "access/xact.h"
#include "commands/event_trigger.h"
#include "tcop/utility.h"
#include "utils/builtins.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_hidden_ddl);

static const Node *running = NULL;

bool
rs_is_hidden_ddl(const Node *command)
{
	return command == running;
}

static PlannedStmt *
plan_command(const char *command)
{
	RawStmt *parsed = linitial_node(RawStmt, pg_parse_query(command));
	List *queries = pg_analyze_and_rewrite_fixedparams(parsed, command, NULL, 0, NULL);

	return linitial_node(PlannedStmt, pg_plan_queries(queries, command, 0, NULL));
}

/* ruststream_internal.hidden_ddl(command) */
Datum
rs_sql_hidden_ddl(PG_FUNCTION_ARGS)
{
	const char *command = text_to_cstring(PG_GETARG_TEXT_PP(0));
	PlannedStmt *statement;
	bool collects;

	rs_require_own_call(fcinfo);
	statement = plan_command(command);
	/* Otherwise the triggers of an enclosing command would get our objects as a part of it. */
	collects = EventTriggerBeginCompleteQuery();
	running = statement->utilityStmt;
	PG_TRY();
	{
		ProcessUtility(statement, command, false, PROCESS_UTILITY_SUBCOMMAND, NULL, NULL,
					   None_Receiver, NULL);
	}
	PG_FINALLY();
	{
		running = NULL;
		if (collects)
			EventTriggerEndCompleteQuery();
	}
	PG_END_TRY();
	CommandCounterIncrement();
	PG_RETURN_VOID();
}
