/*-------------------------------------------------------------------------
 *
 * wait.c
 *	  Let a worker wait for rows, back off after a transient failure, or pause for other writers.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <poll.h>

/* The interval at which an idle worker asks its driver for commits of other sessions. */
#define NEWS_MS 20

/* A worker that was busy for less than this time in a period has left enough room. */
#define LEAST_BUSY_TIME (RS_PAUSE_PERIOD / 4)
#define LONGEST_PAUSE (105 * RS_MILLISECOND)

/* Wait for time microseconds.  Return early if the worker must stop or there may be new rows. */
void
rs_wait(ruststream_worker *worker, int64_t time)
{
	rs_session *session = worker->handle->session;
	struct pollfd stop = {.fd = worker->stop_pipe[0], .events = POLLIN};
	bool asks = worker->is_loaded && session->driver->has_news != NULL;
	int slice = asks ? NEWS_MS : 60000;

	for (int64_t ms = (time + 999) / 1000; ms > 0; ms -= slice)
	{
		if ((asks && session->driver->has_news(session)) ||
			poll(&stop, 1, ms < slice ? (int) ms : slice) != 0)
			return;
	}
}

/* Wait for a random time, which grows with the number of consecutive transient failures. */
void
rs_back_off(ruststream_worker *worker)
{
	int doublings = worker->transient_count < 8 ? worker->transient_count : 8;
	int64_t most = RS_MILLISECOND << doublings;

	rs_wait(worker, (int64_t) (rs_random() % (uint32_t) most));
}

/*
 * Leave the write lock free for a while, if the worker was busy and a new period has begun.
 *
 * SQLite has no queue for its lock, and does not show waiting writers.  A writer with a busy
 * timeout sleeps between its attempts: up to 25 ms in its first 100 ms, then for almost half of the
 * time that it has waited, and at most for 100 ms.  So one of its attempts falls into the pause.
 */
void
rs_pause_for_writers(ruststream_worker *worker)
{
	struct pollfd stop = {.fd = worker->stop_pipe[0], .events = POLLIN};
	int64_t now = rs_monotonic();
	bool is_busy = worker->busy_time >= LEAST_BUSY_TIME;
	int64_t time = worker->busy_time * 45 / 100;

	worker->handle->session->pauses = worker->handle->driver->has_one_writer;
	if (!worker->handle->session->pauses || now / RS_PAUSE_PERIOD == worker->period)
		return;
	time = time < RS_PAUSE ? RS_PAUSE : time > LONGEST_PAUSE ? LONGEST_PAUSE : time;
	time -= now - worker->delivered_at;
	/* A long pause may have taken most of the last period, so consider the one before it too. */
	if ((is_busy || worker->was_busy) && time > 0)
		(void) poll(&stop, 1, (int) ((rs_after_pause(now + time) - now + 999) / 1000));
	worker->period = rs_monotonic() / RS_PAUSE_PERIOD;
	worker->busy_time = 0;
	worker->was_busy = is_busy;
}
