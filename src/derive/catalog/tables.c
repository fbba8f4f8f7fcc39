/*-------------------------------------------------------------------------
 *
 * tables.c
 *	  Read the views' tables, and check the caller of their functions.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/catalog.h"

#include "catalog/partition.h"
#include "catalog/pg_class.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"

/* Without the extension, a table of this name could be another role's, with any columns. */
static List *
find_rows(const char *table, AttrNumber column, RegProcedure equal, Datum key)
{
	if (!rs_has_derive())
		return NIL;
	return rs_catalog_find_by_name(table, column, equal, key);
}

RsRow *
rs_subscription_row_for_writer(const char *name)
{
	return rs_only_row(
		find_rows("subscription", RS_SUBSCRIPTION_NAME, F_TEXTEQ, CStringGetTextDatum(name)));
}

RsRow *
rs_subscription_row_for_writer_by_id(int32 id)
{
	return rs_only_row(find_rows("subscription", RS_SUBSCRIPTION_ID, F_INT4EQ, Int32GetDatum(id)));
}

List *
rs_source_rows(int32 subscription_id)
{
	return find_rows("source", RS_SOURCE_SUBSCRIPTION_ID, F_INT4EQ, Int32GetDatum(subscription_id));
}

List *
rs_source_rows_of_table(Oid relid)
{
	return find_rows("source", RS_SOURCE_RELATION, F_OIDEQ, ObjectIdGetDatum(relid));
}

List *
rs_pending_rows_of_table(Oid relid)
{
	return find_rows("pending", RS_PENDING_RELATION, F_OIDEQ, ObjectIdGetDatum(relid));
}

bool
rs_has_pending_rows(void)
{
	return find_rows("pending", RS_PENDING_RELATION, F_OIDNE, ObjectIdGetDatum(InvalidOid)) != NIL;
}

bool
rs_has_derived_rows(void)
{
	return find_rows("derived", RS_DERIVED_SUBSCRIPTION_ID, F_INT4NE, Int32GetDatum(0)) != NIL;
}

RsRow *
rs_derived_row(int32 subscription_id)
{
	return rs_only_row(
		find_rows("derived", RS_DERIVED_SUBSCRIPTION_ID, F_INT4EQ, Int32GetDatum(subscription_id)));
}

RsRow *
rs_derived_row_of_target(Oid relid)
{
	return rs_only_row(find_rows("derived", RS_DERIVED_TARGET, F_OIDEQ, ObjectIdGetDatum(relid)));
}

List *
rs_derived_rows_of_view(Oid relid)
{
	return find_rows("derived", RS_DERIVED_VIEW, F_OIDEQ, ObjectIdGetDatum(relid));
}

/* Return true if a table, one of its partitions or one of its ancestors is a derived table. */
bool
rs_is_derived(Oid relid)
{
	List *tables;
	List *all_derived;
	ListCell *cell;

	if (!OidIsValid(relid))
		return false;
	tables = list_concat(find_all_inheritors(relid, NoLock, NULL), get_partition_ancestors(relid));
	all_derived = find_rows("derived", RS_DERIVED_TARGET, F_OIDNE, ObjectIdGetDatum(InvalidOid));
	foreach (cell, all_derived)
	{
		if (list_member_oid(tables, DatumGetObjectId(rs_row_get(lfirst(cell), RS_DERIVED_TARGET))))
			return true;
	}
	return false;
}

char *
rs_hold_schema_name(Oid schema)
{
	/* ALTER SCHEMA takes no lock on the schema, but it has to update this row. */
	(void) rs_catalog_execute("SELECT FROM pg_namespace WHERE oid = $1 FOR SHARE", 1,
							  (Oid[]){OIDOID}, (Datum[]){ObjectIdGetDatum(schema)}, NULL);
	AcceptInvalidationMessages();
	return get_namespace_name(schema);
}

char *
rs_table_phrase(Oid relid)
{
	return psprintf("%s %s",
					get_rel_relkind(relid) == RELKIND_MATVIEW ? "materialized view" : "table",
					rs_relation_label(relid));
}

const RsRow *
rs_check_member(int32 id)
{
	const RsRow *row = rs_subscription_row_by_id(id);

	if (row == NULL || !rs_subscription_has_runs(row))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("subscription %d of ruststream.on_change does not exist", id),
				errhint("Look up the name in the view ruststream.status."));
	if (!has_privs_of_role(GetUserId(), rs_subscription_owner(row)))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("must be a member of the owner of subscription \"%s\"",
					   TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME))),
				errhint("Use role %s, or a role that inherits its privileges.",
						rs_subscription_owner_name(row)));
	rs_require_derive();
	return row;
}
