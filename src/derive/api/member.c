/*-------------------------------------------------------------------------
 *
 * member.c
 *	  Check the caller of a function of on_change or derive.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/api/member.h"
#include "backend/derive_methods.h"

#include "miscadmin.h"
#include "storage/lmgr.h"
#include "utils/acl.h"
#include "utils/builtins.h"

int32
rs_follower(const char *name)
{
	const RsRow *row = rs_subscription_row_of(name);

	if (!rs_subscription_has_runs(row))
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("subscription \"%s\" does not follow the changes of a table", name),
				errhint("Name a subscription of ruststream.derive or ruststream.on_change."));
	return DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID));
}

RsSubscription *
rs_load_as_member(int32 id)
{
	RsSubscription *subscription = rs_subscription_build(rs_check_member(id), CurrentMemoryContext);

	if (subscription->copied)
		rs_refuse_copied(subscription->name);
	return subscription;
}

void
rs_refuse_reassigned(int32 id)
{
	const RsRow *row = rs_subscription_row_by_id(id);
	const char *name;

	if (row == NULL || !DatumGetBool(rs_row_get(row, RS_SUBSCRIPTION_IS_REASSIGNED)))
		return;
	name =
		rs_derive()->unambiguous_name(TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME)));
	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("subscription \"%s\" is paused", name),
			errdetail("REASSIGN OWNED gave it to a new owner."),
			errhint("Review its code, then run SELECT ruststream.resume(%s).",
					quote_literal_cstr(name)));
}

void
rs_lock_relations(const RsSubscription *subscription)
{
	ListCell *cell;

	foreach (cell, subscription->relations)
		LockRelationOid(lfirst_oid(cell), AccessShareLock);
}

NullableDatum
rs_call_for(int32 id, const char *function)
{
	return rs_derive_call_as_extension(function, 1, &(NullableDatum){Int32GetDatum(id)});
}

void
rs_follow(int32 id, bool may_lock)
{
	(void) rs_derive_call_as_extension(
		"follow", 2, (NullableDatum[]){{Int32GetDatum(id)}, {BoolGetDatum(may_lock)}});
}
