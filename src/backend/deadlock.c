/*-------------------------------------------------------------------------
 *
 * deadlock.c
 *	  Make a worker the victim of its deadlocks, because it can repeat its transaction.
 *
 * The victim is the process that checks first, and PostgreSQL checks only once per wait.  So a
 * worker checks after a hundredth of deadlock_timeout, and then after each tenth.  No timer starts
 * unless the worker waits for a lock, because a signal would interrupt a handler's system calls.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/deadlock.h"

#include "storage/proc.h"
#include "utils/timeout.h"
#include "utils/timestamp.h"

static TimeoutId next_check;
static emit_log_hook_type previous_log_hook;

/* The configured deadlock_timeout during a worker's time slice, else 0. */
static volatile sig_atomic_t usual_timeout = 0;

/*
 * PostgreSQL 19 reports a wait only at its first check with log_lock_waits, which filter_log would
 * hide.  So there, each early check turns that setting off.
 */
#define REPORTS_WAIT_ONCE (PG_VERSION_NUM >= 190000)
static volatile sig_atomic_t usual_log_lock_waits = false;

/* Return true if the latest wait for a lock has lasted for the configured deadlock_timeout. */
static bool
is_long_wait(void)
{
	return TimestampDifferenceExceeds(get_timeout_start_time(DEADLOCK_TIMEOUT),
									  GetCurrentTimestamp(), usual_timeout);
}

/* Let log_lock_waits report a wait only once, and only after the usual time. */
static void
filter_log(ErrorData *report)
{
	static TimestampTz reported = 0;

	if (report->elevel == LOG && report->funcname != NULL &&
		strcmp(report->funcname, "ProcSleep") == 0)
	{
		TimestampTz began = get_timeout_start_time(DEADLOCK_TIMEOUT);

		if (!is_long_wait() || (began == reported && MyProc->waitLock != NULL))
			report->output_to_server = false;
		else
			reported = began;
	}
	if (previous_log_hook != NULL)
		previous_log_hook(report);
}

void
rs_deadlock_init(void)
{
	next_check = RegisterTimeout(USER_TIMEOUT, CheckDeadLockAlert);
	previous_log_hook = emit_log_hook;
	emit_log_hook = filter_log;
}

void
rs_deadlock_lower_timeout(void)
{
	usual_log_lock_waits = log_lock_waits;
	usual_timeout = DeadlockTimeout;
	DeadlockTimeout = Max(usual_timeout / 100, 1);
}

void
rs_deadlock_restore_timeout(void)
{
	if (REPORTS_WAIT_ONCE && usual_timeout > 0)
		log_lock_waits = usual_log_lock_waits;
	DeadlockTimeout = rs_usual_deadlock_timeout();
	usual_timeout = 0;
}

int
rs_usual_deadlock_timeout(void)
{
	return usual_timeout > 0 ? usual_timeout : DeadlockTimeout;
}

bool
rs_deadlock_check_is_planned(void)
{
	return usual_timeout > 0 &&
		   (get_timeout_active(DEADLOCK_TIMEOUT) || get_timeout_active(next_check));
}

void
rs_deadlock_silence_early_check(void)
{
	if (REPORTS_WAIT_ONCE && usual_timeout > 0)
		log_lock_waits = usual_log_lock_waits && is_long_wait();
}

void
rs_deadlock_plan_check(void)
{
	/* A wait for an autonomous session raises the timeout again, because that session must lose. */
	if (MyProc != NULL && MyProc->waitLock != NULL &&
		DeadlockTimeout <= Max(usual_timeout / 100, 1))
		enable_timeout_after(next_check, Max(usual_timeout / 10, 1));
}
