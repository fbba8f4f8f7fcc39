/*-------------------------------------------------------------------------
 *
 * redrive.c
 *	  redrive: move dead letters back to their queues.
 *
 * Our catalogs say which subscriptions use a dead-letter group or table.  The headers
 * of a dead letter say from which of them it came (origin.c).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/sweep.h"
#include "backend/api/observe/call_nodes.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"
#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"

#include "access/relation.h"
#include "access/xact.h"
#include "catalog/namespace.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/varlena.h"

PG_FUNCTION_INFO_V1(rs_sql_redrive);

/* -------------------------------------------------------------- destinations */

/* A queue that dead letters may go back to. */
typedef struct Target
{
	RsQueue queue;
	char *label;
	char *group; /* the group for rows whose headers name none; NULL: unknown */
	bool groups_differ;
	rs_destination dead; /* the dead-letter table, with the columns that both tables have */
	RsPlans *plans;
} Target;

typedef struct Redrive
{
	char *source;
	char *id;         /* of the only dead letter that moves; NULL: all of them do */
	char *dead_group; /* NULL: the dead letters are in dead_table */
	Oid dead_table;
	TimestampTz now; /* all rows come due at one time, so that their ids order them */
	List *targets;
	Target *fallback; /* the target of rows whose headers name none; NULL: unknown */
	Target *target;   /* the target of the current sweep */
} Redrive;

/* Return the table with this name in the caller's search path, or InvalidOid. */
static Oid
table_named(const char *source)
{
	List *names;

	/* An empty text is a valid list of no names. */
	if (!SplitIdentifierString(pstrdup(source), '.', &names) || names == NIL ||
		list_length(names) > 2)
		return InvalidOid;
	names = list_length(names) == 1
				? list_make1(makeString(linitial(names)))
				: list_make2(makeString(linitial(names)), makeString(lsecond(names)));
	return RangeVarGetRelid(makeRangeVarFromNameList(names), NoLock, true);
}

static bool
may_redrive(const RsRow *row)
{
	return has_privs_of_role(GetUserId(), rs_subscription_owner(row)) ||
		   rs_owns_table(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)));
}

/* Return the subscriptions that use the source as dead_letter, and that the caller may redrive. */
static List *
subscriptions_of(Redrive *redrive)
{
	Oid catalog = rs_objects()->subscription;
	Oid table = table_named(redrive->source);
	List *by_group = rs_catalog_find(catalog, RS_SUBSCRIPTION_DEAD_LETTER_GROUP, F_TEXTEQ,
									 CStringGetTextDatum(redrive->source));
	List *by_table = OidIsValid(table) ? rs_catalog_find(catalog, RS_SUBSCRIPTION_DEAD_LETTER_TABLE,
														 F_OIDEQ, ObjectIdGetDatum(table))
									   : NIL;
	List *all = by_group != NIL ? by_group : by_table;
	List *result = NIL;
	ListCell *cell;

	if (by_group != NIL && by_table != NIL)
		ereport(
			ERROR, errcode(ERRCODE_AMBIGUOUS_PARAMETER),
			errmsg("\"%s\" is both a dead-letter group and a dead-letter table", redrive->source),
			errhint("Write the table's name with its schema, or rename one of them."));
	if (by_table != NIL)
		redrive->dead_table = table;
	else if (by_group != NIL)
		redrive->dead_group = redrive->source;

	foreach (cell, all)
	{
		if (may_redrive(lfirst(cell)))
			result = lappend(result, lfirst(cell));
	}
	if (all != NIL && result == NIL)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied to redrive \"%s\"", redrive->source),
				errhint("Use a role that is a member of the owner of the queue or subscription."));
	return result;
}

