/*-------------------------------------------------------------------------
 *
 * lock.c
 *	  The SQLite driver: wait for the write lock, and pause so that other writers get it.
 *
 * SQLite has no queue for its lock, and does not show waiting writers.  A writer with a busy
 * timeout sleeps between its attempts: up to 25 ms in its first 100 ms, then for almost half of the
 * time that it has waited, and at most for 100 ms.  So busy workers leave the lock free once per
 * period, for long enough that one of these attempts falls into the pause.
 *
 * A pause begins when a worker first releases the lock in a new period.  It holds for all workers
 * of the process.  Other processes know only the periods, which come from the monotonic clock.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

#include <pthread.h>
#include <stdatomic.h>
#include <unistd.h>

/* The period must not be 100 ms, or a writer that retries that often could miss each pause. */
#define PERIOD (90 * RS_MILLISECOND)
#define SHORTEST_PAUSE (27 * RS_MILLISECOND)
#define LONGEST_PAUSE (105 * RS_MILLISECOND)

/* The mutex guards all changes of the next two. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static _Atomic int64_t pause_end; /* monotonic; in the future during a pause */
static int64_t busy_time;         /* for which workers have held or awaited the lock since then */

/* Return a time, or the end of the shortest pause of its period if that is later. */
static int64_t
after_shortest_pause(int64_t time)
{
	int64_t period_start = time - time % PERIOD;

	return MAX(time, period_start + SHORTEST_PAUSE);
}

/* Sleep until no pause is running.  Return the time. */
static int64_t
await_end_of_pause(void)
{
	int64_t now;

	while ((now = rs_monotonic()) < pause_end)
		(void) usleep((useconds_t) (pause_end - now));
	return now;
}

/* Record that a worker has released the lock that it asked for at "since".  Pause if it is time. */
static void
note_release(int64_t since)
{
	int64_t now;
	int64_t since_pause;

	pthread_mutex_lock(&mutex);
	now = rs_monotonic();
	since_pause = now - pause_end;
	busy_time += now - since;
	/* A handler that was already running has used a part of the pause, so make up for it. */
	if (since_pause < 0)
		pause_end += MIN(now - since, SHORTEST_PAUSE);
	else if (now / PERIOD != pause_end / PERIOD)
	{
		int64_t pause = MIN(MAX(since_pause * 45 / 100, SHORTEST_PAUSE), LONGEST_PAUSE);

		/* Workers that were busy for less than a quarter of the time have left enough room. */
		if (busy_time < since_pause / 4)
			pause_end = now;
		else
			pause_end = after_shortest_pause(now + pause);
		busy_time = 0;
	}
	pthread_mutex_unlock(&mutex);
}

/*
 * Follow the lock at the start and end of each statement, because a handler may take it at any
 * time.  A running handler does not wait for a pause here, because that would use up its timeout.
 */
static int
on_statement(unsigned int event, void *arg, void *statement, void *unused)
{
	rs_sqlite_session *session = arg;

	(void) unused;
	if (!session->base.pauses ||
		sqlite3_txn_state(session->base.native, "main") == SQLITE_TXN_WRITE)
		return 0;
	if (session->writes_since != 0)
		note_release(session->writes_since);
	session->writes_since = 0;
	if (event == SQLITE_TRACE_STMT)
	{
		int64_t now = session->base.in_handler ? rs_monotonic() : await_end_of_pause();

		if (!sqlite3_stmt_readonly(statement))
			session->writes_since = now;
	}
	return 0;
}

/*
 * Wait for a short random time, so that waiting connections do not all return at once.  The time
 * grows with the number of failed attempts.  A worker does not return during a pause.
 */
static int
on_busy(void *arg, int times)
{
	rs_sqlite_session *session = arg;
	int64_t now = rs_monotonic();
	int64_t most = RS_MILLISECOND << MIN(times, 5);
	int64_t next = now + 100 + rs_random() % (uint32_t) most;

	if (times == 0)
		session->busy_until = now + session->busy_limit;
	if (now >= session->busy_until)
		return 0;
	if (session->base.pauses)
		next = after_shortest_pause(next);
	(void) usleep((useconds_t) (next - now));
	if (session->base.pauses)
		(void) await_end_of_pause();
	return 1;
}

void
rs_sqlite_register_waits(rs_session *base)
{
	(void) sqlite3_busy_handler(base->native, on_busy, base);
	(void) sqlite3_trace_v2(base->native, SQLITE_TRACE_STMT | SQLITE_TRACE_PROFILE, on_statement,
							base);
}
