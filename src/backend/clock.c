/*-------------------------------------------------------------------------
 *
 * clock.c
 *	  A monotonic clock, for the deadlines of our processes.
 *
 * If a deadline were a time of the server's clock and the clock was set back by an hour,
 * workers would sleep for an hour.  We use the server's clock only for times that are stored in
 * rows, such as retry_after and locked_until.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <time.h>

#include "utils/timestamp.h"

#include "backend/backend.h"

TimestampTz
rs_steady_now(void)
{
	struct timespec now;

	(void) clock_gettime(CLOCK_MONOTONIC, &now);
	/* Add a day, so that 0 is long ago even if the machine has just started. */
	return USECS_PER_DAY + now.tv_sec * USECS_PER_SEC + now.tv_nsec / 1000;
}

TimestampTz
rs_steady_time(TimestampTz time)
{
	return TIMESTAMP_NOT_FINITE(time) ? time : rs_steady_now() + (time - GetCurrentTimestamp());
}