/* Add a subscription's queue to the targets, and return that target. */
static Target *
add_target(Redrive *redrive, const RsRow *row)
{
	Oid relid = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	char *group = rs_subscription_group(row);
	Target *target;
	ListCell *cell;

	foreach (cell, redrive->targets)
	{
		target = lfirst(cell);
		if (target->queue.relid != relid)
			continue;
		target->groups_differ |= strcmp(target->group, group) != 0;
		return target;
	}
	target = palloc0(sizeof(Target));
	rs_queue_load(relid, &target->queue);
	target->label = rs_relation_label(relid);
	target->group = group;
	redrive->targets = lappend(redrive->targets, target);
	return target;
}

/*
 * Find the targets.  The argument "subscription" receives the rows whose headers do not name their
 * origin.  That subscription's dead_letter setting may have changed since the rows were moved.
 */
static void
find_targets(Redrive *redrive, const char *subscription)
{
	List *rows = subscriptions_of(redrive);
	RsRow *named = NULL;
	ListCell *cell;

	if (subscription != NULL)
	{
		named = rs_subscription_row(subscription);
		if (named == NULL)
			ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
					errmsg("subscription \"%s\" does not exist", subscription),
					errhint("Look up the name in the view ruststream.status."));
		if (!may_redrive(named))
			ereport(
				ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for subscription \"%s\"", subscription),
				errhint("Use a role that is a member of the owner of the queue or subscription."));
		rs_require_queue(named);
		redrive->fallback = add_target(redrive, named);
		if (redrive->dead_group == NULL && !OidIsValid(redrive->dead_table))
		{
			if (redrive->fallback->queue.table.column[RS_ROLE_GROUP] != NULL)
				redrive->dead_group = redrive->source;
			else
				redrive->dead_table = table_named(redrive->source);
		}
	}
	if (redrive->dead_group == NULL && !OidIsValid(redrive->dead_table))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("\"%s\" is not the dead_letter of any subscription", redrive->source),
				errhint("Name the dead_letter of a subscription, or choose the subscription that "
						"gets the rows: subscription => .."));

	/*
	 * Rows of a dead-letter group stay in their table, so only subscriptions to that table matter.
	 */
	foreach (cell, rows)
	{
		if (named == NULL || redrive->dead_group == NULL ||
			DatumGetObjectId(rs_row_get(lfirst(cell), RS_SUBSCRIPTION_QUEUE)) ==
				redrive->fallback->queue.relid)
			(void) add_target(redrive, lfirst(cell));
	}
	foreach (cell, redrive->targets)
	{
		Target *target = lfirst(cell);

		if (named != NULL && target == redrive->fallback)
			target->group = rs_subscription_group(named);
		else if (target->groups_differ)
			target->group = NULL;
		if (target->group != NULL && strcmp(target->group, "*") == 0)
			target->group = NULL;
	}
	if (redrive->fallback == NULL && list_length(redrive->targets) == 1)
		redrive->fallback = linitial(redrive->targets);
}

static void
refuse_row(const Redrive *redrive, const char *origin)
{
	char *place = redrive->dead_group != NULL ? psprintf("group \"%s\"", redrive->dead_group)
											  : rs_relation_label(redrive->dead_table);

	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			origin == NULL ? errmsg("the headers of a row of %s do not name its origin", place)
						   : errmsg("a row of %s came from %s, which does not use this dead_letter",
									place, origin),
			errhint("Choose the subscription that gets such rows: subscription => .."));
}

/* ----------------------------------------------------------------- from a group */

/* Raise 23505 if two found rows have one id, because the statement would give both one group. */
static void
refuse_duplicates(const RsQueue *queue, const RsFound *found, int count)
{
	Form_pg_attribute id = TupleDescAttr(queue->tupdesc, queue->attnum[RS_ROLE_ID] - 1);

	for (int i = 0; i < count && queue->id_may_repeat; i++)
	{
		for (int j = 0; j < i; j++)
		{
			if (datum_image_eq(found[i].id, found[j].id, id->attbyval, id->attlen))
				rs_check_ids_differ(queue, 2, 1);
		}
	}
}

