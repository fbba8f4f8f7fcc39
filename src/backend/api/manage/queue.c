/*-------------------------------------------------------------------------
 *
 * queue.c
 *	  create_queue, attach_queue, detach_queue.
 *
 * They change tables with the caller's privileges.  Only the row in ruststream_internal.queue
 * is written as the owner of the extension.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"
#include "backend/catalog/nodes.h"
#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "backend/text_form.h"
#include "backend/view_methods.h"

#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/namespace.h"
#include "catalog/objectaddress.h"
#include "catalog/pg_class.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_namespace.h"
#include "catalog/pg_type_d.h"
#include "commands/dbcommands.h"
#include "commands/defrem.h"
#include "common/hashfn.h"
#include "funcapi.h"
#include "parser/parse_func.h"
#include "storage/lmgr.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/fmgroids.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/reltrigger.h"
#include "utils/ruleutils.h"
#include "utils/syscache.h"
#include "utils/typcache.h"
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
	rs_refuse_internal_table(relid);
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

/* Citus creates and drops the triggers of shards only with a setting, which any role may change. */
static void
execute_trigger_command(const char *sql)
{
	int nest_level = NewGUCNestLevel();

	if (rs_has_citus())
		(void) set_config_option("citus.enable_unsafe_triggers", "on", PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
	rs_execute_as_caller(sql);
	AtEOXact_GUC(true, nest_level);
}

static void
create_wake_trigger(Oid relid)
{
	/* A restored table can have the trigger already. */
	if (!has_wake_trigger(relid))
		execute_trigger_command(psprintf("CREATE TRIGGER " WAKE_TRIGGER
										 " AFTER INSERT ON %s FOR EACH STATEMENT"
										 " EXECUTE FUNCTION ruststream.wake()",
										 rs_relation_label(relid)));
	rs_require_same(has_wake_trigger(relid), rs_relation_label(relid));
}

static void
drop_wake_trigger(Oid relid)
{
	if (has_wake_trigger(relid))
		execute_trigger_command(
			psprintf("DROP TRIGGER " WAKE_TRIGGER " ON %s", rs_relation_label(relid)));
	rs_require_same(!has_wake_trigger(relid), rs_relation_label(relid));
}

/* --------------------------------------------------------------- attaching */

/*
 * Refuse a table with inheritance children.  Claims read a plain table with ONLY, so
 * they would never deliver the rows of its children.
 */
static void
refuse_inheritance(Oid relid)
{
	if (get_rel_relkind(relid) == RELKIND_RELATION && has_subclass(relid) &&
		find_inheritance_children(relid, NoLock) != NIL)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("table %s has inheritance children", rs_relation_label(relid)),
				errhint("Use a partitioned table, or use each child table separately."));
}

static NullableDatum
value_of(const RsRow *row, AttrNumber column)
{
	return (NullableDatum){.value = rs_row_get(row, column), .isnull = rs_row_isnull(row, column)};
}

/* Return a description as a value of the type ruststream_internal.queue. */
static NullableDatum
as_record(const RsRow *row)
{
	TupleDesc descriptor = lookup_rowtype_tupdesc_copy(get_rel_type_id(rs_objects()->queue), -1);
	RsRow copy = *row; /* before PostgreSQL 17, heap_form_tuple takes no constant arrays */

	Assert(descriptor->natts >= RS_QUEUE_NATTS && descriptor->natts <= (int) lengthof(copy.nulls));
	/* A later version of the extension may have appended columns. */
	for (int i = RS_QUEUE_NATTS; i < descriptor->natts; i++)
		copy.nulls[i] = true;
	return (NullableDatum){HeapTupleGetDatum(heap_form_tuple(descriptor, copy.values, copy.nulls))};
}

/* Return true if two rows have the same value in a column.  length is that of the column's type. */
static bool
is_same(const RsRow *row, const RsRow *other, AttrNumber column, int length)
{
	if (rs_row_isnull(row, column) || rs_row_isnull(other, column))
		return rs_row_isnull(row, column) == rs_row_isnull(other, column);
	return datum_image_eq(rs_row_get(row, column), rs_row_get(other, column),
						  length > 0 && length <= (int) sizeof(int32), length);
}

