/*-------------------------------------------------------------------------
 *
 * drain.h
 *	  The directory api/drain/: drain and work, which run handlers in the caller's session.
 *
 * drain.c and work.c call rs_deliver as a worker does.  drain_session.c removes what a handler has
 * left in the session, but keeps the caller's own state.  A worker outside the server polls
 * through due.c, and then runs one time slice per call through slice.c.  statistics.c lets
 * autovacuum see the writes of a long call.  drain_transaction.c begins and ends the transactions.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DRAIN_H
#define RUSTSTREAM_DRAIN_H

#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"

/* The transactions of engines that deliver in the caller's session. */
extern const RsSession rs_drain_session;

/* Raise an error if the procedure of this name was called in a transaction block or a handler. */
extern void rs_drain_check_call(FunctionCallInfo fcinfo, const char *name);

/* Raise an error if this session cannot deliver for the subscription. */
extern void rs_drain_check_subscription(int32 id);

/* A busy subscription keeps the session for this long, before the next one has its time slice. */
#define RS_DRAIN_SLICE (USECS_PER_SEC / 10)

/* Repeat that check for a time slice, and let the session's slot show the subscription. */
extern void rs_drain_begin_slice(RsEngine *engine);

/*
 * Run the next time slice of a worker's drain.  Return true if the drain has finished.  Set
 * needs_session if it counts the tries of rows, which a new session would count from zero again.
 */
extern bool rs_drain_slice(int32 id, int64 stop_key, bool *needs_session);

/*
 * Run one time slice as ruststream.work does.  Return the milliseconds for which the subscription
 * needs no further one.  Warnings call the subscription by this name.
 */
extern int32 rs_work_slice(int32 id, const char *name, NullableDatum stop_key);

/* Return the id of a subscription.  Raise 42501 if the caller may not see its errors. */
extern int32 rs_drain_find_subscription(const char *name);

/*
 * Run a loop of deliveries.  Then restore the session and free the engines that are in
 * PortalContext, also after an error.  Unless keeps_currval is set, discard currval and lastval
 * after each delivery, including the caller's.
 */
extern void rs_drain_run(void (*loop)(void *arg), void *arg, List *const *engines,
						 bool keeps_currval);

/* Call rs_deliver in that loop, and note whether tasks have used a part of statement_timeout. */
extern RsDelivered rs_drain_deliver(RsEngine *engine, int64 max_rows);

/* At the start of a CALL, decide whether and when it first flushes its statistics. */
extern void rs_drain_schedule_flush(FunctionCallInfo fcinfo, bool is_nested);

/*
 * In that loop, let autovacuum see the writes of the call, at most once per second.  This may
 * commit, and switch to another memory context.
 */
extern void rs_drain_flush_statistics(void);

/* Return the middle of the running statement_timeout by the wall clock, or DT_NOEND. */
extern TimestampTz rs_drain_half_time(void);

/* Delete old failures between two deliveries, because there may be no supervisor that does it. */
extern void rs_drain_prune_failures(RsEngine *engine);

/* Return true if a subscription's handler runs in the server, and it is not paused or copied. */
extern bool rs_has_active_handler(const RsRow *row);

/* Save the state of the session in this context, before the first delivery.  Needs SPI. */
extern void rs_drain_remember_session(MemoryContext context, bool keeps_currval);

/* Connect to SPI at the start of a CALL, or again after SPI_finish or an abort. */
extern void rs_drain_connect_spi(void);
extern void rs_drain_reconnect_spi(void);

/* The callbacks of an RsSession.  delivery/base/engine.h describes them. */
extern void rs_drain_begin(rs_isolation isolation);
extern void rs_drain_commit(void);
extern void rs_drain_rollback(void);
extern void rs_drain_begin_procedure(void);
extern void rs_drain_commit_procedure(void);
extern void rs_drain_rollback_procedure(void);
extern void rs_drain_drop_cursors(void);
extern void rs_drain_clean(void);
extern bool rs_drain_clean_within(void);
extern void rs_drain_remember_claimed(MemoryContext context);

/*
 * Save the session's settings before a procedure runs, because it may SET and COMMIT.  Afterwards,
 * restore them in another transaction, and commit.
 */
extern void rs_drain_remember_settings(void);
extern void rs_drain_restore_settings(void);

/*
 * wait_for.c: record whether this session delivers for the role that has logged in, so that
 * ruststream.wait_for in other sessions can see that.
 */
extern void rs_set_serving(bool is_serving);

/* Return true if the subscription asks for no workers, or if a session stands in for them. */
extern RS_EXPORT bool rs_may_be_served(const char *name);

#endif /* RUSTSTREAM_DRAIN_H */
