/*-------------------------------------------------------------------------
 *
 * hanging_lookup.c
 *	  A library for LD_PRELOAD, in which the first lookup of receiver.invalid never returns.
 *
 * Later lookups of that name find the local host, so no query leaves the machine.
 *
 *-------------------------------------------------------------------------
 */
#include <dlfcn.h>
#include <netdb.h>
#include <stdatomic.h>
#include <string.h>
#include <unistd.h>

typedef int lookup(const char *, const char *, const struct addrinfo *, struct addrinfo **);

int
getaddrinfo(const char *name, const char *service, const struct addrinfo *req,
			struct addrinfo **pai)
{
	static atomic_flag has_hung = ATOMIC_FLAG_INIT;
	lookup *real = dlsym(RTLD_NEXT, "getaddrinfo");

	if (name == NULL || strcmp(name, "receiver.invalid") != 0)
		return real(name, service, req, pai);
	if (atomic_flag_test_and_set(&has_hung))
		return real("127.0.0.1", service, req, pai);
	for (;;)
		pause();
}
