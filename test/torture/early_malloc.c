/*
 * Starts a preloaded AddressSanitizer before any other library.  Otherwise, its first allocation
 * can happen under a lock of the C library, and the server hangs.  Link with -z initfirst.
 */
#include <stdlib.h>

__attribute__((constructor)) static void
allocate(void)
{
	void *volatile memory = malloc(1);

	free(memory);
}
