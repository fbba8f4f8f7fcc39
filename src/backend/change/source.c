/*-------------------------------------------------------------------------
 *
 * source.c
 *	  The source, which is the table that a subscription of ruststream.on_change
 *	  follows: its columns and its triggers.
 *
 * Dependencies connect the source, its triggers and the change queue.  Dropping the source also
 * drops the change queue, and ruststream.internal_forget_dropped then deletes the subscription.
 * Dropping the change queue also drops the triggers.  A dump does not contain these dependencies,
 * so resume records them again in the restored database.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/change/change.h"
#include "backend/shmem/shmem.h"

#include "catalog/dependency.h"
#include "catalog/objectaddress.h"
#include "catalog/pg_class.h"
#include "catalog/pg_trigger.h"
#include "catalog/pg_type_d.h"
#include "commands/defrem.h"
#include "commands/trigger.h"
#include "storage/lmgr.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* ------------------------------------------------------------------- columns */

/*
 * Return the number of a column.  Check that it exists and, if is_key is true, that a key can have
 * it.
 */
static AttrNumber
column_number(Oid source, const char *name, bool is_key)
{
	HeapTuple tuple = SearchSysCacheAttName(source, name);
	Form_pg_attribute attribute;
	AttrNumber number;

	if (!HeapTupleIsValid(tuple) || ((Form_pg_attribute) GETSTRUCT(tuple))->attnum <= 0)
		ereport(
			ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
			errmsg("column \"%s\" of table %s does not exist", name, rs_relation_label(source)));
	attribute = (Form_pg_attribute) GETSTRUCT(tuple);
	number = attribute->attnum;
	if (is_key && !rs_is_key_column(attribute))
		ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("column \"%s\" cannot be part of the key: it is of type %s", name,
					   format_type_be(attribute->atttypid)),
				errdetail("Equal values of this type or collation may have different texts."),
				errhint("Use columns that are integers, text, varchar, char(n), uuid, boolean, "
						"dates, timestamps or enums."));
#ifdef ATTRIBUTE_GENERATED_VIRTUAL
	if (attribute->attgenerated == ATTRIBUTE_GENERATED_VIRTUAL)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("column \"%s\" is a virtual generated column", name),
				errdetail("Triggers do not see its values."),
				errhint("Name the columns that it is computed from."));
#endif
	ReleaseSysCache(tuple);
	return number;
}

static void
find_columns(RsRow *row, AttrNumber names, AttrNumber numbers, bool is_key)
{
	Oid source = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE));
	Datum *elements;
	bool *nulls;
	int count;

	if (rs_row_isnull(row, names))
	{
		rs_row_set_null(row, numbers);
		return;
	}
	deconstruct_array(DatumGetArrayTypeP(rs_row_get(row, names)), NAMEOID, NAMEDATALEN, false,
					  TYPALIGN_CHAR, &elements, &nulls, &count);
	if (count == 0 || count > (is_key ? INDEX_MAX_KEYS : MaxHeapAttributeNumber))
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("%s cannot have %d columns", is_key ? "key" : "columns", count),
				errhint("Name at least one column, or leave out the argument."));
	for (int i = 0; i < count; i++)
	{
		if (nulls[i])
			ereport(ERROR, errcode(ERRCODE_NULL_VALUE_NOT_ALLOWED),
					errmsg("the name of a column must not be null"));
		elements[i] =
			Int16GetDatum(column_number(source, NameStr(*DatumGetName(elements[i])), is_key));
	}
	rs_row_set(row, numbers, rs_array(INT2OID, elements, count));
}

void
rs_source_find_columns(RsRow *row)
{
	find_columns(row, RS_SUBSCRIPTION_SOURCE_KEY, RS_SUBSCRIPTION_SOURCE_KEY_NUMBERS, true);
	find_columns(row, RS_SUBSCRIPTION_SOURCE_COLUMNS, RS_SUBSCRIPTION_SOURCE_COLUMN_NUMBERS, false);
}

/* ------------------------------------------------------------------- triggers */

typedef struct SourceTrigger
{
	const char *suffix; /* the end of its name */
	const char *events;
} SourceTrigger;

static const SourceTrigger triggers[] = {
	{"changes", "AFTER INSERT OR UPDATE OR DELETE ON %s FOR EACH ROW"},
	{"truncate", "BEFORE TRUNCATE ON %s FOR EACH STATEMENT"},
};

/*
 * Return the name of a trigger.  A name that is too long is cut and gets a hash, so that it is
 * unique.
 */
static char *
trigger_name(const char *subscription, const SourceTrigger *trigger)
{
	char *name = psprintf("ruststream_%s_%s", subscription, trigger->suffix);

	if (strlen(name) < NAMEDATALEN)
		return name;
	return makeObjectName("ruststream", subscription,
						  psprintf("%08x_%s", (uint32) rs_id_hash(subscription), trigger->suffix));
}

void
rs_source_attach(const RsRow *row)
{
	Oid source = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE));
	const char *subscription = TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME));
	ObjectAddress of_source;
	ObjectAddress of_queue;

	ObjectAddressSet(of_source, RelationRelationId, source);
	ObjectAddressSet(of_queue, RelationRelationId,
					 DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)));
	for (int i = 0; i < (int) lengthof(triggers); i++)
	{
		const char *name = trigger_name(subscription, &triggers[i]);
		ObjectAddress of_trigger;

		if (!OidIsValid(get_trigger_oid(source, name, true)))
			rs_execute_as_caller(psprintf(
				"CREATE TRIGGER %s %s EXECUTE FUNCTION ruststream.record_change(%s)",
				quote_identifier(name), psprintf(triggers[i].events, rs_relation_label(source)),
				quote_literal_cstr(subscription)));
		ObjectAddressSet(of_trigger, TriggerRelationId, get_trigger_oid(source, name, true));
		rs_require_same(OidIsValid(of_trigger.objectId), rs_relation_label(source));
		(void) deleteDependencyRecordsForSpecific(TriggerRelationId, of_trigger.objectId,
												  DEPENDENCY_AUTO, RelationRelationId,
												  of_queue.objectId);
		recordDependencyOn(&of_trigger, &of_queue, DEPENDENCY_AUTO);
	}
	(void) deleteDependencyRecordsForSpecific(RelationRelationId, of_queue.objectId,
											  DEPENDENCY_AUTO, RelationRelationId,
											  of_source.objectId);
	recordDependencyOn(&of_queue, &of_source, DEPENDENCY_AUTO);
}

void
rs_source_detach(const RsRow *row)
{
	Oid source = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE));
	Oid queue = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	const char *subscription = TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME));

	/* Lock the source before the queue, as writers and deliveries do, to avoid deadlocks. */
	LockRelationOid(source, AccessExclusiveLock);
	for (int i = 0; i < (int) lengthof(triggers); i++)
	{
		const char *name = trigger_name(subscription, &triggers[i]);

		if (OidIsValid(get_trigger_oid(source, name, true)))
			rs_execute_as_caller(psprintf("DROP TRIGGER %s ON %s", quote_identifier(name),
										  rs_relation_label(source)));
		rs_require_same(!OidIsValid(get_trigger_oid(source, name, true)),
						rs_relation_label(source));
	}
	if (get_rel_name(queue) != NULL)
		rs_execute_as_caller(psprintf("DROP TABLE %s", rs_relation_label(queue)));
	rs_require_same(get_rel_name(queue) == NULL, rs_relation_label(queue));
}
