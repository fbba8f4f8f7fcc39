/*-------------------------------------------------------------------------
 *
 * inspect.c
 *	  Inspect a queue as the owner of a subscription, without waiting for locks.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/inspect.h"
#include "backend/catalog/citus.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/pg_db_role_setting.h"
#include "utils/array.h"
#include "utils/fmgroids.h"
#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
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

void
rs_index_key(ScanKey key, Relation index, int column, StrategyNumber strategy, Datum value)
{
	Oid type = index->rd_opcintype[column];

	ScanKeyEntryInitialize(
		key, 0, column + 1, strategy, InvalidOid, index->rd_indcollation[column],
		get_opcode(get_opfamily_member(index->rd_opfamily[column], type, type, strategy)), value);
}

/* Lock the queue without waiting, so that loading the subscription does not wait for it later. */
static void
lock_without_waiting(const RsRow *row, Oid *locked)
{
	Relation relation;

	if (rs_row_isnull(row, RS_SUBSCRIPTION_QUEUE))
		return;
	relation =
		rs_open_without_waiting(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)), locked);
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

	if (error != NULL && error->sqlerrcode == ERRCODE_QUERY_CANCELED)
		ReThrowError(error);
	return error;
}

typedef struct Inspection
{
	const RsRow *row;
	void (*function)(RsSubscription *subscription, void *arg);
	void *arg;
	Oid *locked;
} Inspection;

static void
inspect_as_owner(void *arg)
{
	const Inspection *inspection = arg;
	RsIdentity viewer;

	rs_become_confined(rs_subscription_owner(inspection->row), &viewer);
	rs_ignore_search_path();
	lock_without_waiting(inspection->row, inspection->locked);
	if (!OidIsValid(*inspection->locked))
		inspection->function(rs_subscription_build(inspection->row, CurrentMemoryContext),
							 inspection->arg);
	rs_become_again(&viewer);
}

ErrorData *
rs_inspect(const RsRow *row, void (*inspect)(RsSubscription *subscription, void *arg), void *arg,
		   Oid *locked)
{
	return rs_try(inspect_as_owner, &(Inspection){row, inspect, arg, locked});
}

/* Change a setting if possible, unless it belongs to the caller's connection or transaction. */
static void
use_setting(const char *name, const char *value)
{
	if ((GetConfigOptionFlags(name, true) & GUC_NO_RESET_ALL) == 0 &&
		strstr(name, "_timeout") == NULL && strcmp(name, "client_encoding") != 0)
		(void) set_config_option(name, value, PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true,
								 DEBUG5, false);
}

/* Apply the settings of ALTER ROLE and ALTER DATABASE.  InvalidOid means all of them. */
static void
apply_stored_settings(Oid database, Oid role)
{
	Relation catalog = table_open(DbRoleSettingRelationId, AccessShareLock);
	ScanKeyData keys[2];
	SysScanDesc scan;
	HeapTuple tuple;
	Datum array = 0;
	Datum *items = NULL;
	bool isnull = true;
	int count = 0;

	ScanKeyInit(&keys[0], Anum_pg_db_role_setting_setdatabase, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(database));
	ScanKeyInit(&keys[1], Anum_pg_db_role_setting_setrole, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(role));
	scan = systable_beginscan(catalog, DbRoleSettingDatidRolidIndexId, true, NULL, 2, keys);
	tuple = systable_getnext(scan);
	if (HeapTupleIsValid(tuple))
		array = heap_getattr(tuple, Anum_pg_db_role_setting_setconfig, RelationGetDescr(catalog),
							 &isnull);
	if (!isnull)
		deconstruct_array(DatumGetArrayTypeP(array), TEXTOID, -1, false, TYPALIGN_INT, &items, NULL,
						  &count);
	for (int i = 0; i < count; i++)
	{
		char *name;
		char *value;

		ParseLongOption(TextDatumGetCString(items[i]), &name, &value);
		use_setting(name, value);
#if PG_VERSION_NUM < 160000
		free(name);
		free(value);
#endif
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
}

void
rs_use_owners_settings(const RsSubscription *subscription)
{
	use_setting("search_path", NULL);
	apply_stored_settings(MyDatabaseId, InvalidOid);
	apply_stored_settings(InvalidOid, subscription->owner);
	apply_stored_settings(MyDatabaseId, subscription->owner);
	if (subscription->search_path != NULL)
		use_setting("search_path", subscription->search_path);
	/* If it is off, we could not find the task.  A worker reports that, with a remedy. */
	use_setting("row_security", "on");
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

		Assert(answers != NULL && i < RS_MAX_ANSWERS);
		answers[i] = value == NULL ? NULL : MemoryContextStrdup(context, value);
	}
	SPI_finish();
	rs_become_again(&caller);
	return found;
}