static int64
redrive_to_groups(void *arg, RsFound *found, int count)
{
	Redrive *redrive = arg;
	Target *target = redrive->target;
	Datum *groups = palloc(sizeof(Datum) * count);
	RsValues values;
	int64 done;

	refuse_duplicates(&target->queue, found, count);
	for (int i = 0; i < count; i++)
	{
		char *group = found[i].origin;

		if (group == NULL || strcmp(group, redrive->dead_group) == 0)
			group = target->group;
		if (group == NULL || strcmp(group, redrive->dead_group) == 0)
			refuse_row(redrive, NULL);
		groups[i] = CStringGetTextDatum(group);
	}

	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_IDS, rs_found_ids(target->queue.type[RS_ROLE_ID], found, count));
	rs_value_set(&values, RS_PARAM_GROUPS, rs_array(TEXTOID, groups, count));
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(redrive->now));
	rs_value_set(&values, RS_PARAM_ORIGIN_HEADERS, rs_origin_headers());
	done = rs_execute(target->plans, RS_OP_REDRIVE_GROUP, &values);
	rs_check_swept(done, count, "moved", target->queue.relid);
	return done;
}

/* ----------------------------------------------------------------- from a table */

/* Return the target of a row by the origin in its headers. */
static Target *
target_of(const Redrive *redrive, const char *origin)
{
	ListCell *cell;

	if (origin != NULL)
	{
		foreach (cell, redrive->targets)
		{
			if (strcmp(((Target *) lfirst(cell))->label, origin) == 0)
				return lfirst(cell);
		}
	}
	if (redrive->fallback == NULL)
		refuse_row(redrive, origin);
	return redrive->fallback;
}

static int64
redrive_to_table(void *arg, RsFound *found, int count)
{
	Redrive *redrive = arg;
	Target *target = redrive->target;
	Datum *tids = palloc(sizeof(Datum) * count);
	Datum *tables = palloc(sizeof(Datum) * count);
	RsValues values;
	int64 done;
	int taken = 0;

	for (int i = 0; i < count; i++)
	{
		if (target_of(redrive, found[i].origin) != target)
			continue;
		tids[taken] = found[i].tid;
		tables[taken++] = found[i].table;
	}
	if (taken == 0)
		return 0;

	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_TIDS, rs_array(TIDOID, tids, taken));
	rs_value_set(&values, RS_PARAM_TABLES, rs_array(OIDOID, tables, taken));
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(redrive->now));
	rs_value_set(&values, RS_PARAM_ORIGIN_HEADERS, rs_origin_headers());
	done = rs_execute(target->plans, RS_OP_REDRIVE_TABLE, &values);
	rs_check_swept(done, taken, "moved", redrive->dead_table);
	return done;
}

/* Return true if the move copies this column of the queue. */
static bool
is_carried(const RsQueue *queue, Form_pg_attribute attribute)
{
	/* These columns get new values, as if the row had just been published. */
	static const rs_role anew[] = {RS_ROLE_RETRY_AFTER, RS_ROLE_ATTEMPT, RS_ROLE_PROCESSED_AT,
								   RS_ROLE_LOCKED_UNTIL, RS_ROLE_PUBLISHED_AT};

	if (attribute->attisdropped || attribute->attgenerated != '\0')
		return false;
	for (size_t i = 0; i < lengthof(anew); i++)
	{
		if (queue->attnum[anew[i]] == attribute->attnum)
			return false;
	}
	return true;
}

