/*-------------------------------------------------------------------------
 *
 * wait_for.c
 *	  ruststream.wait_for, and how it learns that a session stands in for the workers.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"
#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/view_methods.h"

#include "miscadmin.h"
#include "storage/lock.h"

PG_FUNCTION_INFO_V1(rs_sql_wait_for);

/* Sessions in drain or work show that by a lock, because there may be no shared memory of ours. */
static LOCKTAG
serving_lock(Oid owner)
{
	return (LOCKTAG){.locktag_field1 = MyDatabaseId,
					 .locktag_field2 = owner,
					 .locktag_type = LOCKTAG_USERLOCK,
					 .locktag_lockmethodid = USER_LOCKMETHOD};
}

void
rs_set_serving(bool is_serving)
{
	LOCKTAG tag = serving_lock(GetAuthenticatedUserId());

	if (is_serving)
		(void) LockAcquire(&tag, ShareLock, true, false);
	else if (rs_lock_held_by_me(&tag, ShareLock)) /* a handler may have released it */
		(void) LockRelease(&tag, ShareLock, true);
}

bool
rs_may_be_served(const char *name)
{
	const RsRow *row = rs_subscription_row(name);
	LOCKTAG tag;
	int sessions;

	if (row == NULL || rs_option_integer(row, "workers") == 0)
		return true;
	tag = serving_lock(rs_subscription_owner(row));
	(void) GetLockConflicts(&tag, ExclusiveLock, &sessions);
	return sessions > 0;
}

/*
 * ruststream.wait_for(subscription, timeout).  Errors: 25001 inside a transaction block, 42704 no
 * such subscription, 42809 it does not follow tables, 55000 it is paused or broken, no worker can
 * serve it, or the timeout has passed.
 */
Datum
rs_sql_wait_for(PG_FUNCTION_ARGS)
{
	if (rs_call_is_atomic(fcinfo))
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("ruststream.wait_for cannot be called inside a transaction block"),
				errdetail("Changes are handled after their commit."),
				errhint("COMMIT first, or use ruststream.run_pending."));
	if (PG_ARGISNULL(1))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null", "timeout"));
	rs_views->wait_for(fcinfo->args[0], PG_GETARG_INTERVAL_P(1));
	PG_RETURN_VOID();
}
