/*-------------------------------------------------------------------------
 *
 * log_flushes.c
 *	  A library for LD_PRELOAD that writes a line to standard error instead of each flush.
 *
 *-------------------------------------------------------------------------
 */
#include <stdio.h>
#include <unistd.h>

int
fsync(int file)
{
	(void) file;
	return dprintf(STDERR_FILENO, "flush\n") < 0 ? -1 : 0;
}

int
fdatasync(int file)
{
	return fsync(file);
}
