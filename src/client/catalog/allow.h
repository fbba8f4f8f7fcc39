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
 * Return the text that a subscription's worker must allow, or NULL if it needs none.  That is a
 * command, or an SQL handler that makes SQLite open a file.  handler and program may be NULL.
 */
extern const char *rs_text_to_allow(const ruststream *handle, const char *handler,
									const char *program);

/*
 * Return false with an error if a subscription needs a text that the handle does not allow.  The
 * message contains the remedy, because the state of a broken worker has no hint.
 */
extern bool rs_check_allowed(ruststream *handle, const ruststream_subscription *subscription);

/* Write "--allow-exec PROGRAM" for a shell, in visible ASCII.  Return "" if memory is exhausted. */
extern const char *rs_allow_option(rs_arena *arena, const char *program);

#endif /* RUSTSTREAM_ALLOW_H */
