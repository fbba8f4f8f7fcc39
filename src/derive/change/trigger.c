/*-------------------------------------------------------------------------
 *
 * trigger.c
 *	  Create and drop the triggers of sources.
 *
 * These are no SQL commands, for three reasons.  They act on an OID, not on a name.  They fire no
 * event trigger, so they can run just before a commit and in the supervisor.  And ALTER TABLE ..
 * ENABLE ALWAYS would refuse a table whose deferred constraints wait.
 *
 * They act as the table's owner.  Only our own SQL may call them, and it checks the privileges.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/entrance.h"
#include "derive/change/change.h"

#include "access/relation.h"
#include "access/xact.h"
#include "catalog/dependency.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_trigger.h"
#include "commands/trigger.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/partcache.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_create_trigger);
RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_drop_trigger);

/* Lock a table, and become its owner until rs_leave_owner. */
static void
enter_table(Oid table, LOCKMODE mode)
{
	Oid owner;

	LockRelationOid(table, mode);
	owner = rs_relation_owner(table);
	if (!OidIsValid(owner))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("table with OID %u does not exist", table));
	rs_enter_as_owner(owner);
}

/*
 * A row trigger is also created on all partitions, which evaluates their partition keys.  These
 * must not run as the table's owner, because the session may have only a GRANT on the table.  So
 * evaluate them first as the subscription's owner, as each of its queries on the source does.
 * Return the partitioned relations.  While one is open, even an invalidation keeps its key.
 */
static List *
load_partition_keys(Oid table, const char *subscription)
{
	const RsRow *row = rs_subscription_row_for_writer(subscription);
	Oid owner = row != NULL ? rs_subscription_owner(row) : InvalidOid;
	List *opened = NIL;
	List *partitions;
	ListCell *cell;

	if (!OidIsValid(owner))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("subscription \"%s\" or its owner does not exist any more", subscription));
	LockRelationOid(table, ShareRowExclusiveLock);
	partitions = find_all_inheritors(table, ShareRowExclusiveLock, NULL);
	rs_check_superuser(owner, table);
	foreach (cell, partitions)
	{
		Oid partition = lfirst_oid(cell);

		if (get_rel_relkind(partition) != RELKIND_PARTITIONED_TABLE)
			continue;
		rs_reconcile_check_key(partition, owner);
		rs_enter_as_owner(owner);
		opened = lappend(opened, relation_open(partition, NoLock));
		(void) RelationGetPartitionKey(llast(opened));
		rs_leave_owner();
	}
	return opened;
}

/* ruststream_internal.create_trigger(relation, name, subscription, for_rows, replaces) */
Datum
rs_sql_create_trigger(PG_FUNCTION_ARGS)
{
	Oid table = PG_GETARG_OID(0);
	char *subscription = text_to_cstring(PG_GETARG_TEXT_PP(2));
	CreateTrigStmt *create = makeNode(CreateTrigStmt);
	List *opened = NIL;
	ListCell *cell;

	rs_require_own_call(fcinfo);
	create->trigname = NameStr(*PG_GETARG_NAME(1));
	create->funcname =
		list_make2(makeString(pstrdup(RS_INTERNAL_SCHEMA)), makeString(pstrdup("record_change")));
	create->args = list_make1(makeString(subscription));
	create->row = PG_GETARG_BOOL(3);
	create->replace = PG_GETARG_BOOL(4);
	if (create->row)
	{
		create->timing = TRIGGER_TYPE_AFTER;
		create->events = TRIGGER_TYPE_INSERT | TRIGGER_TYPE_UPDATE | TRIGGER_TYPE_DELETE;
		opened = load_partition_keys(table, subscription);
	}
	else
	{
		create->timing = TRIGGER_TYPE_BEFORE;
		create->events = TRIGGER_TYPE_TRUNCATE;
	}
	enter_table(table, ShareRowExclusiveLock);
	(void) CreateTriggerFiringOn(create, NULL, table, InvalidOid, InvalidOid, InvalidOid,
								 InvalidOid, InvalidOid, NULL, false, false, TRIGGER_FIRES_ALWAYS);
	CommandCounterIncrement();
	rs_leave_owner();
	foreach (cell, opened)
		relation_close(lfirst(cell), NoLock);
	PG_RETURN_VOID();
}

/* ruststream_internal.drop_trigger(relation, trigger) */
Datum
rs_sql_drop_trigger(PG_FUNCTION_ARGS)
{
	ObjectAddress trigger;

	rs_require_own_call(fcinfo);
	ObjectAddressSet(trigger, TriggerRelationId, PG_GETARG_OID(1));
	enter_table(PG_GETARG_OID(0), AccessExclusiveLock);
	performDeletion(&trigger, DROP_RESTRICT, PERFORM_DELETION_INTERNAL);
	rs_leave_owner();
	PG_RETURN_VOID();
}
