/*-------------------------------------------------------------------------
 *
 * renewal.c
 *	  Start and end the leases of deliveries, and release them if the worker exits.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/base/base.h"
#include "backend/shmem/lease.h"

#include "access/relation.h"
#include "access/xact.h"
#include "storage/ipc.h"
#include "storage/lmgr.h"
#include "utils/guc.h"
#include "utils/rel.h"

/* The leased rows that a worker releases if it is terminated, or NULL if all are settled. */
static RsDelivery *leased;
static int leased_count;
static int leased_left; /* the number of unsettled rows */

/* Release the rows that still have our tokens, without waiting for any lock. */
static void
release_rows(const RsDelivery *deliveries, int count)
{
	RsEngine *engine = deliveries[0].engine;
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

		if (!deliveries[i].lease.is_leased)
			continue;
		rs_delivery_values(engine, &deliveries[i], &values);
		if (rs_execute(engine->plans, RS_OP_RECLAIM, &values) == 1)
			(void) rs_execute(engine->plans, RS_OP_RELEASE, &values);
	}
	relation_close(relation, NoLock);
}

static void
release_at_exit(int code, Datum arg)
{
	RsDelivery *deliveries = leased;
	int count = leased_count;
	const RsSession *session;

	if (deliveries == NULL)
		return;
	rs_signals_count_exit(code, arg);
	AbortOutOfAnyTransaction();
	session = deliveries[0].engine->session;
	for (int i = 0; i < count; i++)
		rs_stop_lease(&deliveries[i]);
	/*
	 * Do not wait for a standby, because an exiting process cannot be interrupted, so a missing
	 * standby would block a shutdown forever.  If the release is lost, the row only waits until
	 * its lease expires.
	 */
	SetConfigOption("synchronous_commit", "off", PGC_USERSET, PGC_S_SESSION);
	session->begin(RS_ISOLATION_READ_COMMITTED);
	release_rows(deliveries, count);
	session->commit();
}

void
rs_start_leases(RsDelivery *deliveries, int count)
{
	static bool registered = false;
	const RsEngine *engine = deliveries[0].engine;

	if (!registered)
		before_shmem_exit(release_at_exit, (Datum) 0);
	registered = true;

	/* Record the leases now, because the following steps may fail. */
	for (int i = 0; i < count; i++)
	{
		RsDelivery *delivery = &deliveries[i];

		delivery->lease.token = delivery->lease.announced =
			delivery->claimed_at + engine->subscription->lease;
		delivery->lease.is_extended = delivery->lease.is_leased = true;
	}
	leased_left = leased_count = count;
	leased = engine->session->is_process ? deliveries : NULL;
	for (int i = 0; i < count; i++)
		rs_lease_start(engine->subscription, engine->table->relid, &deliveries[i]);
	rs_lease_unreserve();
}

void
rs_stop_lease(RsDelivery *delivery)
{
	if (!delivery->lease.is_extended)
		return;
	rs_lease_stop(delivery);
	delivery->lease.is_extended = false;
}

void
rs_forget_lease(RsDelivery *delivery)
{
	if (!delivery->lease.is_leased)
		return;
	delivery->lease.is_leased = false;
	if (--leased_left == 0)
		leased = NULL;
}
