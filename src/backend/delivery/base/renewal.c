/*-------------------------------------------------------------------------
 *
 * renewal.c
 *	  Start and end the leases of deliveries.
 *
 * A process that exits does not release its rows, so their leases must expire.  Any statement can
 * run code of the table's owner, and an exiting process can no longer be interrupted.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/base/base.h"
#include "backend/shmem/lease.h"

void
rs_start_leases(RsDelivery *deliveries, int count)
{
	const RsEngine *engine = deliveries[0].engine;

	/* Record the leases now, because the following steps may fail. */
	for (int i = 0; i < count; i++)
	{
		RsDelivery *delivery = &deliveries[i];

		delivery->lease.token = delivery->lease.announced =
			delivery->claimed_at + engine->subscription->lease;
		delivery->lease.is_extended = delivery->lease.is_leased = true;
	}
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
