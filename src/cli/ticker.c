/*-------------------------------------------------------------------------
 *
 * ticker.c
 *	  A thread that calls a function once per second.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/base/base.h"

#include <poll.h>
#include <unistd.h>

static void *
run_ticker(void *arg)
{
	const ticker *me = arg;

	while (poll(&(struct pollfd){.fd = me->pipe[0], .events = POLLIN}, 1, 1000) <= 0)
		me->tick(me->arg);
	return NULL;
}

bool
start_ticker(ticker *me, void (*tick)(void *arg), void *arg)
{
	*me = (ticker){.tick = tick, .arg = arg};
	if (!rs_pipe(me->pipe, 0))
		return false;
	if (rs_start_thread(&me->thread, run_ticker, me))
		return true;
	(void) close(me->pipe[0]);
	(void) close(me->pipe[1]);
	return false;
}

void
stop_ticker(ticker *me)
{
	(void) close(me->pipe[1]);
	(void) pthread_join(me->thread, NULL);
	(void) close(me->pipe[0]);
}
