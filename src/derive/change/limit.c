/*-------------------------------------------------------------------------
 *
 * limit.c
 *	  Cancel the shortcuts of a run when they have cost more than they can save.
 *
 * A shortcut is a query of ours that avoids computing the whole view: a mapping, a lookup, a range
 * or a delta.  All shortcuts of a run share one limit.  It counts CPU time, because the whole view
 * would not help against a lock or a busy machine.  Writes of the target and its triggers do not
 * count.
 *
 * A timer requests an ordinary cancel, so it cannot stop a function that ignores interrupts.  The
 * server has only one flag for all cancels.  To lose no other cancel, this file also notes each
 * SIGINT during a shortcut, and then leaves both the flag and the error as they are.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <signal.h>
#include <time.h>

#include "backend/delivery/base/base.h"
#include "derive/change/steps.h"

#include "miscadmin.h"
#include "storage/latch.h"
#include "utils/timeout.h"
#include "utils/timestamp.h"

/* The server's timers count elapsed time, so the timer repeats until the CPU time is used too. */
#define CHECK_MSEC 20

/* The assumed microseconds for the whole view, per page of its sources, if none are known. */
#define ASSUMED_PAGE_TIME 300

static TimeoutId timer = MAX_TIMEOUTS;
static struct sigaction outer_action;

/* The CPU time of the process at which the running shortcut must end; 0: none runs. */
static volatile int64 deadline = 0;
static volatile sig_atomic_t has_expired = false;
static volatile sig_atomic_t was_signalled = false;

/* Unlike getrusage, this is safe in a signal handler. */
int64
rs_cpu_time(void)
{
	struct timespec time;

	clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &time);
	return time.tv_sec * USECS_PER_SEC + time.tv_nsec / 1000;
}

static void
check_deadline(void)
{
	if (has_expired || was_signalled || QueryCancelPending || rs_cpu_time() < deadline)
		return;
	has_expired = true;
	QueryCancelPending = true;
	InterruptPending = true;
	SetLatch(MyLatch);
}

static void
note_signal(int signal_number, siginfo_t *info, void *context)
{
	was_signalled = true;
	rs_signals_pass_on(&outer_action, signal_number, info, context);
}

double
rs_time_of_fallback(const RsRun *run)
{
	RsCompiled *compiled = run->compiled;
	const RsFallback *fallback = &run->progress.fallback;
	double page_time = 0;
	TimestampTz now = rs_steady_now();

	/* Counting opens each source and partition, which is too slow for each small run. */
	if (now >= compiled->count_pages_at)
	{
		compiled->pages = rs_source_pages(run);
		compiled->count_pages_at = now + USECS_PER_SEC;
	}
	if (fallback->whole_pages > 0)
		page_time = (double) fallback->whole_time / fallback->whole_pages;
	/* With partial aggregates, the measured time may be that of the much cheaper rewritten view. */
	if (page_time == 0 || compiled->has_partials)
		page_time = Max(page_time, ASSUMED_PAGE_TIME);
	return Max(page_time * compiled->pages, fallback->whole_time);
}

static void
start_timer(int64 began, int64 remaining)
{
	struct sigaction action = {.sa_sigaction = note_signal, .sa_flags = SA_RESTART | SA_SIGINFO};

	if (timer == MAX_TIMEOUTS)
		timer = RegisterTimeout(USER_TIMEOUT, check_deadline);
	has_expired = was_signalled = false;
	deadline = began + remaining;
	sigemptyset(&action.sa_mask);
	/* Read the old action first, because note_signal may need it before sigaction returns. */
	sigaction(SIGINT, NULL, &outer_action);
	sigaction(SIGINT, &action, NULL);
	if (QueryCancelPending)
		was_signalled = true;
	enable_timeout_every(timer, GetCurrentTimestamp() + remaining, CHECK_MSEC);
}

static void
stop_timer(void)
{
	disable_timeout(timer, false);
	deadline = 0;
	/* Withdraw our own cancel.  Test again, because a signal may arrive just before that. */
	if (has_expired && !was_signalled)
	{
		QueryCancelPending = false;
		if (was_signalled)
			QueryCancelPending = true;
	}
	sigaction(SIGINT, &outer_action, NULL);
}

static void
raise_too_slow(RsRun *run)
{
	run->shortcut = RS_SHORTCUT_SLOW;
	ereport(ERROR, errcode(ERRCODE_PROGRAM_LIMIT_EXCEEDED),
			errmsg("following the changes takes longer than computing the whole view"),
			errhint("Look for missing indexes in ruststream.sources."));
}

void
rs_take_shortcut(RsRun *run, void (*work)(RsRun *run, void *arg), void *arg)
{
	MemoryContext context = CurrentMemoryContext;
	int64 remaining;
	int64 began;

	/* on_change has no view.  If a view calls verify, the outer limit covers that too. */
	if (!OidIsValid(run->compiled->target) || deadline != 0)
	{
		work(run, arg);
		return;
	}
	remaining = rs_shortcut_limit(rs_time_of_fallback(run)) - run->shortcut_time;
	if (remaining <= 0)
		raise_too_slow(run);
	began = rs_cpu_time();
	start_timer(began, remaining);
	PG_TRY();
	{
		work(run, arg);
	}
	PG_CATCH();
	{
		stop_timer();
		run->shortcut_time += rs_cpu_time() - began;
		MemoryContextSwitchTo(context);
		if (was_signalled || rs_is_conflict(&(ErrorData){.sqlerrcode = geterrcode()}))
			run->shortcut = RS_SHORTCUT_INTERRUPTED;
		else if (!has_expired)
			run->shortcut = RS_SHORTCUT_FAILED;
		else
		{
			FlushErrorState();
			raise_too_slow(run);
		}
		PG_RE_THROW();
	}
	PG_END_TRY();
	stop_timer();
	run->shortcut_time += rs_cpu_time() - began;
	/* A function may have caught the cancel, and returned another value because of it. */
	if (has_expired)
		raise_too_slow(run);
}