/* Describe the dead-letter table for a target's statements. */
static void
bind_dead_table(Target *target, Relation dead)
{
	TupleDesc columns = target->queue.tupdesc;
	const char **carried = palloc(sizeof(char *) * columns->natts);
	int count = 0;

	for (int i = 0; i < columns->natts; i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(columns, i);
		const char *name = NameStr(attribute->attname);

		if (!is_carried(&target->queue, attribute))
			continue;
		if (get_attnum(RelationGetRelid(dead), name) != InvalidAttrNumber)
			carried[count++] = name;
		else if (attribute->attnum == target->queue.attnum[RS_ROLE_ID])
			ereport(ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
					errmsg("table %s has no column \"%s\", which is the id of queue %s",
						   rs_relation_label(RelationGetRelid(dead)), name, target->label));
		else if (attribute->attnum == target->queue.attnum[RS_ROLE_HEADERS])
			target->queue.table.column[RS_ROLE_HEADERS] = NULL;
	}
	target->dead = (rs_destination){
		.schema = get_namespace_name(RelationGetNamespace(dead)),
		.name = pstrdup(RelationGetRelationName(dead)),
		.columns = carried,
		.column_count = count,
	};
}

/*
 * Describe the dead-letter table to the statement that finds its rows.
 *
 * The table may itself be a queue.  Then its running and processed rows must stay.
 * The id and the headers are in the same columns as in the target.
 */
static RsQueue *
dead_table_as_queue(const Target *target, Relation dead)
{
	Oid relid = RelationGetRelid(dead);
	RsQueue *queue = palloc0(sizeof(RsQueue));

	if (rs_queue_row(relid) != NULL)
		rs_queue_load(relid, queue);
	queue->relid = relid;
	/*
	 * Parse ids with the id type of the target queue.  The id type of the dead-letter table could
	 * run code of that table's owner.
	 */
	queue->type[RS_ROLE_ID] = target->queue.type[RS_ROLE_ID];
	queue->table.schema = target->dead.schema;
	queue->table.name = target->dead.name;
	queue->table.column[RS_ROLE_GROUP] = NULL;
	queue->table.column[RS_ROLE_ID] = target->queue.table.column[RS_ROLE_ID];
	queue->table.column[RS_ROLE_HEADERS] = target->queue.table.column[RS_ROLE_HEADERS];
	queue->table.headers_are_json = target->queue.table.headers_are_json;
	return queue;
}

/* ------------------------------------------------------------------- redrive */

/* Let the sweep search this table, which is the queue or the dead-letter table. */
static void
set_finder(RsSweep *work, const Redrive *redrive, const RsQueue *table)
{
	RsValues *values = &work->values;

	work->find = redrive->id != NULL ? RS_OP_FIND_DEAD_ROW : RS_OP_FIND_DEAD;
	rs_values_init(values);
	if (redrive->id != NULL)
		rs_value_set(values, RS_PARAM_ID, rs_task_id(table, redrive->id));
	rs_value_set(values, RS_PARAM_NOW, TimestampTzGetDatum(GetCurrentTimestamp()));
	if (redrive->dead_group != NULL)
		rs_value_set(values, RS_PARAM_DEAD_GROUP, CStringGetTextDatum(redrive->dead_group));
}

/* Move the rows of one target.  Return their number. */
static int64
redrive_to(Redrive *redrive, Target *target)
{
	RsSweep work = {.table = target->queue.relid, .other = redrive->dead_table, .arg = redrive};
	int64 done;

	redrive->target = target;
	if (redrive->dead_group != NULL)
	{
		work.work = redrive_to_groups;
		work.id_type = target->queue.type[RS_ROLE_ID];
		target->plans = rs_plans_create(&target->queue, CurrentMemoryContext);
		work.finder = target->plans;
		set_finder(&work, redrive, &target->queue);
		done = rs_sweep(&work);
	}
	else
	{
		Relation dead = relation_open(redrive->dead_table, RowExclusiveLock);
		RsQueue *table;

		work.work = redrive_to_table;
		bind_dead_table(target, dead);
		target->plans = rs_plans_create(&target->queue, CurrentMemoryContext);
		rs_plans_set_destination(target->plans, redrive->dead_table, &target->dead);
		table = dead_table_as_queue(target, dead);
		work.finder = rs_plans_create(table, CurrentMemoryContext);
		set_finder(&work, redrive, table);
		done = rs_sweep(&work);
		rs_plans_free(work.finder);
		relation_close(dead, NoLock);
	}
	rs_plans_free(target->plans);
	return done;
}

