/*-------------------------------------------------------------------------
 *
 * signals.c
 *	  Preserve the signal handlers of a session that delivers, and find out why its process ends.
 *
 * A task's handler may take over signals for its whole process, as an embedded JVM
 * does, or $SIG{..} in PL/Perl.  Afterwards the session would ignore a shutdown, a
 * reload or its own timeouts.  So the session remembers its signal handlers before its
 * first delivery, and restores them after the handlers of tasks have run.
 *
 * If a process ends in the middle of a delivery, the delivery is to blame, with two
 * exceptions: another process has sent SIGTERM, or the postmaster has sent SIGQUIT after another
 * process crashed.  To detect these cases, this file catches both signals and then passes them on.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <signal.h>

#include "backend/deadlock.h"
#include "backend/delivery/base/base.h"
#include "backend/shmem/shared.h"

#include "libpq/pqsignal.h"
#include "miscadmin.h"
#include "storage/fd.h"
#include "storage/ipc.h"
#include "storage/pmsignal.h"
#include "utils/pidfile.h"
#include "utils/timestamp.h"

/*
 * A busy session restores its signal handlers at most once in this interval, because each signal
 * costs a system call.
 */
#define RESTORE_MSEC 100

static bool server_is_stopping(void);
static void terminated(int signal_number, siginfo_t *info, void *context);
static void alarmed(int signal_number, siginfo_t *info, void *context);
static void told_to_quit(int signal_number, siginfo_t *info, void *context);

/* The preserved signals.  SIGINT is omitted, because interrupt.c sets it up for each delivery. */
static struct
{
	int number;
	void (*first)(int, siginfo_t *, void *); /* is called before the session's handler; or NULL */
	struct sigaction session;
	struct sigaction ours;
} signals[] = {
	{SIGTERM, terminated}, {SIGQUIT, told_to_quit}, {SIGHUP}, {SIGALRM, alarmed}, {SIGUSR1},
};

static bool handler_has_run = false; /* a task's handler ran since the last rs_signals_restore */
static TimestampTz restored_at = 0;

static volatile sig_atomic_t terminated_by_other = false;
static volatile sig_atomic_t delivers_tasks = false;

void
rs_signals_pass_on(const struct sigaction *action, int signal_number, siginfo_t *info,
				   void *context)
{
	if ((action->sa_flags & SA_SIGINFO) != 0)
		action->sa_sigaction(signal_number, info, context);
	else if (action->sa_handler != SIG_IGN && action->sa_handler != SIG_DFL)
		action->sa_handler(signal_number);
}

/* Call the handler that the session had before. */
static void
call_session(int signal_number, siginfo_t *info, void *context)
{
	for (int i = 0; i < (int) lengthof(signals); i++)
	{
		if (signals[i].number == signal_number)
			rs_signals_pass_on(&signals[i].session, signal_number, info, context);
	}
}

static void
terminated(int signal_number, siginfo_t *info, void *context)
{
	if (info->si_pid != MyProcPid)
		terminated_by_other = true;
	call_session(signal_number, info, context);
}

static void
told_to_quit(int signal_number, siginfo_t *info, void *context)
{
	if (rs_my_slot != NULL && rs_my_slot->delivering)
	{
		rs_my_slot->has_quit = delivers_tasks;
		rs_my_slot->delivering = false;
	}
	call_session(signal_number, info, context);
}

/* Follow each of a worker's checks for deadlocks by another one.  See deadlock.c. */
static void
alarmed(int signal_number, siginfo_t *info, void *context)
{
	int save_errno = errno;
	bool was_planned = rs_deadlock_check_is_planned();

	call_session(signal_number, info, context);
	rs_deadlock_silence_early_check();
	/* If a timeout has fired, the interrupted code is not changing the list of timeouts. */
	if (was_planned && !rs_deadlock_check_is_planned())
		rs_deadlock_plan_check();
	errno = save_errno;
}

static void
count_exit(int code, Datum arg)
{
	if (!PostmasterIsAlive())
		return;
	if (server_is_stopping())
		rs_crashes_note_exit(RS_LOST_IN_SHUTDOWN);
	else if (!terminated_by_other && !ClientConnectionLost)
		rs_crashes_note_exit(RS_LOST_BY_ITSELF);
	else if (delivers_tasks)
		rs_crashes_note_exit(RS_LOST_TO_OTHER);
}

void
rs_signals_watch_exit(bool is_task)
{
	static bool registered = false;

	if (!registered)
		before_shmem_exit(count_exit, (Datum) 0);
	registered = true;
	delivers_tasks = is_task;
}

void
rs_signals_take(void)
{
	for (int i = 0; i < (int) lengthof(signals); i++)
	{
		struct sigaction found;

		sigaction(signals[i].number, NULL, &found);
		/* Our signal handler may still be installed if an earlier drain has failed. */
		if (signals[i].first != NULL && found.sa_sigaction == signals[i].first)
			continue;
		signals[i].session = signals[i].ours = found;
		if (signals[i].first == NULL)
			continue;
		signals[i].ours.sa_sigaction = signals[i].first;
		signals[i].ours.sa_flags |= SA_SIGINFO;
		sigaction(signals[i].number, &signals[i].ours, NULL);
	}
}

void
rs_signals_release(void)
{
	rs_signals_restore();
	for (int i = 0; i < (int) lengthof(signals); i++)
		sigaction(signals[i].number, &signals[i].session, NULL);
}

/* Return true if the server's lock file says that it is shutting down. */
static bool
server_is_stopping(void)
{
	FILE *file = AllocateFile("postmaster.pid", "r");
	char line[MAXPGPATH] = "";
	int number = 0;

	if (file == NULL)
		return false;
	while (number < LOCK_FILE_LINE_PM_STATUS && fgets(line, sizeof(line), file) != NULL)
		number++;
	FreeFile(file);
	return number == LOCK_FILE_LINE_PM_STATUS &&
		   strncmp(line, PM_STATUS_STOPPING, strlen(PM_STATUS_STOPPING)) == 0;
}

void
rs_signals_restore(void)
{
	if (!handler_has_run)
		return;
	for (int i = 0; i < (int) lengthof(signals); i++)
	{
		struct sigaction found;

		sigaction(signals[i].number, &signals[i].ours, &found);
		/* The postmaster sends SIGTERM only once, and user code may have swallowed it. */
		if (signals[i].number == SIGTERM && found.sa_sigaction != terminated &&
			server_is_stopping())
			kill(MyProcPid, SIGTERM);
	}
	sigprocmask(SIG_SETMASK, &UnBlockSig, NULL);
	handler_has_run = false;
	restored_at = GetCurrentTimestamp();
}

void
rs_signals_suspect(void)
{
	/* Without rs_signals_take, a restore would give each signal its default action. */
	Assert(signals[0].ours.sa_sigaction == terminated);

	handler_has_run = true;
	if (TimestampDifferenceExceeds(restored_at, GetCurrentTimestamp(), RESTORE_MSEC))
		rs_signals_restore();
}
