/*-------------------------------------------------------------------------
 *
 * on_change.c
 *	  ruststream.on_change: run a function after each change of a table.
 *
 * It creates a change queue, a coalescing subscription to that queue, and the triggers that fill it
 * (record.c).  A task in that queue records the rows that exist already (backfill.c).
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/change/change.h"
#include "backend/compat.h"

#include "access/genam.h"
#include "access/relation.h"
#include "access/xact.h"
#include "catalog/catalog.h"
#include "catalog/pg_class.h"
#include "catalog/pg_type_d.h"
#include "storage/lmgr.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

PG_FUNCTION_INFO_V1(rs_sql_on_change);

/* The numbers of the arguments.  The settings follow them. */
enum
{
	SOURCE,
	HANDLER,
	KEY,
	COLUMNS,
	NAME,
	BACKFILL,
	FIRST_SETTING
};

/* --------------------------------------------------------------------- source */

static void
check_source(Relation relation)
{
	const char *label = rs_relation_label(RelationGetRelid(relation));
	char kind = relation->rd_rel->relkind;

	if (!rs_class_ownercheck(RelationGetRelid(relation), GetUserId()))
		aclcheck_error(ACLCHECK_NOT_OWNER, get_relkind_objtype(kind),
					   RelationGetRelationName(relation));
	if (kind != RELKIND_RELATION && kind != RELKIND_PARTITIONED_TABLE)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE), errmsg("%s is not a table", label),
				errhint("Call ruststream.on_change for the underlying tables instead."));
	if (relation->rd_rel->relpersistence == RELPERSISTENCE_TEMP)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE), errmsg("table %s is temporary", label),
				errhint("Use a permanent or unlogged table, which other sessions can see."));
	rs_refuse_inheritance(RelationGetRelid(relation));
}

/* Return the names of the columns of the primary key, in its order. */
static Datum
primary_key(Relation relation)
{
	Datum names[INDEX_MAX_KEYS];
	int count = 0;
	ListCell *cell;

	foreach (cell, RelationGetIndexList(relation))
	{
		Relation index = index_open(lfirst_oid(cell), AccessShareLock);

		for (int i = 0; index->rd_index->indisprimary && i < index->rd_index->indnkeyatts; i++)
			names[count++] = NameGetDatum(
				&TupleDescAttr(RelationGetDescr(relation), index->rd_index->indkey.values[i] - 1)
					 ->attname);
		index_close(index, AccessShareLock);
	}
	if (count == 0)
		ereport(
			ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
			errmsg("table %s has no primary key", rs_relation_label(RelationGetRelid(relation))),
			errhint("Set key to the columns that the function takes."));
	return rs_array(NAMEOID, names, count);
}

/* --------------------------------------------------------------- subscription */

/*
 * Refuse to change the source or the key, because the queue may still contain changes that were
 * recorded for the old source or key.
 */
static void
check_existing(const RsRow *existing, const RsRow *row)
{
	const char *name = TextDatumGetCString(rs_row_get(existing, RS_SUBSCRIPTION_NAME));
	Oid source = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE));

	if (rs_row_isnull(existing, RS_SUBSCRIPTION_SOURCE) ||
		DatumGetObjectId(rs_row_get(existing, RS_SUBSCRIPTION_SOURCE)) != source)
		ereport(ERROR, errcode(ERRCODE_DUPLICATE_OBJECT),
				errmsg("subscription \"%s\" already exists for queue %s", name,
					   rs_relation_label(
						   DatumGetObjectId(rs_row_get(existing, RS_SUBSCRIPTION_QUEUE)))),
				errhint("Choose another name: name => .."));
	if (!rs_subscription_is_copied(existing) &&
		!rs_is_same(existing, row, RS_SUBSCRIPTION_SOURCE_KEY_NUMBERS, -1))
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("subscription \"%s\" already exists with another key", name),
				errdetail("The queue may have changes with the old key."),
				errhint("Choose another name, or run ruststream.unsubscribe first."));
}

/*
 * Lock the subscription and return its row, or NULL if it is new.
 *
 * Unless the same columns are recorded already, also take the lock of CREATE TRIGGER on the source.
 * All earlier changes are then committed, and all later ones are recorded.
 */
