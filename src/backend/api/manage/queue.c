/*-------------------------------------------------------------------------
 *
 * queue.c
 *	  create_queue, attach_queue, detach_queue.
 *
 * They change tables with the caller's privileges.  Only the row in ruststream.queue
 * is written as the owner of the extension.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"

#include "access/table.h"
#include "catalog/namespace.h"
#include "catalog/objectaddress.h"
#include "catalog/pg_class.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_type_d.h"
#include "commands/dbcommands.h"
#include "parser/parse_func.h"
#include "storage/lmgr.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/reltrigger.h"
#include "utils/syscache.h"
#include "utils/varlena.h"

PG_FUNCTION_INFO_V1(rs_sql_create_queue);
PG_FUNCTION_INFO_V1(rs_sql_attach_queue);
PG_FUNCTION_INFO_V1(rs_sql_detach_queue);

#define WAKE_TRIGGER "ruststream_wake"

static void
require_argument(FunctionCallInfo fcinfo, int argument, const char *name)
{
	if (PG_ARGISNULL(argument))
		ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
				errmsg("argument \"%s\" must not be null", name));
}

static void
require_owner(Oid relid)
{
	if (get_rel_name(relid) == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("table with OID %u does not exist", relid));
	if (!rs_class_ownercheck(relid, GetUserId()))
		aclcheck_error(ACLCHECK_NOT_OWNER, get_relkind_objtype(get_rel_relkind(relid)),
					   get_rel_name(relid));
}

/* ------------------------------------------------------------- the trigger */

/* Return true if the table has the trigger that attach_queue creates. */
static bool
has_wake_trigger(Oid relid)
{
	Oid wake =
		LookupFuncName(list_make2(makeString("ruststream"), makeString("wake")), 0, NULL, false);
	Relation relation = table_open(relid, AccessShareLock);
	TriggerDesc *triggers = relation->trigdesc;
	bool result = false;

	for (int i = 0; triggers != NULL && i < triggers->numtriggers; i++)
	{
		if (strcmp(triggers->triggers[i].tgname, WAKE_TRIGGER) == 0)
			result = triggers->triggers[i].tgfoid == wake;
	}
	table_close(relation, NoLock);
	return result;
}

static void
create_wake_trigger(Oid relid)
{
	/* A restored table can have the trigger already. */
	if (!has_wake_trigger(relid))
		rs_execute_as_caller(psprintf("CREATE TRIGGER " WAKE_TRIGGER
									  " AFTER INSERT ON %s FOR EACH STATEMENT"
									  " EXECUTE FUNCTION ruststream.wake()",
									  rs_relation_label(relid)));
	rs_require_same(has_wake_trigger(relid), rs_relation_label(relid));
}

static void
drop_wake_trigger(Oid relid)
{
	if (has_wake_trigger(relid))
		rs_execute_as_caller(
			psprintf("DROP TRIGGER " WAKE_TRIGGER " ON %s", rs_relation_label(relid)));
	rs_require_same(!has_wake_trigger(relid), rs_relation_label(relid));
}

/* ------------------------------------------------------------------- attaching */

/*
 * Refuse a table with inheritance children.  Claims read a plain table with ONLY, so
 * they would never deliver the rows of its children.
 */
void
rs_refuse_inheritance(Oid relid)
{
	if (get_rel_relkind(relid) == RELKIND_RELATION && has_subclass(relid) &&
		find_inheritance_children(relid, NoLock) != NIL)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("table %s has inheritance children", rs_relation_label(relid)),
				errhint("Use a partitioned table, or use each child table separately."));
}

/* Return true if two descriptions have the same value in a column.  Its type is text or name. */
static bool
is_same(const RsRow *row, const RsRow *other, AttrNumber column, bool is_text)
{
	if (rs_row_isnull(row, column) || rs_row_isnull(other, column))
		return rs_row_isnull(row, column) == rs_row_isnull(other, column);
	return DatumGetBool(DirectFunctionCall2Coll(is_text ? texteq : nameeq, C_COLLATION_OID,
												rs_row_get(row, column),
												rs_row_get(other, column)));
}

