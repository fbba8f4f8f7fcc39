/*-------------------------------------------------------------------------
 *
 * subtransaction.h
 *	  Run a function in a subtransaction, and catch its error.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SUBTRANSACTION_H
#define RUSTSTREAM_SUBTRANSACTION_H

#include "backend/export.h"

/*
 * Call work in a subtransaction, and in the caller's memory context.  Keep its writes and locks if
 * it returns true.  Roll back if it returns false or raises an error.
 *
 * Return that error in the caller's context, or NULL.  A query cancel is caught, too, so the caller
 * must raise it again.
 */
extern RS_EXPORT ErrorData *rs_in_subtransaction(bool (*work)(void *arg), void *arg);

#endif /* RUSTSTREAM_SUBTRANSACTION_H */
