/*
 * Linked into the command line with sanitizers, which the tests start thousands of times.
 *
 * At each exit, the search for leaks reads 6 MB of the sanitizer's static variables.  Map them in
 * one call, because a fault for each page would take a seventh of a short command's time.  If the
 * call fails, the faults do the work.
 */
#include <stdint.h>
#include <sys/mman.h>
#include <unistd.h>

/* See end(3). */
extern char edata[], end[];

__attribute__((constructor)) static void
prefault(void)
{
#ifdef MADV_POPULATE_READ
	uintptr_t start = (uintptr_t) edata - (uintptr_t) edata % (uintptr_t) getpagesize();

	(void) madvise((void *) start, (uintptr_t) end - start, MADV_POPULATE_READ);
#endif
}