static List *
subscriptions_of(Oid relid)
{
	return rs_catalog_find(rs_objects(false)->subscription, RS_SUBSCRIPTION_QUEUE, F_OIDEQ,
						   ObjectIdGetDatum(relid));
}

/*
 * Refuse to change the columns by which deliveries find and lock their rows, while the queue has
 * subscriptions.  Otherwise, a delivery with the new description could take a row that a delivery
 * with the old description is handling.
 */
static void
check_new_description(Oid relid, const RsRow *old, const RsRow *new)
{
	if (is_same(old, new, RS_QUEUE_ID_COLUMN, false) &&
		is_same(old, new, RS_QUEUE_LOCKED_UNTIL_COLUMN, false) &&
		is_same(old, new, RS_QUEUE_LOCK_KEY, true))
		return;
	if (subscriptions_of(relid) != NIL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_IN_USE),
				errmsg("queue %s has subscriptions", rs_relation_label(relid)),
				errdetail("Its id_column, locked_until_column and lock_key cannot change, because "
						  "a row that is being handled could be handled twice."),
				errhint("Detach the queue first.  That deletes its subscriptions."));
}

/*
 * Check the description in row, and attach its table.  If that is a queue already, replace its
 * description.
 */
static void
attach(RsRow *row)
{
	Oid relid = DatumGetObjectId(rs_row_get(row, RS_QUEUE_RELATION));
	bool wake = DatumGetBool(rs_row_get(row, RS_QUEUE_WAKE));
	const RsRow *old;
	RsQueue queue;
	List *missing;
	ListCell *cell;

	require_owner(relid);
	/* Sessions that attach the same table wait for each other. */
	LockRelationOid(relid, wake ? ShareRowExclusiveLock : ShareUpdateExclusiveLock);
	require_owner(relid);

	old = rs_queue_row(relid);
	if (old != NULL)
		check_new_description(relid, old, row);

	rs_queue_bind(row, &queue);
	rs_refuse_inheritance(relid);

	/* Store the level in the spelling of the core. */
	if (queue.table.isolation == RS_ISOLATION_DEFAULT)
		rs_row_set_null(row, RS_QUEUE_ISOLATION);
	else
		rs_row_set(row, RS_QUEUE_ISOLATION,
				   CStringGetTextDatum(rs_isolation_word(queue.table.isolation)));

	if (wake)
		create_wake_trigger(relid);
	else
		drop_wake_trigger(relid);
	if (old == NULL)
		rs_catalog_insert(rs_objects(false)->queue, row);
	else
		rs_catalog_update(rs_objects(false)->queue, row);

	missing = rs_queue_missing_indexes(&queue);
	foreach (cell, missing)
		ereport(NOTICE,
				errmsg("queue %s has no index that serves its claims", rs_relation_label(relid)),
				errhint("Before you subscribe, run %s.", (char *) lfirst(cell)));
}

/*
 * Require the caller to choose between keeping and deleting finished rows.
 * Otherwise, attaching an existing table could delete its rows unexpectedly.
 */
static void
check_finished_rows(bool keeps, bool deletes)
{
	if (!keeps && !deletes)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("attach_queue needs processed_at_column or delete_finished"),
				errdetail("Without a processed_at column, each row is deleted when its task is "
						  "finished."),
				errhint("To keep finished rows, name a column of type timestamptz in "
						"processed_at_column. To delete them, add delete_finished => true."));
	if (keeps && deletes)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("processed_at_column and delete_finished cannot be combined"),
				errdetail("A queue with a processed_at column keeps its finished rows."),
				errhint("Leave out one of them."));
}

