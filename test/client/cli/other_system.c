/*-------------------------------------------------------------------------
 *
 * other_system.c
 *	  A library for LD_PRELOAD that gives a program the limits and defaults of musl and macOS.
 *
 *-------------------------------------------------------------------------
 */
#include <dlfcn.h>
#include <errno.h>
#include <pthread.h>
#include <sqlite3.h>
#include <string.h>
#include <sys/resource.h>

/* With musl, a thread has 128 kB of stack. */
__attribute__((constructor)) static void
shrink_stacks(void)
{
	pthread_attr_t attributes;

	(void) pthread_attr_init(&attributes);
	(void) pthread_attr_setstacksize(&attributes, 128 * 1024);
	(void) pthread_setattr_default_np(&attributes);
	(void) pthread_attr_destroy(&attributes);
}

/* macOS refuses a limit of open files that is far below the hard limit. */
int
setrlimit(__rlimit_resource_t resource, const struct rlimit *limit)
{
	if (resource != RLIMIT_NOFILE || limit->rlim_cur <= 1000)
		return prlimit(0, resource, limit, NULL);
	errno = EINVAL;
	return -1;
}

/* Apple's SQLite does not flush at a commit in WAL mode. */
int
sqlite3_compileoption_used(const char *option)
{
	return strcmp(option, "DEFAULT_WAL_SYNCHRONOUS=1") == 0;
}

/* Apply that default.  The driver calls this function once, soon after it has opened a file. */
int
sqlite3_extended_result_codes(sqlite3 *db, int is_on)
{
	int (*real)(sqlite3 *, int);

	*(void **) &real = dlsym(RTLD_NEXT, "sqlite3_extended_result_codes");
	(void) sqlite3_exec(db, "PRAGMA synchronous = normal", NULL, NULL, NULL);
	return real(db, is_on);
}
