/*-------------------------------------------------------------------------
 *
 * utility.c
 *	  Our only ProcessUtility_hook, which passes each command through the registered wrappers.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/utility.h"

#define MAX_WRAPPERS 8

struct RsUtilityCall
{
	int next; /* the first wrapper that has not seen the command */

	/* The arguments of ProcessUtility. */
	PlannedStmt *statement;
	const char *text;
	bool is_read_only;
	ProcessUtilityContext context;
	ParamListInfo parameters;
	QueryEnvironment *environment;
	DestReceiver *destination;
	QueryCompletion *completion;
};

/*
 * The outermost comes first.  So DROP EXTENSION stops our processes before the library of the views
 * waits for their locks, and a wrapper that is added during a command does not disturb it.
 */
static RsUtilityWrapper wrappers[MAX_WRAPPERS];
static int wrapper_count = 0;

static ProcessUtility_hook_type next_hook = standard_ProcessUtility;

Node *
rs_utility_edit(RsUtilityCall *call)
{
	call->statement = rs_copy_node(call->statement);
	return call->statement->utilityStmt;
}

void
rs_utility_continue(RsUtilityCall *call)
{
	if (call->next < wrapper_count)
		wrappers[call->next++](call->statement->utilityStmt, call->context, call);
	else
		next_hook(call->statement, call->text, call->is_read_only, call->context, call->parameters,
				  call->environment, call->destination, call->completion);
}

static void
process_utility(PlannedStmt *statement, const char *text, bool is_read_only,
				ProcessUtilityContext context, ParamListInfo parameters,
				QueryEnvironment *environment, DestReceiver *destination,
				QueryCompletion *completion)
{
	RsUtilityCall call = {.statement = statement,
						  .text = text,
						  .is_read_only = is_read_only,
						  .context = context,
						  .parameters = parameters,
						  .environment = environment,
						  .destination = destination,
						  .completion = completion};

	rs_utility_continue(&call);
}

void
rs_utility_wrap(RsUtilityWrapper wrapper)
{
	for (int i = 0; i < wrapper_count; i++)
	{
		if (wrappers[i] == wrapper)
			return;
	}
	if (wrapper_count == MAX_WRAPPERS)
		elog(ERROR, "too many wrappers of utility commands");
	if (wrapper_count == 0)
	{
		if (ProcessUtility_hook != NULL)
			next_hook = ProcessUtility_hook;
		ProcessUtility_hook = process_utility;
	}
	wrappers[wrapper_count++] = wrapper;
}
