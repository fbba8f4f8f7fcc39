/*-------------------------------------------------------------------------
 *
 * dead_letter.c
 *	  Check that a dead-letter table can store the rows of its queue.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"

#include "access/relation.h"
#include "catalog/pg_class.h"
#include "commands/defrem.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

/* Return the destination's column with this name, or NULL. */
static Form_pg_attribute
column_named(TupleDesc descriptor, const char *name)
{
	for (int i = 0; i < descriptor->natts; i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(descriptor, i);

		if (!attribute->attisdropped && strcmp(NameStr(attribute->attname), name) == 0)
			return attribute;
	}
	return NULL;
}

static bool
is_moved(Form_pg_attribute attribute)
{
	return !attribute->attisdropped && attribute->attgenerated == '\0';
}

/* Check that the destination can store a column of the queue. */
static void
check_moved_column(Form_pg_attribute attribute, Relation destination)
{
	const char *name = NameStr(attribute->attname);
	const char *label = rs_relation_label(RelationGetRelid(destination));
	const char *column = quote_identifier(name);
	const char *type = format_type_with_typemod(attribute->atttypid, attribute->atttypmod);
	Form_pg_attribute target = column_named(RelationGetDescr(destination), name);

	if (target == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
				errmsg("dead-letter table %s has no column \"%s\"", label, name),
				rs_errremedy(psprintf("ALTER TABLE %s ADD COLUMN %s %s", label, column, type)));
	if (target->attgenerated != '\0')
		ereport(ERROR, errcode(ERRCODE_GENERATED_ALWAYS),
				errmsg("column \"%s\" of dead-letter table %s is a generated column", name, label),
				rs_errremedy(
					psprintf("ALTER TABLE %s ALTER COLUMN %s DROP EXPRESSION", label, column)));
	if (target->atttypid != attribute->atttypid ||
		(target->atttypmod != -1 && target->atttypmod != attribute->atttypmod))
		ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("column \"%s\" of dead-letter table %s is of type %s, but the queue's is of "
					   "type %s",
					   name, label, format_type_with_typemod(target->atttypid, target->atttypmod),
					   type),
				rs_errremedy(psprintf("ALTER TABLE %s ALTER COLUMN %s TYPE %s USING %s::%s", label,
									  column, type, column,
									  format_type_with_typemod(attribute->atttypid, -1))));
}

/*
 * Check that a column which only the destination has can be filled without a value from the queue.
 */
static void
check_own_column(Form_pg_attribute attribute, TupleDesc source, Relation destination)
{
	Form_pg_attribute moved;

	if (attribute->attisdropped || !attribute->attnotnull || attribute->atthasdef ||
		attribute->attidentity != '\0')
		return;
	moved = column_named(source, NameStr(attribute->attname));
	if ((moved != NULL && is_moved(moved)) || get_typdefault(attribute->atttypid) != NULL)
		return;
	ereport(ERROR, errcode(ERRCODE_NOT_NULL_VIOLATION),
			errmsg("column \"%s\" of dead-letter table %s is NOT NULL and has no default",
				   NameStr(attribute->attname), rs_relation_label(RelationGetRelid(destination))),
			rs_errremedy(psprintf("ALTER TABLE %s ALTER COLUMN %s DROP NOT NULL",
								  rs_relation_label(RelationGetRelid(destination)),
								  quote_identifier(NameStr(attribute->attname)))));
}

void
rs_check_dead_letter_columns(const RsSubscription *subscription)
{
	TupleDesc from = subscription->queue.tupdesc;
	Relation destination = relation_open(subscription->dead_letter_table, AccessShareLock);
	TupleDesc to = RelationGetDescr(destination);

	for (int i = 0; i < from->natts; i++)
	{
		if (is_moved(TupleDescAttr(from, i)))
			check_moved_column(TupleDescAttr(from, i), destination);
	}
	for (int i = 0; i < to->natts; i++)
		check_own_column(TupleDescAttr(to, i), from, destination);
	relation_close(destination, NoLock);
}