/* ---------------------------------------------------------- distributed queues */

/* Move the rows of a distributed target's shards on this node.  Return their number. */
static int64
redrive_shards(const Redrive *redrive, Target *target)
{
	RsSubscription tables = {.queue = target->queue, .dead_letter_table = redrive->dead_table};
	Redrive of_shard = *redrive;
	int64 done = 0;
	ListCell *cell;

	foreach (cell, rs_lock_shards(&tables))
	{
		const RsLeaf *leaf = lfirst(cell);
		Relation shard = relation_open(leaf->relid, RowExclusiveLock);

		target->queue = *rs_leaf_queue(&tables.queue, shard);
		of_shard.dead_table = leaf->dead_letter_table;
		done += redrive_to(&of_shard, target);
		relation_close(shard, NoLock);
	}
	target->queue = tables.queue;
	return done;
}

/* Let the other nodes move the rows of the distributed targets.  Return their number. */
static int64
redrive_on_nodes(const Redrive *redrive, const char *subscription)
{
	const char *source =
		redrive->dead_group != NULL ? redrive->dead_group : rs_relation_label(redrive->dead_table);
	List *queues = NIL;
	ListCell *cell;

	foreach (cell, redrive->targets)
	{
		const Target *target = lfirst(cell);

		if (target->queue.is_distributed)
			queues = lappend_oid(queues, target->queue.relid);
	}
	if (queues == NIL || rs_is_asked())
		return 0;
	if (IsTransactionBlock())
		ereport(ERROR, errcode(ERRCODE_ACTIVE_SQL_TRANSACTION),
				errmsg("distributed queue %s cannot be redriven inside a transaction block",
					   rs_relation_label(linitial_oid(queues))),
				errdetail("Each node commits separately, so a rollback would not undo the call."),
				errhint("Call ruststream.redrive outside a transaction block."));
	return rs_call_on_nodes(
		queues,
		psprintf("ruststream.redrive(%s, %s, %s)", quote_literal_cstr(source),
				 subscription != NULL ? quote_literal_cstr(subscription) : "NULL",
				 redrive->id != NULL ? quote_literal_cstr(redrive->id) : "NULL"),
		false);
}

/*
 * ruststream.redrive(source text, subscription text, id text) returns bigint: move dead
 * letters, or only the one with this id, back to their queues, as if they had just been
 * published.  Returns their number.
 *
 * Each row goes to the origin that its headers name, otherwise to subscription,
 * otherwise to the only queue and group that use source as dead_letter.  Locked and
 * running rows remain.  The install script lists the errors.
 */
Datum
rs_sql_redrive(PG_FUNCTION_ARGS)
{
	char *subscription = PG_ARGISNULL(1) ? NULL : text_to_cstring(PG_GETARG_TEXT_PP(1));
	Redrive redrive = {.now = GetCurrentTimestamp()};
	int64 done;
	ListCell *cell;

	if (PG_ARGISNULL(0))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED), errmsg("source must not be null"));

	redrive.source = text_to_cstring(PG_GETARG_TEXT_PP(0));
	if (!PG_ARGISNULL(2))
		redrive.id = text_to_cstring(PG_GETARG_TEXT_PP(2));
	find_targets(&redrive, subscription);
	done = redrive_on_nodes(&redrive, subscription);

	SPI_connect();
	foreach (cell, redrive.targets)
	{
		Target *target = lfirst(cell);
		int64 moved = 0;

		if (target->queue.is_distributed)
			moved = redrive_shards(&redrive, target);
		else if (!rs_is_asked()) /* the other node does not mean this node's ordinary queues */
			moved = redrive_to(&redrive, target);
		if (moved > 0)
			rs_wake_at_commit(target->queue.relid);
		done += moved;
	}
	SPI_finish();
	PG_RETURN_INT64(done);
}
