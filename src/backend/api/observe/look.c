/*-------------------------------------------------------------------------
 *
 * look.c
 *	  Look at a queue as the owner of a subscription, without waiting for locks.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/look.h"
#include "backend/catalog/citus.h"
#include "backend/catalog/distrust.h"

#include "access/table.h"
#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/resowner.h"

Relation
rs_open_without_waiting(Oid relid, Oid *locked)
{
	Oid blocker = rs_try_lock_table(relid, AccessShareLock);

	if (OidIsValid(blocker))
		*locked = blocker;
	return OidIsValid(*locked) ? NULL : try_table_open(relid, NoLock);
}

/* Lock a table without waiting, so that loading the subscription does not wait for it later. */
static void
lock_without_waiting(const RsRow *row, AttrNumber column, Oid *locked)
{
	Relation relation =
		rs_row_isnull(row, column)
			? NULL
			: rs_open_without_waiting(DatumGetObjectId(rs_row_get(row, column)), locked);

	if (relation != NULL)
		table_close(relation, NoLock);
}

ErrorData *
rs_try(void (*function)(void *arg), void *arg)
{
	MemoryContext save_context = CurrentMemoryContext;
	ResourceOwner save_owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;

	rs_remedy_clear();
	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(save_context);
	PG_TRY();
	{
		function(arg);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(save_context);
		error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(save_context);
	CurrentResourceOwner = save_owner;

	if (error != NULL &&
		(error->sqlerrcode == ERRCODE_QUERY_CANCELED || rs_error_refuses_caller(error)))
		ReThrowError(error);
	return error;
}

typedef struct Look
{
	const RsRow *row;
	void (*function)(RsSubscription *subscription, void *arg);
	void *arg;
	Oid *locked;
} Look;

static void
look_as_owner(void *arg)
{
	const Look *look = arg;
	RsIdentity viewer;

	rs_become_confined(rs_subscription_owner(look->row), &viewer);
	rs_ignore_search_path();
	lock_without_waiting(look->row, RS_SUBSCRIPTION_QUEUE, look->locked);
	lock_without_waiting(look->row, RS_SUBSCRIPTION_DEAD_LETTER_TABLE, look->locked);
	if (!OidIsValid(*look->locked))
		look->function(rs_subscription_build(look->row, CurrentMemoryContext), look->arg);
	rs_become_again(&viewer);
}

ErrorData *
rs_look(const RsRow *row, void (*look)(RsSubscription *subscription, void *arg), void *arg,
		Oid *locked)
{
	return rs_try(look_as_owner, &(Look){row, look, arg, locked});
}

bool
rs_ask(const char *sql, int64 number, const char *text, char **answers)
{
	MemoryContext context = CurrentMemoryContext;
	Oid types[] = {INT8OID, TEXTOID};
	Datum values[] = {Int64GetDatum(number), CStringGetTextDatum(text != NULL ? text : "")};
	RsIdentity caller;
	bool found;

	rs_become(GetUserId(), &caller);
	rs_ignore_search_path();
	/* Keep the views from asking other nodes, whose processes may have the same pids as ours. */
	if (rs_has_citus())
		(void) set_config_option("ruststream_node.is_asked", "on", PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
	SPI_connect();
	if (SPI_execute_with_args(sql, 2, types, values, NULL, false, 1) != SPI_OK_SELECT)
		elog(ERROR, "could not execute \"%s\"", sql);
	found = SPI_processed > 0;
	for (int i = 0; found && i < SPI_tuptable->tupdesc->natts; i++)
	{
		char *value = SPI_getvalue(SPI_tuptable->vals[0], SPI_tuptable->tupdesc, i + 1);

		answers[i] = value == NULL ? NULL : MemoryContextStrdup(context, value);
	}
	SPI_finish();
	rs_become_again(&caller);
	return found;
}
