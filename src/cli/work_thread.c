/*-------------------------------------------------------------------------
 *
 * work_thread.c
 *	  The state that the threads of "ruststream work" share on all databases.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

_Atomic work_stage stage;

bool
is_new_problem(work_thread *me, const char *message)
{
	bool is_new = strcmp(me->problem, message) != 0;

	(void) snprintf(me->problem, sizeof(me->problem), "%s", message);
	return is_new;
}
