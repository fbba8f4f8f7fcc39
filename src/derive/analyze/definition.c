/*-------------------------------------------------------------------------
 *
 * definition.c
 *	  Read the stored definition of a derived table, and check the columns of its key.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/htup_details.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "parser/parse_coerce.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

static Oid
relation_in(const RsRow *row, AttrNumber column)
{
	if (rs_row_isnull(row, column))
		return InvalidOid;
	return DatumGetObjectId(rs_row_get(row, column));
}

RsDefinition *
rs_definition_read(int32 subscription)
{
	const RsRow *row = rs_derived_row(subscription);
	RsDefinition *definition;

	if (row == NULL)
		return NULL;
	definition = palloc(sizeof(RsDefinition));
	*definition = (RsDefinition){
		.subscription = subscription,
		.target = relation_in(row, RS_DERIVED_TARGET),
		.view = relation_in(row, RS_DERIVED_VIEW),
		.key = rs_row_names(row, RS_DERIVED_KEY),
		.reset = rs_row_names(row, RS_DERIVED_RESET),
		.columns = rs_row_names(row, RS_DERIVED_COLUMNS),
		.numbers = rs_row_numbers(row, RS_DERIVED_NUMBERS),
		.run_key = rs_row_names(row, RS_DERIVED_RUN_KEY),
		.is_periodic = DatumGetBool(rs_row_get(row, RS_DERIVED_IS_PERIODIC)),
		.is_consistent = DatumGetBool(rs_row_get(row, RS_DERIVED_CONSISTENT)),
		.chooses_deltas = rs_row_isnull(row, RS_DERIVED_DELTAS),
		.has_deltas = DatumGetBool(rs_row_get(row, RS_DERIVED_HAS_DELTAS)),
	};
	if (!rs_row_isnull(row, RS_DERIVED_REFRESH_INTERVAL))
		definition->refresh_interval =
			DatumGetIntervalP(rs_row_get(row, RS_DERIVED_REFRESH_INTERVAL));
	return definition;
}

int64
rs_refresh_interval(const RsDefinition *definition)
{
	if (definition->refresh_interval == NULL)
		return 0;
	return rs_interval_microseconds(definition->refresh_interval, "refresh_interval", 1000,
									RS_MAX_INTERVAL);
}

Form_pg_attribute
rs_find_column(Oid relid, const String *name)
{
	HeapTuple tuple = SearchSysCacheCopyAttName(relid, name->sval);

	if (tuple == NULL || ((Form_pg_attribute) GETSTRUCT(tuple))->attnum <= 0)
		return NULL;
	return (Form_pg_attribute) GETSTRUCT(tuple);
}

bool
rs_can_be_key(Form_pg_attribute column)
{
	Oid type = getBaseType(column->atttypid);
	char category = TypeCategory(type);

	if (category == TYPCATEGORY_ARRAY || category == TYPCATEGORY_COMPOSITE)
		return false;
	/* The text of money depends on the locale, and that of regclass and the like on the catalog. */
	if (type == MONEYOID)
		return false;
	if (type < FirstNormalObjectId && strncmp(format_type_be(type), "reg", 3) == 0)
		return false;
	return rs_collation_is_exact(column->attcollation);
}

TupleDesc
rs_key_columns(Oid view, List *names)
{
	List *values = NIL;
	ListCell *cell;

	foreach (cell, names)
	{
		Form_pg_attribute column = rs_find_column(view, lfirst(cell));

		if (column == NULL ||
			list_member(list_copy_tail(names, foreach_current_index(cell) + 1), lfirst(cell)))
			ereport(ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
					errmsg("view %s has no column \"%s\", or key names it twice",
						   rs_relation_label(view), strVal(lfirst(cell))),
					errhint("Write the names in key as they are stored, without SQL quotes."));
		if (!rs_can_be_key(column))
			ereport(
				ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("column \"%s\" of view %s cannot be a part of the key", strVal(lfirst(cell)),
					   rs_relation_label(view)),
				errdetail("A key cannot be an array, a row, money or a type like regclass, and its "
						  "collation must be deterministic."),
				errhint("Convert the column in the view."));
		values =
			lappend(values, makeNullConst(getBaseType(column->atttypid), -1, column->attcollation));
	}
	return rs_key_codec_create(rs_columns_like(values))->columns;
}

List *
rs_add_fixed_settings(List *settings, Oid owner)
{
	/* A function that runs as a superuser must not find another role's objects by their names. */
	if (rs_may_be_superuser(owner))
		settings = lappend(
			settings, makeDefElem("search_path", (Node *) makeString("pg_catalog, pg_temp"), -1));
	/* JIT can take a second even for one key.  A new policy must raise an error, not hide rows. */
	settings = lappend(settings, makeDefElem("jit", (Node *) makeString("off"), -1));
	return lappend(settings, makeDefElem("row_security", (Node *) makeString("off"), -1));
}

List *
rs_derived_settings(int32 subscription)
{
	const RsRow *row = rs_subscription_row_for_writer_by_id(subscription);
	List *settings = NIL;

	rs_require_same(row != NULL, "of the subscription");
	if (!rs_row_isnull(row, RS_SUBSCRIPTION_SETTINGS))
		settings = rs_settings_of(rs_row_get(row, RS_SUBSCRIPTION_SETTINGS));
	return rs_add_fixed_settings(settings, rs_subscription_owner(row));
}
