/*-------------------------------------------------------------------------
 *
 * user_code.c
 *	  Find out whether a write may defer a trigger.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/relation.h"
#include "catalog/namespace.h"
#include "commands/trigger.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

#include "backend/catalog/catalog.h"

static bool
trigger_may_defer(const Trigger *trigger)
{
	Oid schema;

	if (trigger->tgdeferrable)
		return true;
	if (trigger->tgisinternal)
		return false;
	/* Our own triggers write no table of a user. */
	schema = get_func_namespace(trigger->tgfoid);
	return schema != rs_objects()->schema && schema != get_namespace_oid("ruststream", false);
}

bool
rs_write_may_defer(Oid relid)
{
	Relation relation = relation_open(relid, NoLock);
	/* Each partition can have its own triggers, and to open all of them would be expensive. */
	bool result = relation->rd_rel->relkind == RELKIND_PARTITIONED_TABLE;
	int count = relation->trigdesc != NULL ? relation->trigdesc->numtriggers : 0;

	/* A catalog lookup can rebuild the relation's descriptor, so read it again each time. */
	for (int i = 0; i < count && !result; i++)
		result = trigger_may_defer(&relation->trigdesc->triggers[i]);
	relation_close(relation, NoLock);
	return result;
}