Datum
rs_sql_attach_queue(PG_FUNCTION_ARGS)
{
	const int delete_finished = RS_QUEUE_NATTS; /* its argument follows those for the columns */
	RsRow row;

	require_argument(fcinfo, 0, "queue");
	for (int i = 0; i < RS_QUEUE_NATTS; i++)
	{
		row.values[i] = PG_GETARG_DATUM(i);
		row.nulls[i] = PG_ARGISNULL(i);
	}
	if (rs_row_isnull(&row, RS_QUEUE_FIFO))
		rs_row_set(&row, RS_QUEUE_FIFO, BoolGetDatum(false));
	if (rs_row_isnull(&row, RS_QUEUE_WAKE))
		rs_row_set(&row, RS_QUEUE_WAKE, BoolGetDatum(true));
	check_finished_rows(!rs_row_isnull(&row, RS_QUEUE_PROCESSED_AT_COLUMN),
						!PG_ARGISNULL(delete_finished) && PG_GETARG_BOOL(delete_finished));

	attach(&row);
	PG_RETURN_VOID();
}

/* --------------------------------------------------------------------- creating */

/* The arguments of create_queue. */
typedef struct NewQueue
{
	rs_form form;
	bool groups;
	bool fifo;
	bool partition_key;
	bool keep_processed;
	bool of_changes; /* a change queue of on_change, which has keys instead of payloads */
	Oid payload_type;
	text *lock_key;  /* or NULL */
	text *isolation; /* or NULL */
} NewQueue;

static void
check_switches(const NewQueue *new_queue)
{
	if (new_queue->fifo && !new_queue->groups)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE), errmsg("fifo needs groups"),
				errhint("Add groups => true, because fifo orders the rows within each group."));
	if (new_queue->form == RS_FORM_ADVISORY_LOCK && new_queue->lock_key == NULL)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("the advisory_lock form needs a lock_key"),
				errhint("Write a template such as 'jobs-{id}'."));
	if (new_queue->form != RS_FORM_ADVISORY_LOCK && new_queue->lock_key != NULL)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("lock_key needs the advisory_lock form"),
				errhint("Add form => 'advisory_lock', or leave out lock_key."));
	if (!SearchSysCacheExists1(TYPEOID, ObjectIdGetDatum(new_queue->payload_type)))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("type with OID %u does not exist", new_queue->payload_type),
				errhint("Name the type of the payload, for example 'jsonb'."));
}

/* Return the table's name, qualified and quoted. */
static char *
qualified_name(text *name)
{
	RangeVar *relation = makeRangeVarFromNameList(textToQualifiedNameList(name));
	Oid schema;

	if (relation->catalogname != NULL &&
		strcmp(relation->catalogname, get_database_name(MyDatabaseId)) != 0)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("a queue cannot be created in another database"));
	schema = RangeVarGetCreationNamespace(relation);
	return quote_qualified_identifier(get_namespace_name(schema), relation->relname);
}

static char *
create_table_sql(const char *name, const NewQueue *new_queue)
{
	StringInfoData sql;

	if (new_queue->of_changes)
		return psprintf("CREATE TABLE %s (id pg_catalog.int8 GENERATED BY DEFAULT AS IDENTITY "
						"PRIMARY KEY, key pg_catalog.text COLLATE pg_catalog.\"C\""
						", retry_after pg_catalog.timestamptz"
						", attempt pg_catalog.int4 NOT NULL DEFAULT 1, published_at "
						"pg_catalog.timestamptz DEFAULT pg_catalog.clock_timestamp()"
						", transaction_id pg_catalog.xid8 DEFAULT pg_catalog.pg_current_xact_id()"
						", headers pg_catalog.jsonb)",
						name);
	initStringInfo(&sql);
	appendStringInfo(&sql,
					 "CREATE TABLE %s (id pg_catalog.int8 GENERATED BY DEFAULT AS IDENTITY "
					 "PRIMARY KEY",
					 name);
	if (new_queue->groups)
		appendStringInfoString(&sql, ", group_name pg_catalog.text NOT NULL");
	if (new_queue->partition_key)
		appendStringInfoString(&sql, ", partition_key pg_catalog.text");
	appendStringInfoString(&sql, ", priority pg_catalog.int4"
								 ", retry_after pg_catalog.timestamptz"
								 ", attempt pg_catalog.int4 NOT NULL DEFAULT 1");
	if (new_queue->form == RS_FORM_LEASE)
		appendStringInfoString(&sql, ", locked_until pg_catalog.timestamptz");
	if (new_queue->keep_processed)
		appendStringInfoString(&sql, ", processed_at pg_catalog.timestamptz");
	appendStringInfo(&sql,
					 ", published_at pg_catalog.timestamptz DEFAULT pg_catalog.clock_timestamp()"
					 ", headers pg_catalog.jsonb NOT NULL DEFAULT '{}'"
					 ", payload %s)",
					 format_type_be_qualified(new_queue->payload_type));
	return sql.data;
}

