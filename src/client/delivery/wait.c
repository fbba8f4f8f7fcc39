/*-------------------------------------------------------------------------
 *
 * wait.c
 *	  Let a worker wait for new rows, or back off after a transient failure.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <poll.h>

/* The interval at which an idle worker asks its driver for commits of other sessions. */
#define COMMIT_CHECK_MS 20

/* After a slow search without a result, sleep this many times as long, up to a limit. */
#define COOLDOWN_FACTOR 10
#define MAX_COOLDOWN (5 * RS_SECOND)

/* Wait for time microseconds.  Return early if the worker must stop or there may be new rows. */
void
rs_wait(ruststream_worker *worker, int64_t time)
{
	rs_session *session = worker->handle->session;
	struct pollfd stop = {.fd = worker->stop_pipe[0], .events = POLLIN};
	bool asks = worker->is_loaded && session->driver->has_new_commits != NULL;
	int slice = asks ? COMMIT_CHECK_MS : 60000;

	for (int64_t ms = (time + 999) / 1000; ms > 0; ms -= slice)
	{
		if (asks && session->driver->has_new_commits(session))
			return;
		if (poll(&stop, 1, (int) MIN(ms, slice)) != 0)
			return;
	}
}

/* Return the least time between a search without a result and the next one. */
int64_t
rs_cooldown(const ruststream_worker *worker)
{
	int64_t cooldown = COOLDOWN_FACTOR * rs_search_cost(worker);

	return MIN(cooldown, MAX_COOLDOWN);
}

/* Sleep if searches are slow, even if there may be new rows.  Return the duration. */
int64_t
rs_cool_down(ruststream_worker *worker)
{
	struct pollfd stop = {.fd = worker->stop_pipe[0], .events = POLLIN};
	int64_t cooldown = rs_cooldown(worker);

	if (cooldown > 0)
		(void) poll(&stop, 1, (int) (cooldown / RS_MILLISECOND));
	return cooldown;
}

/* Wait for a random time, which grows with the number of consecutive transient failures. */
void
rs_back_off(ruststream_worker *worker)
{
	int doublings = MIN(worker->transient_count, 8);
	int64_t most = RS_MILLISECOND << doublings;

	rs_wait(worker, (int64_t) (rs_random() % (uint32_t) most));
}
