/*-------------------------------------------------------------------------
 *
 * cancel.c
 *	  Cancel the delivery of a row while its handler runs.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/call_nodes.h"
#include "backend/catalog/catalog.h"
#include "backend/shmem/shared.h"

#include "miscadmin.h"
#include "utils/fmgroids.h"
#include "utils/acl.h"
#include "utils/builtins.h"

PG_FUNCTION_INFO_V1(rs_sql_cancel);

/*
 * Return the subscriptions of a queue whose deliveries the current user may cancel.  Raise an error
 * if there are subscriptions, but none that the user may cancel.
 */
static List *
subscriptions_to_cancel(Oid queue)
{
	List *rows = rs_catalog_find(rs_objects()->subscription, RS_SUBSCRIPTION_QUEUE, F_OIDEQ,
								 ObjectIdGetDatum(queue));
	List *result = NIL;
	ListCell *cell;

	foreach (cell, rows)
	{
		const RsRow *row = lfirst(cell);

		if (has_privs_of_role(GetUserId(), rs_subscription_owner(row)))
			result = lappend_int(result, DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)));
	}
	if (rows != NIL && result == NIL)
		ereport(
			ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
			errmsg("permission denied to cancel deliveries of queue %s", rs_relation_label(queue)),
			errhint("Use a role that is a member of the subscription's owner."));
	return result;
}

/* Return the subscriptions without a queue whose runs the current user may cancel. */
static List *
subscriptions_with_runs(void)
{
	List *result = NIL;
	ListCell *cell;

	foreach (cell, rs_catalog_find(rs_objects()->subscription, RS_SUBSCRIPTION_ID, F_INT4NE,
								   Int32GetDatum(0)))
	{
		const RsRow *row = lfirst(cell);

		if (rs_subscription_has_runs(row) &&
			has_privs_of_role(GetUserId(), rs_subscription_owner(row)))
			result = lappend_int(result, DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)));
	}
	return result;
}

/* Cancel the delivery of this slot's process if it delivers the given row. */
static bool
cancel_in_slot(RsSlot *slot, List *subscriptions, Oid queue, uint64 id_hash, const char *id)
{
	uint32 run = pg_atomic_read_u32(&slot->run);

	Assert(LWLockHeldByMe(rs_shared->lock));

	if (slot->entry.cookie == 0 || slot->entry.pid == 0 || slot->entry.database != MyDatabaseId ||
		slot->queue != queue || run == 0 || (run & (RS_RUN_CANCELLED | RS_RUN_OVER)) != 0 ||
		!list_member_int(subscriptions, slot->subscription))
		return false;
	/* If the exchange below succeeds, the run has not changed, so the slot's id belongs to it. */
	pg_read_barrier();
	if (slot->id_hash != id_hash || strncmp(slot->id, id, strnlen(slot->id, RS_ID_BYTES)) != 0 ||
		!pg_atomic_compare_exchange_u32(&slot->run, &run, run | RS_RUN_CANCELLED))
		return false;
	return kill(slot->entry.pid, SIGINT) == 0;
}

static bool
cancel_on_nodes(Oid queue, const char *id)
{
	char *call = psprintf("ruststream.cancel(%s, %s)::integer",
						  quote_literal_cstr(rs_relation_label(queue)), quote_literal_cstr(id));

	return rs_call_on_nodes(list_make1_oid(queue), call, true) > 0;
}

/*
 * ruststream.cancel(queue regclass, id text) returns boolean: cancel the running
 * handler of this row.  The delivery counts as failed.  Returns false if no handler
 * is running for the row.  Errors: 42704 not a queue, 42501 not a member of the
 * owner of one of its subscriptions, 55000 not preloaded.
 */
Datum
rs_sql_cancel(PG_FUNCTION_ARGS)
{
	Oid queue = PG_ARGISNULL(0) ? InvalidOid : PG_GETARG_OID(0);
	char *id;
	uint64 id_hash;
	List *subscriptions;
	bool cancelled = false;

	if (PG_ARGISNULL(1))
		PG_RETURN_NULL();
	id = text_to_cstring(PG_GETARG_TEXT_PP(1));
	id_hash = rs_id_hash(id);
	if (PG_ARGISNULL(0))
		subscriptions = subscriptions_with_runs();
	else
	{
		(void) rs_queue_row_of(queue);
		subscriptions = subscriptions_to_cancel(queue);
	}
	if (rs_shared == NULL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("deliveries cannot be cancelled on this server"),
				errdetail("ruststream finds running deliveries only if it is preloaded."),
				errhint("Add ruststream to shared_preload_libraries and restart the server."));

	/* No process can leave its slot while the lock is held, so the pid is correct. */
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < rs_shared->slots; i++)
		cancelled |= cancel_in_slot(&rs_shared->slot[i], subscriptions, queue, id_hash, id);
	LWLockRelease(rs_shared->lock);
	PG_RETURN_BOOL(cancelled || (OidIsValid(queue) && cancel_on_nodes(queue, id)));
}
