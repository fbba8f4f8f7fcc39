/*-------------------------------------------------------------------------
 *
 * form_lease.c
 *	  The leases of the lease form.
 *
 *		BEGIN, CLAIM, COMMIT; BEGIN(level), HANDLER
 *		  ack:              SETTLE, COMMIT
 *		  anything else:    ROLLBACK; BEGIN, SETTLE, COMMIT
 *
 * The claim counts the attempt and writes a time into locked_until.  Until then no other
 * session claims the row.  That time is the delivery's token: each settlement compares it
 * in the statement itself, so a delivery that has lost its row changes nothing.  The
 * heartbeat moves the token forward while the handler runs (see lease.h).  A settlement first
 * tells the heartbeat to stop extending the lease, and then accepts the old or the new token.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/lease.h"

#include "access/relation.h"
#include "access/xact.h"
#include "storage/ipc.h"
#include "storage/lmgr.h"
#include "utils/guc.h"
#include "utils/rel.h"

/* The leased rows that a worker releases if it is terminated, or NULL if all are settled. */
static RsWork *leased;
static int leased_count;
static int leased_left; /* the number of unsettled rows */

/* Release the rows that still have our tokens, without waiting for any lock. */
static void
release_rows(const RsWork *rows, int count)
{
	RsEngine *engine = rows[0].engine;
	const RsQueue *queue = &engine->subscription->queue;
	const char *attempt = queue->table.column[RS_ROLE_ATTEMPT];
	Relation relation;
	bool runs_code;

	if (!ConditionalLockRelationOid(queue->relid, RowExclusiveLock))
		return;
	relation = try_relation_open(queue->relid, NoLock);
	if (relation == NULL)
		return;
	/* Skip the release if it would run user code, which cannot be interrupted during an exit. */
	runs_code = rs_update_runs_code(relation, queue->table.column[RS_ROLE_LOCKED_UNTIL]) ||
				(attempt != NULL && rs_update_runs_code(relation, attempt));
	for (int i = 0; i < count && !runs_code; i++)
	{
		RsValues values;

		if (!rows[i].delivery.is_leased)
			continue;
		rs_delivery_values(engine, &rows[i].delivery, &values);
		if (rs_execute(engine->plans, RS_OP_RECLAIM, &values) == 1)
			(void) rs_execute(engine->plans, RS_OP_RELEASE, &values);
	}
	relation_close(relation, NoLock);
}

static void
release_at_exit(int code, Datum arg)
{
	RsWork *rows = leased;
	int count = leased_count;
	const RsSession *session;

	if (rows == NULL)
		return;
	rs_signals_count_exit(code, arg);
	AbortOutOfAnyTransaction();
	session = rows[0].engine->session;
	for (int i = 0; i < count; i++)
		rs_stop_lease(&rows[i].delivery);
	/*
	 * Do not wait for a standby, because an exiting process cannot be interrupted, so a missing
	 * standby would block a shutdown forever.  If the release is lost, the row only waits until
	 * its lease expires.
	 */
	SetConfigOption("synchronous_commit", "off", PGC_USERSET, PGC_S_SESSION);
	session->begin(RS_ISOLATION_READ_COMMITTED);
	release_rows(rows, count);
	session->commit();
}

static int
claim(RsEngine *engine, RsWork *rows, int limit)
{
	/* Claim only as many rows as the heartbeat can extend. */
	int count = rs_row_lock_form.claim(engine, rows, rs_lease_reserve(limit));

	if (count == 0)
		rs_lease_unreserve();
	return count;
}

static void
keep(RsWork *rows, int count)
{
	static bool registered = false;
	const RsEngine *engine = rows[0].engine;

	if (!registered)
		before_shmem_exit(release_at_exit, (Datum) 0);
	registered = true;

	/* Record the leases now, because the following steps may fail. */
	for (int i = 0; i < count; i++)
	{
		RsDelivery *delivery = &rows[i].delivery;

		delivery->token = delivery->announced = delivery->claimed_at + engine->subscription->lease;
		delivery->is_extended = delivery->is_leased = true;
	}
	leased_left = leased_count = count;
	leased = engine->session->is_process ? rows : NULL;
	for (int i = 0; i < count; i++)
		rs_lease_start(engine->subscription, &rows[i].delivery);
	rs_lease_unreserve();
}

const RsForm rs_lease_form = {.claim = claim, .keep = keep};

void
rs_stop_lease(RsDelivery *delivery)
{
	if (!delivery->is_extended)
		return;
	rs_lease_stop(delivery);
	delivery->is_extended = false;
}

void
rs_forget_lease(RsDelivery *delivery)
{
	if (!delivery->is_leased)
		return;
	delivery->is_leased = false;
	if (--leased_left == 0)
		leased = NULL;
}
