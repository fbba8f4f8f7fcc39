/*-------------------------------------------------------------------------
 *
 * system.c
 *	  The differences between operating systems.  Other files use only what all systems have.
 *
 * With -DRS_PORTABLE, Linux runs the code of the other systems, so that its tests cover that code.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>
#ifdef __GLIBC__
#include <malloc.h>
#endif

#if defined(__linux__) && !defined(RS_PORTABLE)

#define CONDITION_CLOCK CLOCK_MONOTONIC

bool
rs_init_condition(pthread_cond_t *condition)
{
	pthread_condattr_t attributes;
	bool done;

	if (pthread_condattr_init(&attributes) != 0)
		return false;
	done = pthread_condattr_setclock(&attributes, CONDITION_CLOCK) == 0 &&
		   pthread_cond_init(condition, &attributes) == 0;
	pthread_condattr_destroy(&attributes);
	return done;
}

bool
rs_pipe(int ends[2], int flags)
{
	return pipe2(ends, O_CLOEXEC | flags) == 0;
}

int
rs_anonymous_file(const char *directory)
{
	(void) directory;
	return memfd_create("ruststream", MFD_CLOEXEC);
}

#else

/*
 * A condition on macOS has no other clock.  That system converts the time into a duration when the
 * wait begins, so setting the clock does not prolong the wait.
 */
#define CONDITION_CLOCK CLOCK_REALTIME

bool
rs_init_condition(pthread_cond_t *condition)
{
	return pthread_cond_init(condition, NULL) == 0;
}

bool
rs_pipe(int ends[2], int flags)
{
	if (pipe(ends) != 0)
		return false;
	for (int i = 0; i < 2; i++)
	{
		(void) fcntl(ends[i], F_SETFD, FD_CLOEXEC);
		(void) fcntl(ends[i], F_SETFL, flags);
	}
	return true;
}

int
rs_anonymous_file(const char *directory)
{
	char path[PATH_MAX];
	int file;

	(void) snprintf(path, sizeof(path), "%s/ruststream.XXXXXX", directory);
	file = mkostemp(path, O_CLOEXEC);
	if (file >= 0)
		(void) unlink(path);
	return file;
}

#endif

bool
rs_await_condition(pthread_cond_t *condition, pthread_mutex_t *mutex, int64_t until)
{
	/* Wait for at most a day, so that a distant time cannot overflow. */
	int64_t left = MIN(MAX(until - rs_monotonic(), 0), 86400 * RS_SECOND);
	struct timespec time;

	(void) clock_gettime(CONDITION_CLOCK, &time);
	left += time.tv_nsec / 1000 + 1; /* round up */
	time.tv_sec += left / RS_SECOND;
	time.tv_nsec = left % RS_SECOND * 1000;
	return pthread_cond_timedwait(condition, mutex, &time) == 0 || rs_monotonic() < until;
}

bool
rs_start_thread(pthread_t *thread, void *(*run)(void *), void *arg)
{
	pthread_attr_t attributes;
	bool done;

	if (pthread_attr_init(&attributes) != 0)
		return false;
	done = pthread_attr_setstacksize(&attributes, RS_STACK_SIZE) == 0 &&
		   pthread_create(thread, &attributes, run, arg) == 0;
	pthread_attr_destroy(&attributes);
	return done;
}

/*
 * Make posix_spawn close all files except the three standard ones.  Return 0 or an error number.
 *
 * FD_CLOEXEC is not enough.  This process may have inherited files without that flag, and a library
 * in another thread may have opened a socket and not yet set the flag.
 */
int
rs_spawn_only_standard_files(posix_spawn_file_actions_t *actions, short *flags)
{
#if defined(POSIX_SPAWN_CLOEXEC_DEFAULT)
	(void) actions;
	*flags |= POSIX_SPAWN_CLOEXEC_DEFAULT;
	return 0;
#elif defined(__GLIBC__) && __GLIBC_MINOR__ >= 34 && !defined(RS_PORTABLE)
	(void) flags;
	return posix_spawn_file_actions_addclosefrom_np(actions, STDERR_FILENO + 1);
#else
	/*
	 * Closing every possible file would be slow, so find the highest open one.  Other threads may
	 * open more before the program starts.  These get the lowest free numbers, so add a margin.
	 */
	const int margin = 64;
	DIR *listing = opendir("/proc/self/fd");
	long highest = listing != NULL ? 0 : 1024;
	int problem = 0;

	(void) flags;
	if (listing != NULL)
	{
		for (struct dirent *entry = readdir(listing); entry != NULL; entry = readdir(listing))
			highest = MAX(highest, atol(entry->d_name));
		(void) closedir(listing);
	}
	highest = MIN(highest + margin, sysconf(_SC_OPEN_MAX) - 1);
	for (int file = STDERR_FILENO + 1; file <= highest && problem == 0; file++)
		problem = posix_spawn_file_actions_addclose(actions, file);
	return problem;
#endif
}

/*
 * Turn on TCP keepalives, which detect an unreachable peer within a minute.  Unix sockets reject
 * the TCP options, which is harmless.
 */
void
rs_detect_silent_peer(int socket)
{
	(void) setsockopt(socket, SOL_SOCKET, SO_KEEPALIVE, &(int){1}, sizeof(int));
	(void) setsockopt(socket, IPPROTO_TCP, TCP_KEEPINTVL, &(int){10}, sizeof(int));
	(void) setsockopt(socket, IPPROTO_TCP, TCP_KEEPCNT, &(int){3}, sizeof(int));
#ifdef __APPLE__
	(void) setsockopt(socket, IPPROTO_TCP, TCP_KEEPALIVE, &(int){30}, sizeof(int));
	(void) setsockopt(socket, IPPROTO_TCP, TCP_RXT_CONNDROPTIME, &(int){60}, sizeof(int));
#else
	(void) setsockopt(socket, IPPROTO_TCP, TCP_KEEPIDLE, &(int){30}, sizeof(int));
	(void) setsockopt(socket, IPPROTO_TCP, TCP_USER_TIMEOUT, &(int){60000}, sizeof(int));
#endif
}

/*
 * Collect the writes to a socket, or send them in as few segments as possible.  That only saves
 * work, so it may fail, as it does for Unix sockets.
 *
 * Then acknowledge each answer at once.  A relay without TCP_NODELAY forwards the next answer only
 * after that, and the kernel would wait 40 ms for a request to carry the acknowledgement.
 */
void
rs_hold_writes(int socket, bool holds)
{
#if defined(__linux__) && !defined(RS_PORTABLE)
	(void) setsockopt(socket, IPPROTO_TCP, TCP_CORK, &(int){holds}, sizeof(int));
	if (!holds)
		(void) setsockopt(socket, IPPROTO_TCP, TCP_QUICKACK, &(int){1}, sizeof(int));
#else
	(void) socket;
	(void) holds;
#endif
}

/*
 * Each delivery allocates and frees the same memory.  Returning it to the system would cost a fifth
 * of the speed.
 */
void
rs_keep_freed_memory(void)
{
#ifdef M_TRIM_THRESHOLD
	(void) mallopt(M_TRIM_THRESHOLD, 16 * 1024 * 1024);
#endif
}
