/*
 * A library for LD_PRELOAD that slows down a server's clocks about as much as callgrind slows down
 * the server.
 *
 * Otherwise cursors would expire after fewer tasks, and periodic work would happen more often per
 * task.
 */
#include <limits.h>
#include <stdint.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define FACTOR 50
#define NANOSECONDS INT64_C(1000000000)

/* The real times at the server's start.  Its processes inherit them. */
static int64_t origin[CLOCK_MONOTONIC + 1];

static int64_t
real_time(clockid_t clock)
{
	struct timespec now = {0};

	(void) syscall(SYS_clock_gettime, clock, &now);
	return now.tv_sec * NANOSECONDS + now.tv_nsec;
}

__attribute__((constructor)) static void
note_origin(void)
{
	origin[CLOCK_REALTIME] = real_time(CLOCK_REALTIME);
	origin[CLOCK_MONOTONIC] = real_time(CLOCK_MONOTONIC);
}

int
clock_gettime(clockid_t clock, struct timespec *result)
{
	int64_t now = real_time(clock);

	if (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC)
		now = origin[clock] + (now - origin[clock]) / FACTOR;
	*result = (struct timespec){.tv_sec = now / NANOSECONDS, .tv_nsec = now % NANOSECONDS};
	return 0;
}

int
gettimeofday(struct timeval *result, void *zone)
{
	struct timespec now;

	(void) clock_gettime(CLOCK_REALTIME, &now);
	*result = (struct timeval){.tv_sec = now.tv_sec, .tv_usec = now.tv_nsec / 1000};
	return 0;
}

/* The server waits for its latches here.  A negative timeout never expires. */
int
epoll_wait(int set, struct epoll_event *events, int count, int milliseconds)
{
	if (milliseconds > 0)
		milliseconds = milliseconds < INT_MAX / FACTOR ? milliseconds * FACTOR : INT_MAX;
	return epoll_pwait(set, events, count, milliseconds, NULL);
}
