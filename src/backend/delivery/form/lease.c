/*-------------------------------------------------------------------------
 *
 * lease.c
 *	  The lease form: a time in the row keeps other claims away.
 *
 *		BEGIN, CLAIM, COMMIT; BEGIN(level), HANDLER
 *		  ack:              SETTLE, COMMIT
 *		  anything else:    ROLLBACK; BEGIN, SETTLE, COMMIT
 *
 * The claim counts the attempt and writes a time into locked_until.  Until then no other
 * session claims the row.  That time is the delivery's token: each settlement compares it
 * in the statement itself, so a delivery that has lost its row changes nothing.  The
 * heartbeat moves the token forward while the handler runs (shmem/lease.h).  A settlement first
 * tells the heartbeat to stop extending the lease, and then accepts the old or the new token.
 *
 * Twin: src/sql/plain/delivery/deliver.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/form/form.h"
#include "backend/shmem/lease.h"

static int
claim_rows(RsClaim *claim)
{
	/* Claim only as many rows as the heartbeat can extend. */
	int count = rs_claim_unlocked(claim, rs_lease_reserve(claim->capacity));

	if (count == 0)
		rs_lease_unreserve();
	for (int i = 0; i < count; i++)
		rs_record_expired(claim->engine, &claim->deliveries[i].row);
	return count;
}

static void
keep(RsClaim *claim)
{
	rs_committed_keep(claim);
	rs_start_leases(claim->deliveries, claim->count);
	RS_FAILPOINT("after_claim_commit");
}

const RsForm rs_lease_form = {
	.prepare = rs_committed_prepare,
	.claim = claim_rows,
	.keep = keep,
	.begin_call = rs_committed_begin_call,
	.settle = rs_committed_settle,
	.finish = rs_committed_finish,
	.locks_rows = false,
	.counted_attempts = 1,
};