static RsRow *
lock_subscription(const char *name, const RsRow *row)
{
	RsRow *existing = rs_own_subscription(name);

	if (existing != NULL && rs_is_same(existing, row, RS_SUBSCRIPTION_SOURCE_COLUMN_NUMBERS, -1))
		return existing;
	LockRelationOid(DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE)),
					ShareRowExclusiveLock);
	/* Another session may have created the subscription while this one waited. */
	return rs_own_subscription(name);
}

/* Add the task that records the existing rows. */
static void
start_backfill(const RsRow *row)
{
	RsRecorder recorder;

	(void) rs_recorder_bind(row, DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE)),
							&recorder);
	rs_record_change(&recorder, &(RsChange){.transaction = GetTopFullTransactionId(),
											.due = GetCurrentTimestamp()});
}

/*
 * ruststream.on_change(source, handler, key, columns, name, backfill, ..): run the handler after
 * each change of the source, with the key of the changed row.  Returns the subscription's name.
 */
Datum
rs_sql_on_change(PG_FUNCTION_ARGS)
{
	bool backfill = !PG_ARGISNULL(BACKFILL) && PG_GETARG_BOOL(BACKFILL);
	Relation relation;
	RsRow *existing;
	RsRow row;
	char *name;
	Oid source;

	if (PG_ARGISNULL(SOURCE) || PG_ARGISNULL(HANDLER))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null",
					   PG_ARGISNULL(SOURCE) ? "source" : "handler"));
	source = PG_GETARG_OID(SOURCE);
	name = PG_ARGISNULL(NAME) ? rs_handler_name(text_to_cstring(PG_GETARG_TEXT_PP(HANDLER)))
							  : text_to_cstring(PG_GETARG_TEXT_PP(NAME));

	relation = try_relation_open(source, AccessShareLock);
	if (relation == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("table with OID %u does not exist", source));
	check_source(relation);

	rs_row_set(&row, RS_SUBSCRIPTION_NAME, CStringGetTextDatum(name));
	rs_row_set(&row, RS_SUBSCRIPTION_HANDLER, PG_GETARG_DATUM(HANDLER));
	rs_row_set(&row, RS_SUBSCRIPTION_SOURCE, ObjectIdGetDatum(source));
	rs_row_set(&row, RS_SUBSCRIPTION_SOURCE_KEY,
			   PG_ARGISNULL(KEY) ? primary_key(relation) : PG_GETARG_DATUM(KEY));
	rs_row_set(&row, RS_SUBSCRIPTION_SOURCE_BACKFILL, BoolGetDatum(backfill));
	rs_row_set_null(&row, RS_SUBSCRIPTION_SOURCE_COLUMNS);
	if (!PG_ARGISNULL(COLUMNS))
		rs_row_set(&row, RS_SUBSCRIPTION_SOURCE_COLUMNS, PG_GETARG_DATUM(COLUMNS));
	rs_source_find_columns(&row);

	existing = lock_subscription(name, &row);
	if (existing != NULL)
		check_existing(existing, &row);
	rs_row_set(&row, RS_SUBSCRIPTION_QUEUE,
			   existing != NULL ? rs_row_get(existing, RS_SUBSCRIPTION_QUEUE)
								: ObjectIdGetDatum(rs_create_change_queue(source, name)));
	rs_subscribe(fcinfo, FIRST_SETTING, existing, &row);
	rs_source_attach(&row);
	if (existing == NULL && backfill)
		start_backfill(&row);

	if (PG_ARGISNULL(COLUMNS) && relation->trigdesc != NULL &&
		relation->trigdesc->trig_update_before_row)
		ereport(
			NOTICE,
			errmsg("updates of every column of table %s are recorded", rs_relation_label(source)),
			errdetail("If a trigger changes a column such as updated_at in each update, two "
					  "handlers that write to this table can wake each other forever."),
			errhint("Name the columns that the function reads: columns => .."));
	relation_close(relation, NoLock);
	PG_RETURN_TEXT_P(cstring_to_text(name));
}