/* Return true if the table is attached with exactly this description. */
static bool
is_attached_as(Oid relid, const RsRow *row)
{
	const RsRow *old = rs_queue_row(relid);

	if (old == NULL)
		return false;
	for (AttrNumber column = 1; column <= RS_QUEUE_NATTS; column++)
	{
		if (!is_same(old, row, column, get_typlen(get_atttype(rs_objects()->queue, column))))
			return false;
	}
	return has_wake_trigger(relid);
}

static List *
subscriptions_of(Oid relid)
{
	return rs_catalog_find(rs_objects()->subscription, RS_SUBSCRIPTION_QUEUE, F_OIDEQ,
						   ObjectIdGetDatum(relid));
}

/* Refuse to change how deliveries find and lock their rows, while the queue has subscriptions. */
static void
check_new_description(Oid relid, const RsRow *old, const RsRow *new)
{
	if (old != NULL && subscriptions_of(relid) != NIL)
		(void) rs_call_own("check_protection", 2,
						   (NullableDatum[]){as_record(old), as_record(new)});
}

/* Check the retention, the unique key, and the indexes for ended rows. */
static void
check_history(const RsQueue *queue, const RsRow *row)
{
	NullableDatum description = as_record(row);

	if (queue->has_retention && rs_views->is_target(queue->relid))
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("derived table %s cannot have a retention", rs_relation_label(queue->relid)),
				errhint("Leave out retention, and remove old rows from the view instead."));
	(void) rs_call_as_extension("check_history", 1, &description);
}

/* Give the isolation level the spelling of the core.  rs_queue_bind refuses an invalid level. */
static void
spell_isolation(RsRow *row)
{
	const char *word;
	rs_isolation level;

	if (rs_row_isnull(row, RS_QUEUE_ISOLATION))
		return;
	word = TextDatumGetCString(rs_row_get(row, RS_QUEUE_ISOLATION));
	if (rs_isolation_declare(RS_DIALECT_POSTGRESQL, word, &level).code != RS_OK)
		return;
	if (level == RS_ISOLATION_DEFAULT)
		rs_row_set_null(row, RS_QUEUE_ISOLATION);
	else
		rs_row_set(row, RS_QUEUE_ISOLATION, CStringGetTextDatum(rs_isolation_word(level)));
}

/* Add the table's present schema, name and column numbers to its description. */
static void
identify_table(Oid relid, RsRow *row)
{
	NullableDatum table = {ObjectIdGetDatum(relid)};
	NullableDatum description = as_record(row);
	NullableDatum names = rs_call_own("schema_and_name", 1, &table);

	rs_require_same(!names.isnull, rs_relation_label(relid));
	rs_row_set(row, RS_QUEUE_ATTACHED_AS, names.value);
	rs_row_set(row, RS_QUEUE_COLUMN_NUMBERS,
			   rs_call_as_extension("column_numbers", 1, &description).value);
}

/* Store a description that was checked, and create the trigger. */
static void
store_description(Oid relid, const RsRow *row)
{
	create_wake_trigger(relid);
	if (rs_queue_row(relid) == NULL)
	{
		NullableDatum arguments[] = {{ObjectIdGetDatum(relid)},
									 value_of(row, RS_QUEUE_PROCESSED_AT_COLUMN)};

		rs_catalog_insert(rs_objects()->queue, row);
		(void) rs_call_own("report_old_rows", lengthof(arguments), arguments);
	}
	else
		rs_catalog_update(rs_objects()->queue, row);
}

/* Warn if the priority or the time has no default, or one that starves retries. */
static void
warn_of_defaults(const RsQueue *queue, const RsRow *row)
{
	NullableDatum table = {ObjectIdGetDatum(queue->relid)};
	NullableDatum priority = value_of(row, RS_QUEUE_PRIORITY_COLUMN);
	NullableDatum retry_after = value_of(row, RS_QUEUE_RETRY_AFTER_COLUMN);

	(void) rs_call_own("warn_of_no_default", 3, (NullableDatum[]){table, priority, retry_after});
	if (rs_table_ordering(&queue->table) == RS_ORDERING_NONE && !retry_after.isnull)
		(void) rs_call_own("warn_of_constant_time", 2, (NullableDatum[]){table, retry_after});
}

