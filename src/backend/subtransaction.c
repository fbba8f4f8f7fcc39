/*-------------------------------------------------------------------------
 *
 * subtransaction.c
 *	  Run a function in a subtransaction, and catch its error.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/subtransaction.h"

#include "access/xact.h"
#include "utils/resowner.h"

ErrorData *
rs_in_subtransaction(bool (*work)(void *arg), void *arg)
{
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;
	volatile bool is_released = false;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(context);
	PG_TRY();
	{
		if (work(arg))
		{
			ReleaseCurrentSubTransaction();
			is_released = true;
		}
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	if (!is_released)
		RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	return error;
}
