/*-------------------------------------------------------------------------
 *
 * poll_budget.c
 *	  Limit the CPU time of the polls of idle queues.
 *
 * Thousands of queues cannot each be polled once per second.  So each empty poll reserves a period
 * of POLL_SHARE times its CPU time, after all periods that the server's workers have reserved so
 * far.  The subscription's next poll waits for the end of that period.  While the polls are cheap,
 * the period ends before poll_interval does, and changes nothing.  Otherwise the polls follow each
 * other evenly, and use 1/POLL_SHARE of a core.
 *
 * A subscription has at most one reservation, so the wait is bounded by the number of
 * subscriptions.  The cost is CPU time, because elapsed time would delay the polls of a busy server
 * needlessly.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <sys/resource.h>

#include "backend/shmem/poll_budget.h"

#define POLL_SHARE 40

/* One slow poll delays the others by at most a second. */
#define HIGHEST_COST (USECS_PER_SEC / POLL_SHARE)

/* The CPU time of this process from which the next charge counts. */
static int64 counts_from;

/* True if the last time slice was charged. */
static bool was_charged = false;

/* Return the microseconds of CPU time that this process has used. */
static int64
cpu_time(void)
{
	struct rusage usage;

	if (getrusage(RUSAGE_SELF, &usage) != 0)
		elog(ERROR, "getrusage() failed: %m");
	return (usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * USECS_PER_SEC +
		   usage.ru_utime.tv_usec + usage.ru_stime.tv_usec;
}

void
rs_poll_budget_begin_slice(bool is_metered)
{
	/* Between two empty polls, the sleep and the choice of the subscription count too. */
	if (is_metered && !was_charged)
		counts_from = cpu_time();
	was_charged = false;
}

TimestampTz
rs_poll_budget_charge(TimestampTz now)
{
	int64 used = cpu_time();
	int64 period = Min(used - counts_from, HIGHEST_COST) * POLL_SHARE;
	uint64 reserved = pg_atomic_read_u64(&rs_shared->polls_reserved_until);
	TimestampTz end;

	counts_from = used;
	was_charged = true;
	do
		end = Max((TimestampTz) reserved, now) + period;
	while (
		!pg_atomic_compare_exchange_u64(&rs_shared->polls_reserved_until, &reserved, (uint64) end));
	return end;
}
