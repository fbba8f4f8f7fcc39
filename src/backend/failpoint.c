/*-------------------------------------------------------------------------
 *
 * failpoint.c
 *	  Named points at which a test can kill or stop a process, and planted defects.
 *
 * They exist only in builds with RUSTSTREAM_FAILPOINTS, not in releases.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"

#ifdef RUSTSTREAM_FAILPOINTS

#include <signal.h>
#include <unistd.h>

#include "miscadmin.h"
#include "utils/guc.h"

/*
 * The setting ruststream.failpoint:
 *
 *	name:n				kill this process when it reaches the point for the n-th time
 *	name:n:postmaster	kill the postmaster first
 *	name:n:stop			stop this process, until the test continues it
 */
static char *failpoint;
static int reached;

char *rs_defect;

/* Start counting again if the setting changes, but not after a reload with the same value. */
static void
assign_failpoint(const char *value, void *extra)
{
	if (failpoint == NULL || value == NULL || strcmp(failpoint, value) != 0)
		reached = 0;
}

void
rs_failpoint_init(void)
{
	DefineCustomStringVariable("ruststream.failpoint",
							   "Kills a process at a named point (test builds only).",
							   "\"name:n\" sends SIGKILL to the process at its n-th visit; "
							   "\"name:n:postmaster\" to the postmaster first; "
							   "\"name:n:stop\" sends SIGSTOP.",
							   &failpoint, "", PGC_SIGHUP, 0, NULL, assign_failpoint, NULL);
	DefineCustomStringVariable("ruststream.defect", "Plants a named defect (test builds only).",
							   NULL, &rs_defect, "", PGC_USERSET, 0, NULL, NULL, NULL);
}

void
rs_failpoint_reached(const char *name)
{
	size_t length = strlen(name);
	const char *count;
	const char *what;
	bool stops;

	if (failpoint == NULL || strncmp(failpoint, name, length) != 0 || failpoint[length] != ':')
		return;
	count = failpoint + length + 1;
	what = strchr(count, ':');
	stops = what != NULL && strcmp(what, ":stop") == 0;
	/* Stop the process only once, even if the setting stays the same. */
	if (++reached < atoi(count) || (stops && reached > atoi(count)))
		return;

	/* A test counts these messages to check that every point was reached. */
	ereport(LOG_SERVER_ONLY, errmsg_internal("failure point \"%s\" reached", failpoint),
			errhidestmt(true), errhidecontext(true));
	if (what != NULL && !stops)
		kill(PostmasterPid, SIGKILL);
	kill(getpid(), stops ? SIGSTOP : SIGKILL);
}

#endif /* RUSTSTREAM_FAILPOINTS */
