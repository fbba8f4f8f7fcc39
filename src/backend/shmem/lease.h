/*-------------------------------------------------------------------------
 *
 * lease.h
 *	  Take, extend and end the lease of a running delivery.
 *
 * The token of a lease is the row's locked_until.  To extend a lease, the heartbeat writes a new
 * token.  It announces that token in shared memory first, so the row always has either the
 * current token or the announced one.
 *
 * A settlement first stops further extensions.  It also cancels a running extension, which may be
 * waiting for the delivery's own transaction.  Then the settlement accepts both tokens.
 *
 * Each lease needs a record in shared memory.  The first row of a batch uses the record of the
 * worker's slot, and the other rows use a pool of RS_BATCH_LEASES records.  A claim
 * reserves records before it looks for rows, takes at most one row per record, and releases the
 * unused ones.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_LEASE_H
#define RUSTSTREAM_LEASE_H

#include "backend/backend.h"

/*
 * The space for a row's id in a lease.  If the id does not fit, the lease is not extended, so the
 * handler must finish within one lease.
 */
#define RS_LEASE_ID_BYTES 1024

/* The number of leases in addition to one per process. */
#define RS_BATCH_LEASES 1000

/*
 * Reserve leases before a claim.  Return how many of the wanted rows can have one, at least 1.
 *
 * The first row uses the lease of this process.  The other rows use leases from a pool that all
 * batches share, whose size is RS_BATCH_LEASES.  A reserved lease is used by
 * rs_lease_start, or released by rs_lease_unreserve.
 */
extern int rs_lease_reserve(int rows);
extern void rs_lease_unreserve(void);

/*
 * Let the heartbeat extend the lease of this delivery from now on, whenever half of the lease's
 * length has passed.  The claim has written and committed the first token.  The launcher has
 * started the heartbeat, because the owner has lease subscriptions.  "table" is the queue or the
 * leaf that has the row.
 */
extern void rs_lease_start(const RsSubscription *subscription, Oid table, RsDelivery *delivery);

/*
 * Stop extending the lease, and cancel a running extension without waiting for it.
 *
 * Afterwards, "token" and "announced" of delivery->lease are the tokens that the row may have.
 * They are equal if no extension was running.  Does nothing if rs_lease_start has not given the
 * lease to the heartbeat, or if the lease is already stopped.
 */
extern void rs_lease_stop(RsDelivery *delivery);

/* End all leases of this process, after its last delivery or at its exit. */
extern void rs_lease_forget(void);

/* Return the pid of the worker or drain that holds a row's lease, or 0. */
extern pid_t rs_lease_worker(Oid queue, const char *id);

extern PGDLLEXPORT void rs_heartbeat_main(Datum arg);

#endif /* RUSTSTREAM_LEASE_H */
