/*-------------------------------------------------------------------------
 *
 * failpoint.h
 *	  Named points at which a test can kill or stop the process.  Release builds omit them.
 *
 * With RUSTSTREAM_FAILPOINT=name[:n] in the environment, the process gets SIGKILL when it reaches
 * the point for the n-th time.  With name:n:stop, it gets SIGSTOP instead.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_FAILPOINT_H
#define RUSTSTREAM_FAILPOINT_H

#ifdef RUSTSTREAM_FAILPOINTS
extern void rs_failpoint(const char *name);
#define RS_FAILPOINT(name) rs_failpoint(name)
#else
#define RS_FAILPOINT(name) ((void) 0)
#endif

#endif /* RUSTSTREAM_FAILPOINT_H */