static void
set_column(RsRow *row, AttrNumber column, const char *name)
{
	rs_row_set(row, column, DirectFunctionCall1(namein, CStringGetDatum(name)));
}

static void
describe_new_queue(Oid relid, const NewQueue *new_queue, RsRow *row)
{
	for (int i = 1; i <= RS_QUEUE_NATTS; i++)
		rs_row_set_null(row, i);
	rs_row_set(row, RS_QUEUE_RELATION, ObjectIdGetDatum(relid));
	rs_row_set(row, RS_QUEUE_FIFO, BoolGetDatum(new_queue->fifo));
	rs_row_set(row, RS_QUEUE_WAKE, BoolGetDatum(true));
	set_column(row, RS_QUEUE_ID_COLUMN, "id");
	set_column(row, RS_QUEUE_RETRY_AFTER_COLUMN, "retry_after");
	set_column(row, RS_QUEUE_ATTEMPT_COLUMN, "attempt");
	set_column(row, RS_QUEUE_PUBLISHED_AT_COLUMN, "published_at");
	set_column(row, RS_QUEUE_HEADERS_COLUMN, "headers");
	if (!new_queue->of_changes)
	{
		set_column(row, RS_QUEUE_PRIORITY_COLUMN, "priority");
		set_column(row, RS_QUEUE_PAYLOAD_COLUMN, "payload");
	}
	if (new_queue->groups)
		set_column(row, RS_QUEUE_GROUP_COLUMN, "group_name");
	if (new_queue->partition_key)
		set_column(row, RS_QUEUE_PARTITION_KEY_COLUMN,
				   new_queue->of_changes ? "key" : "partition_key");
	if (new_queue->keep_processed)
		set_column(row, RS_QUEUE_PROCESSED_AT_COLUMN, "processed_at");
	if (new_queue->form == RS_FORM_LEASE)
		set_column(row, RS_QUEUE_LOCKED_UNTIL_COLUMN, "locked_until");
	if (new_queue->lock_key != NULL)
		rs_row_set(row, RS_QUEUE_LOCK_KEY, PointerGetDatum(new_queue->lock_key));
	if (new_queue->isolation != NULL)
		rs_row_set(row, RS_QUEUE_ISOLATION, PointerGetDatum(new_queue->isolation));
}

/* Convert a value of the SQL type ruststream.form. */
static rs_form
form_argument(Datum value)
{
	char *word = DatumGetCString(OidFunctionCall1(F_ENUM_OUT, value));
	rs_form form;

	if (!rs_form_find(word, &form))
		elog(ERROR, "unrecognized form \"%s\"", word);
	return form;
}

