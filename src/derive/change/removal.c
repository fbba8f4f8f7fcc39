/*-------------------------------------------------------------------------
 *
 * removal.c
 *	  Record the rows that leave a source without a row trigger: by TRUNCATE, and by DROP or
 *	  DETACH of a partition.
 *
 * A trigger reports TRUNCATE.  A hook reports DROP and DETACH, and the TRUNCATE of a partition that
 * lacks the trigger.  The hook exists only if the library is preloaded.  Without it, the partition
 * stays in source.partitions, so follow() finds that keys were lost.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/change.h"
#include "backend/compat.h"

#include "access/table.h"
#include "access/tableam.h"
#include "catalog/catalog.h"
#include "catalog/dependency.h"
#include "catalog/index.h"
#include "catalog/objectaccess.h"
#include "catalog/partition.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_trigger.h"
#include "catalog/pg_type.h"
#include "commands/trigger.h"
#include "storage/lock.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

static object_access_hook_type previous_hook;

/*
 * Make the next run fill the partial aggregates.  They cannot subtract the rows of a whole table,
 * because a later trigger may still change these, and a pending DETACH may have hidden them
 * already.
 */
static void
record_gap(const RsOrigin *origin, Oid table)
{
	PushActiveSnapshot(GetTransactionSnapshot());
	(void) rs_catalog_execute(
		"INSERT INTO ruststream_internal.change (subscription_id, kind, source_id, part) "
		"VALUES ($1, 'table', $2, $3) RETURNING ruststream_internal.wake_runs($1)",
		3, (Oid[]){INT4OID, INT4OID, OIDOID},
		(Datum[]){Int32GetDatum(origin->subscription), Int32GetDatum(origin->source),
				  ObjectIdGetDatum(table)},
		NULL);
	PopActiveSnapshot();
}

/*
 * Record all rows of a table, which the caller has locked against writers.  Use the latest snapshot
 * and ignore row-level security, because the rows that the caller cannot see vanish as well.
 */
static void
record_table(const RsRecorder *recorder, Relation table)
{
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream row", ALLOCSET_DEFAULT_SIZES);
	TupleTableSlot *slot = table_slot_create(table, NULL);
	Snapshot snapshot = RegisterSnapshot(GetLatestSnapshot());
	TableScanDesc scan = rs_table_beginscan(table, snapshot, 0, NULL);

	if (recorder->origin.is_signed)
		record_gap(&recorder->origin, RelationGetRelid(table));
	while (table_scan_getnextslot(scan, ForwardScanDirection, slot))
	{
		MemoryContext save = MemoryContextSwitchTo(context);

		CHECK_FOR_INTERRUPTS();
		rs_record_row(recorder, slot, RS_ROW_REMOVED);
		MemoryContextSwitchTo(save);
		MemoryContextReset(context);
		/* One request for a refresh covers all rows. */
		if (recorder->origin.is_lapsed)
			break;
	}
	table_endscan(scan);
	UnregisterSnapshot(snapshot);
	ExecDropSingleTupleTableSlot(slot);
	MemoryContextDelete(context);
}

/* ----------------------------------------------------------------- TRUNCATE */

/* Return true if a TRUNCATE of the table always fires the subscription's trigger on it. */
static bool
has_truncate_trigger(Relation table, const char *subscription)
{
	for (int i = 0; table->trigdesc != NULL && i < table->trigdesc->numtriggers; i++)
	{
		const Trigger *trigger = &table->trigdesc->triggers[i];

		if (TRIGGER_FOR_TRUNCATE(trigger->tgtype) && trigger->tgenabled == TRIGGER_FIRES_ALWAYS &&
			trigger->tgnargs == 1 && strcmp(trigger->tgargs[0], subscription) == 0 &&
			strcmp(get_func_name(trigger->tgfoid), "record_change") == 0)
			return true;
	}
	return false;
}

