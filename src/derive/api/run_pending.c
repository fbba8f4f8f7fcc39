/*-------------------------------------------------------------------------
 *
 * run_pending.c
 *	  ruststream.run_pending: do the runs of the caller's subscriptions in its own transaction.
 *
 * The locks of the runs are held until that transaction ends.  So these runs never overlap
 * with those of the workers, and the entries that they delete need no second run.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/hold.h"
#include "derive/api/member.h"
#include "derive/change/change.h"
#include "derive/change/run.h"

#include "miscadmin.h"
#include "storage/lmgr.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/inval.h"
#include "utils/memutils.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_run_pending);

static void
check_session(void)
{
	PreventCommandIfReadOnly("ruststream.run_pending");
	if (IsolationUsesXactSnapshot())
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("ruststream.run_pending needs the isolation level read committed"),
				errdetail("With an older snapshot, the function could overwrite a newer result."),
				errhint("Use BEGIN ISOLATION LEVEL READ COMMITTED."));
	if (rs_is_running)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("ruststream.run_pending cannot be called by a run"),
				errhint("Remove the call. Workers handle the changes that a function causes."));
	rs_refuse_reentry();
}

/*
 * Return the ids of the subscriptions of whose owner the caller is a member: all, or the named one
 * and those that it reads.
 */
static List *
find_own(const char *name)
{
	const RsObjects *objects = rs_objects();
	int32 named = 0;
	List *chain = NIL;
	List *ids = NIL;
	ListCell *cell;

	if (name != NULL)
	{
		named = rs_follower(name);
		chain = rs_array_numbers(rs_call_for(named, "upstream").value);
		(void) rs_check_member(named);
		rs_refuse_reassigned(named);
	}
	foreach (cell,
			 rs_catalog_find(objects->subscription, RS_SUBSCRIPTION_ID, F_INT4NE, Int32GetDatum(0)))
	{
		int32 id = DatumGetInt32(rs_row_get(lfirst(cell), RS_SUBSCRIPTION_ID));

		if (!rs_subscription_has_runs(lfirst(cell)))
			continue;
		/* Unlike other pauses, that of REASSIGN OWNED protects the new owner from unknown code. */
		if (DatumGetBool(rs_row_get(lfirst(cell), RS_SUBSCRIPTION_IS_REASSIGNED)))
			continue;
		if (has_privs_of_role(GetUserId(), rs_subscription_owner(lfirst(cell))) &&
			(name == NULL || id == named || list_member_int(chain, id)))
			ids = lappend_int(ids, id);
	}
	return ids;
}

/* Return a subscription that is compiled and locked.  "compiled" is an earlier result, or NULL. */
static RsCompiled *
prepare(int32 id, RsCompiled *compiled)
{
	RsSubscription *subscription;
	uint64 generation;

	AcceptInvalidationMessages();
	generation = rs_catalog_generation();
	if (compiled != NULL && compiled->generation == generation)
		return compiled;
	if (compiled != NULL)
		MemoryContextDelete(compiled->subscription->context);
	subscription = rs_load_as_member(id);
	rs_lock_relations(subscription);
	if (OidIsValid(subscription->in_place))
		LockRelationOid(subscription->in_place, RowExclusiveLock);
	rs_stop_runs(id);
	compiled = rs_compile(subscription, generation);
	if (compiled->is_pending)
	{
		(void) rs_call_for(id, "reconcile_sources");
		compiled->is_pending = false;
	}
	rs_lock_relations(subscription);
	return compiled;
}

/* ruststream.run_pending(subscription) */
RS_QUEUE_FUNCTION(rs_sql_run_pending)
{
	RsCompiled **compiled;
	bool has_run = true;
	int64 keys = 0;
	NullableDatum name;
	List *ids;

	check_session();
	name = rs_resolve_name(fcinfo->args[0]);
	(void) rs_derive_call("refuse_orphans", 1, &name);
	ids = find_own(name.isnull ? NULL : TextDatumGetCString(name.value));
	compiled = palloc0(sizeof(RsCompiled *) * list_length(ids));
	rs_flush_changes();
	/* A run can change the source of another subscription, so repeat until all are idle. */
	while (has_run)
	{
		has_run = false;
		for (int i = 0; i < list_length(ids); i++)
		{
			RsRunResult result;

			compiled[i] = prepare(list_nth_int(ids, i), compiled[i]);
			/* A materialized view has no triggers or constraints. */
			if (!OidIsValid(compiled[i]->subscription->in_place))
				rs_prepare_for_writes(compiled[i]->subscription->owner);
			/* A run reads only the log, and not this transaction's buffers. */
			rs_flush_changes();
			result = rs_run_once(compiled[i], NULL);
			keys += result.keys;
			has_run |= result.has_run;
		}
	}
	PG_RETURN_INT64(keys);
}
