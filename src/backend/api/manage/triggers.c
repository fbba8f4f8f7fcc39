/*-------------------------------------------------------------------------
 *
 * triggers.c
 *	  The functions of the triggers that the install script and attach_queue create.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "storage/lmgr.h"
#include "catalog/partition.h"
#include "commands/trigger.h"
#include "fmgr.h"
#include "utils/inval.h"
#include "utils/rel.h"

RS_ANY_VERSION_FUNCTION_INFO(rs_sql_changed);
RS_ANY_VERSION_FUNCTION_INFO(rs_sql_wake_trigger);
RS_ANY_VERSION_FUNCTION_INFO(rs_sql_announce);

/*
 * Statement trigger on the tables that define subscriptions: tell other sessions that the table has
 * changed.  The server does not do that automatically, because only our own code caches these rows.
 */
Datum
rs_sql_changed(PG_FUNCTION_ARGS)
{
	Relation relation;

	if (!CALLED_AS_TRIGGER(fcinfo))
		ereport(ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
				errmsg("function \"%s\" was not called by trigger manager",
					   "ruststream_internal.changed"));
	relation = ((TriggerData *) fcinfo->context)->tg_relation;
	CacheInvalidateRelcache(relation);
	rs_wake_supervisor_at_commit();
	/* If the transaction is prepared, rs_wake_prepared_at_commit knows it only by this lock. */
	if (rs_objects_if_installed() != NULL)
		LockRelationOid(rs_objects()->subscription, RowExclusiveLock);
	PG_RETURN_POINTER(NULL);
}

/* Mark a table and, for a partition, the tables above it, because one of those is the queue. */
static void
wake_with_ancestors(Relation relation)
{
	Oid relid = RelationGetRelid(relation);
	ListCell *cell;

	if (relation->rd_rel->relispartition && !rs_wake_is_marked(relid))
	{
		foreach (cell, get_partition_ancestors(relid))
			rs_wake_at_commit(lfirst_oid(cell));
	}
	rs_wake_table_at_commit(relid);
}

/*
 * Statement trigger AFTER INSERT on a queue: wake idle workers at the commit.  On a
 * partitioned queue, it fires only if the INSERT names the queue, not a partition.
 *
 * Users can add it as a row trigger, which also fires in partitions and for logical replication.
 */
Datum
rs_sql_wake_trigger(PG_FUNCTION_ARGS)
{
	const TriggerData *trigger = (const TriggerData *) fcinfo->context;

	/* In a BEFORE trigger, returning NULL would discard the row. */
	if (!CALLED_AS_TRIGGER(fcinfo) || !TRIGGER_FIRED_AFTER(trigger->tg_event))
		ereport(ERROR, errcode(ERRCODE_E_R_I_E_TRIGGER_PROTOCOL_VIOLATED),
				errmsg("function \"ruststream.wake\" can only be called by an AFTER trigger"),
				errhint("Use CREATE TRIGGER .. AFTER INSERT .. FOR EACH STATEMENT."));
	wake_with_ancestors(trigger->tg_relation);
	PG_RETURN_POINTER(NULL);
}

/*
 * The install script calls this at its end, so that the launcher starts a supervisor for this
 * database.
 */
Datum
rs_sql_announce(PG_FUNCTION_ARGS)
{
	rs_wake_supervisor_at_commit();
	PG_RETURN_VOID();
}