void
rs_record_truncate(const char *subscription, Relation table)
{
	Oid relid = RelationGetRelid(table);
	List *tables;
	ListCell *cell;

	if (table->rd_rel->relkind == RELKIND_PARTITIONED_TABLE)
		tables = find_all_inheritors(relid, AccessExclusiveLock, NULL);
	else
		tables = list_make1_oid(relid);
	/* A detached partition may keep this trigger, so only a missing subscription is reported. */
	if (rs_recorder_find(subscription, table,
						 rs_subscription_row_for_writer(subscription) == NULL) == NULL)
		return;
	foreach (cell, tables)
	{
		Relation leaf = table_open(lfirst_oid(cell), NoLock);
		const RsRecorder *recorder = NULL;

		/* A partition that has its own trigger records its rows when that fires. */
		if (leaf->rd_rel->relkind == RELKIND_RELATION &&
			(leaf == table || !has_truncate_trigger(leaf, subscription)))
			recorder = rs_recorder_find(subscription, leaf, false);
		if (recorder != NULL)
			record_table(recorder, leaf);
		table_close(leaf, NoLock);
	}
}

/* --------------------------------------------------------------- partitions */

/*
 * Return true if the running command drops this table.  DROP locks all objects before it removes
 * the first, and no other command takes this lock on the row type of a table.
 */
static bool
is_being_dropped(Oid relid)
{
	LOCKTAG tag;

	SET_LOCKTAG_OBJECT(tag, MyDatabaseId, TypeRelationId, get_rel_type_id(relid), 0);
	return rs_lock_held_by_me(&tag, AccessExclusiveLock);
}

/*
 * Return the rows of ruststream_internal.source for a table and its ancestors.  Skip dropped
 * sources.
 */
static List *
sources_above(Oid relid)
{
	List *tables;
	List *sources = NIL;
	ListCell *cell;

	if (!rs_has_derive() || is_being_dropped(get_relname_relid("derived", rs_objects()->schema)))
		return NIL;
	tables = rs_table_and_ancestors(relid);
	foreach (cell, tables)
	{
		if (!is_being_dropped(lfirst_oid(cell)))
			sources = list_concat(sources, rs_source_rows_of_table(lfirst_oid(cell)));
	}
	return sources;
}

static RsRow *
subscription_of(const RsRow *source)
{
	return rs_subscription_row_for_writer_by_id(
		DatumGetInt32(rs_row_get(source, RS_SOURCE_SUBSCRIPTION_ID)));
}

/* Record the rows of a leaf partition for a source.  Return false if that is not possible. */
static bool
record_partition(const RsRow *source, Relation leaf)
{
	const RsRow *subscription = subscription_of(source);
	const RsRecorder *recorder;

	if (subscription == NULL || leaf->rd_rel->relkind != RELKIND_RELATION)
		return false;
	recorder = rs_recorder_make(subscription, source, leaf);
	if (recorder != NULL)
		record_table(recorder, leaf);
	return recorder != NULL;
}

/* Record the rows of a partition that leaves these sources, and remove it from their lists. */
static void
release_partition(const List *sources, Oid relid)
{
	Relation leaf = table_open(relid, AccessExclusiveLock);
	ListCell *cell;

	foreach (cell, sources)
	{
		Oid types[] = {INT4OID, OIDOID};
		Datum values[] = {rs_row_get(lfirst(cell), RS_SOURCE_ID), ObjectIdGetDatum(relid)};

		/*
		 * Do not wait for an open migration of a view.  A partition left listed causes a refresh.
		 */
		const char *wait =
			DatumGetBool(rs_row_get(lfirst(cell), RS_SOURCE_IS_TRACED)) ? "SKIP LOCKED" : "";

		if (!record_partition(lfirst(cell), leaf))
			continue;
		/* The last transaction of DETACH CONCURRENTLY has no snapshot. */
		PushActiveSnapshot(GetTransactionSnapshot());
		(void) rs_catalog_execute(
			psprintf(
				"UPDATE ruststream_internal.source SET partitions = array_remove(partitions, $2) "
				"WHERE id = (SELECT id FROM ruststream_internal.source "
				"WHERE id = $1 AND $2 = ANY (partitions) FOR NO KEY UPDATE %s)",
				wait),
			lengthof(values), types, values, NULL);
		PopActiveSnapshot();
	}
	table_close(leaf, NoLock);
}

static bool
is_leaf_partition(Oid relid)
{
	return get_rel_relkind(relid) == RELKIND_RELATION && get_rel_relispartition(relid);
}