/*
 * Check the description in row, and attach its table.  If that is a queue already, replace its
 * description.  A call that changes nothing takes no lock that blocks writers.
 */
static void
attach(RsRow *row)
{
	Oid relid = DatumGetObjectId(rs_row_get(row, RS_QUEUE_RELATION));
	bool changes;
	RsQueue queue;
	List *missing;
	ListCell *cell;

	require_owner(relid);
	spell_isolation(row);
	identify_table(relid, row);
	changes = !is_attached_as(relid, row);
	if (changes)
	{
		/* Sessions that attach the same table wait for each other. */
		rs_lock_in_tries(relid, ShareRowExclusiveLock);
		require_owner(relid);
		identify_table(relid, row); /* it may have been altered during the wait */
		check_new_description(relid, rs_queue_row(relid), row);
	}
	rs_queue_bind(row, &queue);
	refuse_inheritance(relid);
	check_history(&queue, row);
	if (changes || (queue.is_distributed && !rs_nodes_know(relid, "")))
		store_description(relid, row);
	warn_of_defaults(&queue, row);

	missing = rs_queue_missing_indexes(&queue);
	foreach (cell, missing)
	{
		const RsMissingIndex *index = lfirst(cell);

		ereport(NOTICE,
				errmsg("queue %s has no index that %s", rs_relation_label(relid), index->kind),
				errhint("Before you subscribe, run %s.", rs_index_remedy(relid, index->statement)));
	}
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
	const int delete_finished = RS_QUEUE_OUTCOME_COLUMN - 1; /* this argument is not stored */
	RsRow row = {0};

	require_argument(fcinfo, 0, "queue");
	/* The other arguments have the order of the columns of ruststream_internal.queue. */
	Assert(PG_NARGS() == RS_QUEUE_ATTACHED_AS);
	memset(row.nulls, true, sizeof(row.nulls));
	for (int i = 0; i < RS_QUEUE_ATTACHED_AS - 1; i++)
	{
		int argument = i < delete_finished ? i : i + 1;

		row.values[i] = PG_GETARG_DATUM(argument);
		row.nulls[i] = PG_ARGISNULL(argument);
	}
	if (rs_row_isnull(&row, RS_QUEUE_FIFO))
		rs_row_set(&row, RS_QUEUE_FIFO, BoolGetDatum(false));
	check_finished_rows(!rs_row_isnull(&row, RS_QUEUE_PROCESSED_AT_COLUMN),
						!PG_ARGISNULL(delete_finished) && PG_GETARG_BOOL(delete_finished));

	attach(&row);
	PG_RETURN_VOID();
}

/* ---------------------------------------------------------------- creating */