/* Create the table with the indexes that its claims need, and attach it. */
static Oid
create_queue(const char *name, const NewQueue *new_queue)
{
	RsQueue queue;
	RsRow row;
	List *missing;
	ListCell *cell;
	Oid relid;

	rs_execute_as_caller(create_table_sql(name, new_queue));
	relid = DatumGetObjectId(DirectFunctionCall1(regclassin, CStringGetDatum(name)));

	describe_new_queue(relid, new_queue, &row);
	rs_queue_bind(&row, &queue);
	missing = rs_queue_missing_indexes(&queue);
	foreach (cell, missing)
		rs_execute_as_caller(lfirst(cell));
	attach(&row);
	return relid;
}

Oid
rs_create_change_queue(const char *name)
{
	NewQueue new_queue = {.form = RS_FORM_ROW_LOCK,
						  .partition_key = true,
						  .of_changes = true,
						  .isolation = cstring_to_text("read committed")};

	return create_queue(name, &new_queue);
}

Datum
rs_sql_create_queue(PG_FUNCTION_ARGS)
{
	static const char *const names[] = {"name",          "form",           "groups",      "fifo",
										"partition_key", "keep_processed", "payload_type"};
	NewQueue new_queue = {0};

	for (int i = 0; i < (int) lengthof(names); i++)
		require_argument(fcinfo, i, names[i]);
	new_queue.form = form_argument(PG_GETARG_DATUM(1));
	new_queue.groups = PG_GETARG_BOOL(2);
	new_queue.fifo = PG_GETARG_BOOL(3);
	new_queue.partition_key = PG_GETARG_BOOL(4);
	new_queue.keep_processed = PG_GETARG_BOOL(5);
	new_queue.payload_type = PG_GETARG_OID(6);
	new_queue.lock_key = PG_ARGISNULL(7) ? NULL : PG_GETARG_TEXT_PP(7);
	new_queue.isolation = PG_ARGISNULL(8) ? NULL : PG_GETARG_TEXT_PP(8);
	check_switches(&new_queue);

	PG_RETURN_OID(create_queue(qualified_name(PG_GETARG_TEXT_PP(0)), &new_queue));
}

/* -------------------------------------------------------------------- detaching */

static void
delete_queue(Oid relid)
{
	static const char *const statements[] = {
		("DELETE FROM ruststream.failure_history WHERE subscription_id IN "
		 "(SELECT id FROM ruststream.subscription WHERE queue = $1)"),
		"DELETE FROM ruststream.subscription WHERE queue = $1",
		"DELETE FROM ruststream.queue WHERE relation = $1",
	};
	Oid type = REGCLASSOID;
	Datum value = ObjectIdGetDatum(relid);

	for (int i = 0; i < (int) lengthof(statements); i++)
		(void) rs_catalog_execute(statements[i], 1, &type, &value, NULL);
}

Datum
rs_sql_detach_queue(PG_FUNCTION_ARGS)
{
	Oid relid;
	bool exists;
	List *subscriptions;
	ListCell *cell;

	require_argument(fcinfo, 0, "queue");
	relid = PG_GETARG_OID(0);

	/* If the table does not exist any more, any role may detach the queue. */
	exists = get_rel_name(relid) != NULL;
	if (exists)
	{
		require_owner(relid);
		/*
		 * Take the lock that dropping the trigger needs now.  Upgrading a weaker lock later could
		 * deadlock with a delivery.
		 */
		LockRelationOid(relid,
						has_wake_trigger(relid) ? AccessExclusiveLock : ShareRowExclusiveLock);
	}
	if (rs_queue_row(relid) == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("table %s is not a queue", rs_relation_label(relid)),
				errhint("Look up the queue in the view ruststream.stat_queue."));

	subscriptions = subscriptions_of(relid);
	delete_queue(relid);
	if (exists)
		drop_wake_trigger(relid);

	foreach (cell, subscriptions)
		ereport(NOTICE,
				errmsg("subscription \"%s\" was deleted with its queue",
					   TextDatumGetCString(rs_row_get(lfirst(cell), RS_SUBSCRIPTION_NAME))));
	PG_RETURN_VOID();
}