/*
 * Record the rows of a partition for the sources whose TRUNCATE trigger it lacks.  PostgreSQL has
 * neither checked the privilege nor locked the table yet.  Without the privilege, the command fails
 * or has named an ancestor, whose trigger records the rows.
 */
static void
before_truncate(Oid relid)
{
	List *sources;
	Relation leaf;
	ListCell *cell;

	if (!is_leaf_partition(relid) ||
		pg_class_aclcheck(relid, GetUserId(), ACL_TRUNCATE) != ACLCHECK_OK)
		return;
	leaf = try_table_open(relid, AccessExclusiveLock);
	if (leaf == NULL)
		return;
	sources = sources_above(relid);
	foreach (cell, sources)
	{
		const RsRow *subscription = subscription_of(lfirst(cell));

		if (subscription != NULL &&
			!has_truncate_trigger(
				leaf, TextDatumGetCString(rs_row_get(subscription, RS_SUBSCRIPTION_NAME))))
			(void) record_partition(lfirst(cell), leaf);
	}
	table_close(leaf, NoLock);
}

/*
 * Return the table whose rows become unreadable when this relation is dropped, or InvalidOid.
 * PostgreSQL drops the index of a TOAST table first, then the TOAST table, and the table last.
 */
static Oid
table_lost_with(Oid relid)
{
	char kind = get_rel_relkind(relid);
	Oid owner = InvalidOid;
	int32 column;

	if (kind == RELKIND_INDEX && IsToastNamespace(get_rel_namespace(relid)) &&
		get_index_isvalid(relid))
	{
		/* Despite its name, this function finds the owner of any relation. */
		(void) sequenceIsOwned(IndexGetRelation(relid, false), DEPENDENCY_INTERNAL, &owner,
							   &column);
	}
	else if (is_leaf_partition(relid))
	{
		Relation table = table_open(relid, NoLock);

		if (!OidIsValid(table->rd_rel->reltoastrelid))
			owner = relid;
		table_close(table, NoLock);
	}
	return owner;
}

/* Record the rows of a dropped partition, at the last moment at which they can be read. */
static void
before_drop(Oid relid)
{
	Oid table = table_lost_with(relid);

	if (is_leaf_partition(table))
		release_partition(sources_above(get_partition_parent(table, true)), table);
}

/*
 * Record the rows of a partition that is being detached.  PostgreSQL has deleted its row in
 * pg_inherits, but still marks it as a partition.  During ATTACH, it does not do so yet.  CREATE
 * TABLE .. PARTITION OF comes here too, but its table is empty.
 *
 * DETACH CONCURRENTLY, which takes a weaker lock, has hidden the rows since an earlier commit.  Key
 * queries may have missed them meanwhile.  So a derived table keeps the partition in its list, and
 * follow() asks for all keys.
 */
static void
after_inheritance_change(Oid child, Oid parent)
{
	List *sources;
	List *tables;
	ListCell *cell;
	LOCKTAG tag;

	if (!get_rel_relispartition(child))
		return;
	sources = sources_above(parent);
	if (sources == NIL)
		return;
	tables = find_all_inheritors(child, AccessExclusiveLock, NULL);
	SET_LOCKTAG_RELATION(tag, MyDatabaseId, parent);
	foreach (cell, sources)
	{
		if (!rs_lock_held_by_me(&tag, AccessExclusiveLock) &&
			rs_derived_row(DatumGetInt32(rs_row_get(lfirst(cell), RS_SOURCE_SUBSCRIPTION_ID))))
			sources = foreach_delete_current(sources, cell);
	}
	foreach (cell, tables)
		release_partition(sources, lfirst_oid(cell));
}

static void
object_access(ObjectAccessType access, Oid class, Oid object, int column, void *arg)
{
	if (previous_hook != NULL)
		previous_hook(access, class, object, column, arg);

	if (access == OAT_TRUNCATE)
		before_truncate(object);
	else if (access == OAT_DROP && class == RelationRelationId && column == 0)
		before_drop(object);
	else if (access == OAT_POST_ALTER && class == InheritsRelationId)
		after_inheritance_change(object, ((ObjectAccessPostAlter *) arg)->auxiliary_id);
}

void
rs_removal_init(void)
{
	previous_hook = object_access_hook;
	object_access_hook = object_access;
}
