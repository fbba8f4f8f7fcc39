/*-------------------------------------------------------------------------
 *
 * work_thread.c
 *	  The state that the threads of "ruststream work" share on all databases.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

_Atomic work_stage stage;
pthread_mutex_t running_tasks_mutex = PTHREAD_MUTEX_INITIALIZER;

void
set_running_tasks(work_thread *me, ruststream_delivery **tasks, int count)
{
	pthread_mutex_lock(&running_tasks_mutex);
	me->tasks = tasks;
	me->task_count = count;
	pthread_mutex_unlock(&running_tasks_mutex);
}

bool
is_new_problem(work_thread *me, const char *message)
{
	bool is_new = strcmp(me->problem, message) != 0;

	(void) snprintf(me->problem, sizeof(me->problem), "%s", message);
	return is_new;
}