/* List the columns that a move into the destination copies: all that are not generated. */
static void
list_moved_columns(Relation source, Relation destination, RsSubscription *subscription)
{
	TupleDesc from = RelationGetDescr(source);
	const char **columns = palloc(sizeof(char *) * from->natts);
	int count = 0;

	for (int i = 0; i < from->natts; i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(from, i);

		if (is_moved(attribute))
			columns[count++] = pstrdup(NameStr(attribute->attname));
	}
	subscription->destination = (rs_destination){
		.schema = get_namespace_name(RelationGetNamespace(destination)),
		.name = pstrdup(RelationGetRelationName(destination)),
		.columns = columns,
		.column_count = count,
	};
}

/* Add a hint with the statements that give a subscription a new dead-letter table. */
static int
hint_new_table(const RsSubscription *subscription)
{
	const RsQueue *queue = &subscription->queue;
	const char *name =
		ChooseRelationName(queue->table.name, NULL, "dead", get_rel_namespace(queue->relid), false);
	const char *label = quote_qualified_identifier(queue->table.schema, name);

	return rs_errremedy(psprintf("CREATE TABLE %s (LIKE %s); "
								 "SELECT ruststream.alter_subscription(%s, dead_letter => %s)",
								 label, rs_relation_label(queue->relid),
								 quote_literal_cstr(subscription->name),
								 quote_literal_cstr(label)));
}

bool
rs_try_lock_dead_letter_table(int32 subscription_id)
{
	const RsRow *row = rs_subscription_row_by_id(subscription_id);

	return row == NULL || rs_row_isnull(row, RS_SUBSCRIPTION_DEAD_LETTER_TABLE) ||
		   !OidIsValid(rs_try_lock_table(
			   DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_DEAD_LETTER_TABLE)),
			   AccessShareLock));
}

void
rs_bind_dead_letter_table(RsSubscription *subscription)
{
	Oid relid = subscription->dead_letter_table;
	Relation source;
	Relation destination;
	Form_pg_attribute id;

	rs_refuse_internal_table(relid);
	if (relid == subscription->queue.relid)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("a queue cannot be its own dead-letter table"),
				errhint("Name another table with the same columns."));

	rs_watch_relation(relid);
	if (!subscription->queue.is_distributed)
		rs_refuse_citus_dead_letters(relid);
	destination = try_relation_open(relid, AccessShareLock);
	if (destination == NULL)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("the dead-letter table of subscription \"%s\" does not exist any more",
					   subscription->name),
				hint_new_table(subscription));
	source = relation_open(subscription->queue.relid, AccessShareLock);

	if (destination->rd_rel->relkind != RELKIND_RELATION &&
		destination->rd_rel->relkind != RELKIND_PARTITIONED_TABLE)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("%s is not a table", rs_relation_label(relid)),
				errhint("Use an ordinary or partitioned table."));
	if (destination->rd_rel->relpersistence != RELPERSISTENCE_PERMANENT &&
		destination->rd_rel->relpersistence != source->rd_rel->relpersistence)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("dead-letter table %s is not permanent", rs_relation_label(relid)),
				destination->rd_rel->relpersistence == RELPERSISTENCE_UNLOGGED
					? rs_errremedy(psprintf("ALTER TABLE %s SET LOGGED", rs_relation_label(relid)))
					: errhint("Use a permanent table, so that no dead letter is lost."));
	id = TupleDescAttr(RelationGetDescr(source), subscription->queue.attnum[RS_ROLE_ID] - 1);
	if (!is_moved(id))
		ereport(ERROR, errcode(ERRCODE_GENERATED_ALWAYS),
				errmsg("id column \"%s\" is a generated column", NameStr(id->attname)),
				errdetail("A dead-letter table cannot store the value of a generated column."),
				errhint("Subscribe without dead_letter."));

	rs_check_superuser(subscription->owner, relid);
	rs_check_schema_usage(subscription->owner, relid);
	rs_check_right(subscription->owner, relid, ACL_INSERT, "INSERT", "INSERT");
	list_moved_columns(source, destination, subscription);

	relation_close(source, NoLock);
	relation_close(destination, NoLock);
}
