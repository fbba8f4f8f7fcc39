/*-------------------------------------------------------------------------
 *
 * table_triggers.c
 *	  What the triggers of a queue's table mean for its deliveries.
 *
 * These functions read the present catalog, whatever the transaction's snapshot is, and they lock
 * no partition.  The trigger ruststream_reopened changes no row, so it must not turn off a
 * shortcut.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/table_triggers.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_trigger.h"
#include "commands/trigger.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

typedef bool (*TriggerTest)(const FormData_pg_trigger *trigger);

/* Return a copy of the table's first trigger that passes the test, or NULL. */
static Form_pg_trigger
find_trigger(Oid relid, TriggerTest test)
{
	Relation catalog = table_open(TriggerRelationId, AccessShareLock);
	Form_pg_trigger found = NULL;
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;

	ScanKeyInit(&key, Anum_pg_trigger_tgrelid, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(relid));
	scan = systable_beginscan(catalog, TriggerRelidNameIndexId, true, NULL, 1, &key);
	while (found == NULL && HeapTupleIsValid(tuple = systable_getnext(scan)))
	{
		if (test((Form_pg_trigger) GETSTRUCT(tuple)))
			found = (Form_pg_trigger) GETSTRUCT(heap_copytuple(tuple));
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
	return found;
}

/* Do the same for a table and, if it is partitioned, for its partitions. */
static Form_pg_trigger
find_trigger_in_tree(Oid relid, TriggerTest test)
{
	ListCell *cell;

	if (get_rel_relkind(relid) != RELKIND_PARTITIONED_TABLE)
		return find_trigger(relid, test);
	foreach (cell, find_all_inheritors(relid, NoLock, NULL))
	{
		Form_pg_trigger found = find_trigger(lfirst_oid(cell), test);

		if (found != NULL)
			return found;
	}
	return NULL;
}

/* Return true if a trigger's function is ours.  Such a trigger changes no row of a user. */
static bool
is_ours(Oid function)
{
	return get_func_namespace(function) == rs_objects()->schema;
}

static bool
may_undo_settlement(const FormData_pg_trigger *trigger)
{
	return (TRIGGER_FOR_UPDATE(trigger->tgtype) || TRIGGER_FOR_DELETE(trigger->tgtype)) &&
		   RI_FKey_trigger_type(trigger->tgfoid) != RI_TRIGGER_FK && !is_ours(trigger->tgfoid);
}

bool
rs_may_undo(Relation relation)
{
	Oid relid = RelationGetRelid(relation);

	/* The ack of a schedule leaves its row in the table, and the next run may be due. */
	if (relid == rs_objects()->schedule)
		return false;
	return relation->rd_rules != NULL || find_trigger_in_tree(relid, may_undo_settlement) != NULL;
}

bool
rs_has_before_update_trigger(Relation relation)
{
	if (relation->trigdesc == NULL || !relation->trigdesc->trig_update_before_row)
		return false;
	/* A catalog lookup can rebuild the relation's descriptor, so read it again each time. */
	for (int i = 0; i < relation->trigdesc->numtriggers; i++)
	{
		const Trigger *trigger = &relation->trigdesc->triggers[i];

		if (TRIGGER_TYPE_MATCHES(trigger->tgtype, TRIGGER_TYPE_ROW, TRIGGER_TYPE_BEFORE,
								 TRIGGER_TYPE_UPDATE) &&
			(RelationGetRelid(relation) == rs_objects()->schedule || !is_ours(trigger->tgfoid)))
			return true;
	}
	return false;
}

static bool
cascades_delete(const FormData_pg_trigger *trigger)
{
	return trigger->tgfoid == F_RI_FKEY_CASCADE_DEL;
}

void
rs_check_cascade(const RsQueue *queue)
{
	Form_pg_trigger trigger;
	NullableDatum arguments[2] = {{ObjectIdGetDatum(queue->relid)}};

	if (queue->cascade || rs_table_keeps_ended(&queue->table))
		return;
	trigger = find_trigger_in_tree(queue->relid, cascades_delete);
	if (trigger == NULL)
		return;
	arguments[1].value = CStringGetTextDatum(rs_relation_label(trigger->tgconstrrelid));
	(void) rs_call_own("refuse_cascade", lengthof(arguments), arguments);
}
