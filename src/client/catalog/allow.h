/*-------------------------------------------------------------------------
 *
 * allow.h
 *	  The programs that a worker may start.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ALLOW_H
#define RUSTSTREAM_ALLOW_H

#include "client/base/base.h"

/* Return true if ruststream_allow_exec has got exactly this text. */
extern bool rs_is_allowed(const ruststream *handle, const char *text);

/*
 * Return false with an error if a subscription's program is a command that is not allowed.  The
 * message contains the remedy, because the state of a broken worker has no hint.
 */
extern bool rs_check_allowed(ruststream *handle, const char *program);

/* Write "--allow-exec PROGRAM" for a shell, in visible ASCII.  Return "" if memory is exhausted. */
extern const char *rs_allow_option(rs_arena *arena, const char *program);

#endif /* RUSTSTREAM_ALLOW_H */
