/*-------------------------------------------------------------------------
 *
 * drain.h
 *	  Keep the state of a session that drains (drain_session.c).
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DRAIN_H
#define RUSTSTREAM_DRAIN_H

#include "backend/backend.h"

/* Return true if the procedure was called in a context in which it cannot end the transaction. */
extern bool rs_call_is_atomic(FunctionCallInfo fcinfo);

/* Raise 55000 if workers outside the server claim the rows of this subscription. */
extern void rs_require_handler(const RsSubscription *subscription);

/* Save the state of the session in this context, before the first delivery.  Needs SPI. */
extern void rs_drain_remember_session(MemoryContext context);

/* The callbacks of an RsSession.  backend.h describes them. */
extern void rs_drain_drop_cursors(void);
extern void rs_drain_clean(void);
extern bool rs_drain_is_clean(void);
extern void rs_drain_remember_claimed(MemoryContext context);

/*
 * Save the session's settings before a procedure runs, because it may SET and COMMIT.  Afterwards,
 * restore them in another transaction, and commit.
 */
extern void rs_drain_remember_settings(void);
extern void rs_drain_restore_settings(void);

#endif /* RUSTSTREAM_DRAIN_H */
