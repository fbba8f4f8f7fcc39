/*-------------------------------------------------------------------------
 *
 * failpoint.c
 *	  Named points at which a test kills or stops the process.  A release has none.
 *
 * RUSTSTREAM_FAILPOINT=name:n in the environment kills the process when it reaches the point for
 * the n-th time, by default the first.  name:n:stop sends SIGSTOP instead.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#ifdef RUSTSTREAM_FAILPOINTS

#include <signal.h>
#include <stdatomic.h>
#include <unistd.h>

/* Return true if the test has chosen this point. */
bool
rs_has_failpoint(const char *name)
{
	const char *wanted = getenv("RUSTSTREAM_FAILPOINT");
	size_t length = strlen(name);

	return wanted != NULL && strncmp(wanted, name, length) == 0 &&
		   (wanted[length] == '\0' || wanted[length] == ':');
}

void
rs_failpoint(const char *name)
{
	static atomic_int passed;
	const char *wanted = getenv("RUSTSTREAM_FAILPOINT");
	size_t length = strlen(name);
	int number = 1;
	const char *what;

	if (!rs_has_failpoint(name))
		return;
	if (wanted[length] == ':')
		number = atoi(wanted + length + 1);
	if (atomic_fetch_add(&passed, 1) + 1 != number)
		return;
	what = strrchr(wanted, ':');
	/* Send the signal to this thread, so that it stops here. */
	if (what != NULL && strcmp(what, ":stop") == 0)
		(void) raise(SIGSTOP);
	else
		(void) kill(getpid(), SIGKILL);
}

#endif