/* The arguments of create_queue. */
typedef struct NewQueue
{
	rs_form form;
	bool groups;
	bool fifo;
	bool partition_key;
	bool unique_key;
	NullableDatum retention;
	Oid payload_type;
	text *lock_key;    /* or NULL */
	text *isolation;   /* or NULL */
	Oid colocate_with; /* or InvalidOid */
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

/* A column that a new queue can have. */
typedef struct NewColumn
{
	bool is_wanted;
	const char *name;
	Oid type;
	const char *options; /* the rest of its definition */
} NewColumn;

#define NEW_COLUMNS 13

typedef struct Layout
{
	NewColumn column[NEW_COLUMNS];
} Layout;

static Layout
layout_of(const NewQueue *new_queue)
{
	return (Layout){{
		{true, "id", INT8OID, "GENERATED BY DEFAULT AS IDENTITY"},
		{new_queue->groups, "group_name", TEXTOID, "NOT NULL"},
		{new_queue->partition_key, "partition_key", TEXTOID, ""},
		{true, "priority", INT4OID, "NOT NULL DEFAULT 0"},
		/* This precedes published_at, or the delay index would take each row for delayed. */
		{true, "retry_after", TIMESTAMPTZOID, "NOT NULL DEFAULT pg_catalog.clock_timestamp()"},
		{true, "attempt", INT4OID, "NOT NULL DEFAULT 1"},
		{new_queue->form == RS_FORM_LEASE, "locked_until", TIMESTAMPTZOID, ""},
		{true, "processed_at", TIMESTAMPTZOID, ""},
		/* No CHECK ties this to processed_at, because the crate and applications set only that. */
		{true, "outcome", TEXTOID, ""},
		{new_queue->unique_key, "unique_key", TEXTOID, ""},
		{true, "published_at", TIMESTAMPTZOID, "DEFAULT pg_catalog.clock_timestamp()"},
		{true, "headers", JSONBOID, "NOT NULL DEFAULT '{}'"},
		{true, "payload", new_queue->payload_type, ""},
	}};
}

/*
 * Return the name of a new queue's distribution column.  It is that of the other table, unless a
 * queue uses that name itself.  For example, "id" of table "accounts" becomes "accounts_id".
 */
static char *
distribution_column(const NewQueue *new_queue)
{
	char *name = rs_distribution_column(new_queue->colocate_with);
	Layout layout = layout_of(new_queue);

	for (const NewColumn *column = layout.column; column < layout.column + NEW_COLUMNS; column++)
	{
		if (strcmp(column->name, name) == 0)
			return makeObjectName(get_rel_name(new_queue->colocate_with), NULL, name);
	}
	return name;
}

/* Return the definitions of the primary key and, in a distributed queue, of its second column. */
static const char *
key_definition(const NewQueue *new_queue)
{
	Oid other = new_queue->colocate_with;
	const char *name;
	Oid type;
	int32 modifier;
	Oid collation;
	const char *collate = "";

	if (!OidIsValid(other))
		return "PRIMARY KEY (id)";
	name = quote_identifier(distribution_column(new_queue));
	get_atttypetypmodcoll(other, get_attnum(other, rs_distribution_column(other)), &type, &modifier,
						  &collation);
	if (OidIsValid(collation))
		collate = psprintf(" COLLATE %s", generate_collation_name(collation));
	return psprintf(
		"%s %s%s NOT NULL, PRIMARY KEY (id, %s)", name,
		format_type_extended(type, modifier, FORMAT_TYPE_TYPEMOD_GIVEN | FORMAT_TYPE_FORCE_QUALIFY),
		collate, name);
}

/* Distribute a new table as colocate_with asks, or check an existing one.  Return the table. */
static Oid
colocate(Oid relid, bool is_new, const NewQueue *new_queue)
{
	NullableDatum arguments[] = {{ObjectIdGetDatum(relid)},
								 {BoolGetDatum(is_new)},
								 {0},
								 {ObjectIdGetDatum(new_queue->colocate_with)}};

	if (!OidIsValid(new_queue->colocate_with))
		return relid;
	arguments[2].value =
		DirectFunctionCall1(namein, CStringGetDatum(distribution_column(new_queue)));
	(void) rs_call_own("colocate", lengthof(arguments), arguments);
	return relid;
}

static Oid
create_table(Oid schema, const char *name, const NewQueue *new_queue)
{
	Layout layout = layout_of(new_queue);
	NullableDatum parameters = rs_call_as_extension("storage_parameters", 0, NULL);
	StringInfoData columns;

	initStringInfo(&columns);
	for (const NewColumn *column = layout.column; column < layout.column + NEW_COLUMNS; column++)
	{
		if (column->is_wanted)
			appendStringInfo(&columns, "%s%s %s %s", columns.len > 0 ? ", " : "", column->name,
							 format_type_be_qualified(column->type), column->options);
	}
	rs_execute_as_caller(psprintf("CREATE TABLE %s (%s, %s) WITH (%s)",
								  quote_qualified_identifier(get_namespace_name(schema), name),
								  columns.data, key_definition(new_queue),
								  TextDatumGetCString(parameters.value)));
	rs_require_same(OidIsValid(get_relname_relid(name, schema)), name);
	return get_relname_relid(name, schema);
}

/*
 * Return how a table differs from the one that create_table would make, or NULL if it fits.
 *
 * A table may have extra columns, but none that another argument of create_queue would add.  For
 * example, a queue that ignored its column locked_until would deliver its leased rows again.
 */
static char *
layout_difference(Oid relid, const NewQueue *new_queue)
{
	Layout layout = layout_of(new_queue);

	for (const NewColumn *column = layout.column; column < layout.column + NEW_COLUMNS; column++)
	{
		AttrNumber number = get_attnum(relid, column->name);

		if (column->is_wanted && get_atttype(relid, number) != column->type)
			return psprintf("no column \"%s\" of type %s", column->name,
							format_type_be(column->type));
		if (!column->is_wanted && number != InvalidAttrNumber)
			return psprintf("a column \"%s\" that the arguments do not ask for", column->name);
	}
	return NULL;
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
	set_column(row, RS_QUEUE_ID_COLUMN, "id");
	set_column(row, RS_QUEUE_RETRY_AFTER_COLUMN, "retry_after");
	set_column(row, RS_QUEUE_ATTEMPT_COLUMN, "attempt");
	set_column(row, RS_QUEUE_PUBLISHED_AT_COLUMN, "published_at");
	set_column(row, RS_QUEUE_HEADERS_COLUMN, "headers");
	set_column(row, RS_QUEUE_PRIORITY_COLUMN, "priority");
	set_column(row, RS_QUEUE_PAYLOAD_COLUMN, "payload");
	set_column(row, RS_QUEUE_PROCESSED_AT_COLUMN, "processed_at");
	set_column(row, RS_QUEUE_OUTCOME_COLUMN, "outcome");
	if (new_queue->groups)
		set_column(row, RS_QUEUE_GROUP_COLUMN, "group_name");
	if (new_queue->partition_key)
		set_column(row, RS_QUEUE_PARTITION_KEY_COLUMN, "partition_key");
	if (new_queue->unique_key)
		set_column(row, RS_QUEUE_UNIQUE_KEY_COLUMN, "unique_key");
	if (!new_queue->retention.isnull)
		rs_row_set(row, RS_QUEUE_RETENTION, new_queue->retention.value);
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

/* Create the optional index of a queue with partition keys. */
static void
create_delay_index(const RsRow *row, RsQueue *queue)
{
	NullableDatum table = {ObjectIdGetDatum(queue->relid)};

	rs_execute_as_caller(TextDatumGetCString(rs_call_as_extension("delay_index", 1, &table).value));
	rs_queue_bind(row, queue);
	rs_require_same(queue->table.has_delay_index, rs_relation_label(queue->relid));
}

/* Create the missing indexes for ended rows and unique keys. */
static void
create_history_indexes(Oid relid, const RsRow *row)
{
	NullableDatum description = as_record(row);
	NullableDatum commands = rs_call_as_extension("history_index_commands", 1, &description);
	const char *path = "pg_catalog";
	int nest_level;
	Datum *texts;
	int count;

	if (commands.isnull)
		return;
	/* The predicates must get the built-in operators.  Event triggers may need the old path. */
	if (fetch_search_path(false) != NIL)
		path = psprintf("pg_catalog, %s", namespace_search_path);
	nest_level = NewGUCNestLevel();
	rs_use_setting("search_path", path);
	/* Citus sends the whole text of a command to its nodes, so execute each one separately. */
	deconstruct_array(DatumGetArrayTypeP(commands.value), TEXTOID, -1, false, TYPALIGN_INT, &texts,
					  NULL, &count);
	for (int i = 0; i < count; i++)
		rs_execute_as_caller(TextDatumGetCString(texts[i]));
	AtEOXact_GUC(true, nest_level);
	commands = rs_call_as_extension("history_index_commands", 1, &description);
	rs_require_same(commands.isnull, rs_relation_label(relid));
}

static void
keep_longer_retention(Oid relid, RsRow *row)
{
	const RsRow *old = rs_queue_row(relid);
	NullableDatum retention;

	if (old == NULL)
		return;
	retention = rs_call_as_extension("longer_retention", 2,
									 (NullableDatum[]){as_record(old), as_record(row)});
	if (retention.isnull)
		rs_row_set_null(row, RS_QUEUE_RETENTION);
	else
		rs_row_set(row, RS_QUEUE_RETENTION, retention.value);
}

/* Attach a table that has the layout of a new queue, and create the indexes that it lacks. */
static Oid
attach_new_queue(Oid relid, const NewQueue *new_queue)
{
	RsQueue queue;
	RsRow row = {0};
	List *missing;
	ListCell *cell;

	describe_new_queue(relid, new_queue, &row);
	rs_queue_bind(&row, &queue);
	missing = rs_queue_missing_indexes(&queue);
	foreach (cell, missing)
		rs_execute_as_caller(((RsMissingIndex *) lfirst(cell))->statement);
	rs_require_same(rs_queue_missing_indexes(&queue) == NIL, rs_relation_label(relid));
	if (new_queue->partition_key && !queue.table.has_delay_index)
		create_delay_index(&row, &queue);
	create_history_indexes(relid, &row);
	keep_longer_retention(relid, &row);
	attach(&row);
	return relid;
}

/*
 * Wait for other transactions that create a queue with this name.  The lock is on a part of the
 * schema.  The server itself locks only part 0, and equal hashes only cause a needless wait.
 */
static void
lock_name(Oid schema, const char *name)
{
	uint32 hash = hash_bytes((const unsigned char *) name, (int) strlen(name));

	LockDatabaseObject(NamespaceRelationId, schema, 1 + hash % PG_INT16_MAX, ExclusiveLock);
}

/* Return the table with this name, which is written as in SQL.  Create it if it does not exist. */
static Oid
find_or_create_table(text *name, const NewQueue *new_queue)
{
	RangeVar *relation = makeRangeVarFromNameList(textToQualifiedNameList(name));
	const char *difference;
	Oid schema;
	Oid relid;

	if (relation->catalogname != NULL &&
		strcmp(relation->catalogname, get_database_name(MyDatabaseId)) != 0)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("a queue cannot be created in another database"));
	schema = RangeVarGetCreationNamespace(relation);
	if (rs_queue_row(get_relname_relid(relation->relname, schema)) == NULL)
		lock_name(schema, relation->relname);
	relid = get_relname_relid(relation->relname, schema);
	if (!OidIsValid(relid))
	{
		relid = create_table(schema, relation->relname, new_queue);
		rs_require_same(layout_difference(relid, new_queue) == NULL,
						format_type_be(new_queue->payload_type));
		return colocate(relid, /* is_new */ true, new_queue);
	}
	require_owner(relid);
	difference = layout_difference(relid, new_queue);
	if (difference != NULL)
		ereport(
			ERROR, errcode(ERRCODE_DUPLICATE_TABLE),
			errmsg("table %s already exists with other columns", rs_relation_label(relid)),
			errdetail("It has %s.", difference),
			errhint("Pass the arguments that created the table, or use ruststream.attach_queue."));
	return colocate(relid, /* is_new */ false, new_queue);
}

Datum
rs_sql_create_queue(PG_FUNCTION_ARGS)
{
	static const char *const names[] = {"name", "form",          "groups",
										"fifo", "partition_key", "payload_type"};
	NewQueue new_queue = {0};

	for (int i = 0; i < (int) lengthof(names); i++)
		require_argument(fcinfo, i, names[i]);
	new_queue.form = form_argument(PG_GETARG_DATUM(1));
	new_queue.groups = PG_GETARG_BOOL(2);
	new_queue.fifo = PG_GETARG_BOOL(3);
	new_queue.partition_key = PG_GETARG_BOOL(4);
	new_queue.payload_type = PG_GETARG_OID(5);
	if (!PG_ARGISNULL(6))
		new_queue.lock_key = PG_GETARG_TEXT_PP(6);
	if (!PG_ARGISNULL(7))
		new_queue.isolation = PG_GETARG_TEXT_PP(7);
	if (!PG_ARGISNULL(8))
		new_queue.colocate_with = PG_GETARG_OID(8);
	new_queue.retention = fcinfo->args[9];
	require_argument(fcinfo, 10, "unique_key");
	new_queue.unique_key = PG_GETARG_BOOL(10);
	check_switches(&new_queue);

	PG_RETURN_OID(
		attach_new_queue(find_or_create_table(PG_GETARG_TEXT_PP(0), &new_queue), &new_queue));
}

/* --------------------------------------------------------------- detaching */

static void
delete_queue(Oid relid)
{
	static const char *const statements[] = {
		/* This waits for the sessions that are adding a subscription. */
		"DELETE FROM ruststream_internal.queue WHERE relation = $1",
		("DELETE FROM ruststream_internal.failure_history WHERE subscription_id IN "
		 "(SELECT id FROM ruststream_internal.subscription WHERE queue = $1)"),
		"DELETE FROM ruststream_internal.subscription WHERE queue = $1",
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
		rs_lock_in_tries(relid,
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
