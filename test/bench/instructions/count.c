/*
 * A library for shared_preload_libraries that lets callgrind count a busy process's instructions.
 *
 * The handler's INSERT marks a task, because the number of commits depends on the queue's form.  A
 * process writes one profile for each PERIOD of its tasks.  The first WARM_UP tasks are not
 * counted, because they fill the caches.  The compiler's command defines both numbers.
 */
#include "postgres.h"

#include <valgrind/callgrind.h>

#include "executor/executor.h"
#include "fmgr.h"

PG_MODULE_MAGIC;

extern PGDLLEXPORT void _PG_init(void);

static ExecutorEnd_hook_type end_statement;

static void
count_task(QueryDesc *statement)
{
	static int tasks = 0;

	if (statement->operation == CMD_INSERT)
	{
		tasks++;
		if (tasks == WARM_UP)
			CALLGRIND_START_INSTRUMENTATION;
		else if (tasks > WARM_UP && (tasks - WARM_UP) % PERIOD == 0)
			CALLGRIND_DUMP_STATS;
	}
	end_statement(statement);
}

void
_PG_init(void)
{
	end_statement = ExecutorEnd_hook != NULL ? ExecutorEnd_hook : standard_ExecutorEnd;
	ExecutorEnd_hook = count_task;
}
