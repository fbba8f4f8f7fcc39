/*-------------------------------------------------------------------------
 *
 * long_values.c
 *	  Guess if a column has long values, without reading its table.
 *
 * A writer copies each recorded column into the log, even if it has changed only another one.
 *
 * Types such as bytea and jsonb are meant for long values, so they count as long even before they
 * have one.  But text is used for a status as well as for a document, so there the data decides.
 * The average width is not enough for that: it counts only the pointer to a value in a TOAST table.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

#include "access/relation.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_statistic.h"
#include "catalog/pg_type.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/syscache.h"

/* Values are long beyond this average of bytes, which is about the overhead of a log entry. */
#define LONG_AVERAGE 128

/* A single value is harmless up to so many bytes. */
#define LONG_VALUE 2048

/* This is more than the rounding error of frequencies, but less than one row of a usual sample. */
#define NO_ROWS 1e-6

/* Return true if a locked table has a TOAST table that is not empty. */
static bool
has_external_values(Oid relid)
{
	Relation table = relation_open(relid, NoLock);
	bool result = false;

	if (OidIsValid(table->rd_rel->reltoastrelid))
	{
		Relation toast = relation_open(table->rd_rel->reltoastrelid, AccessShareLock);

		result = RelationGetNumberOfBlocks(toast) > 0;
		relation_close(toast, AccessShareLock);
	}
	relation_close(table, NoLock);
	return result;
}

/* Return true if ANALYZE has listed all values that it saw.  It lists none above a kilobyte. */
static bool
has_only_common_values(Oid table, AttrNumber number)
{
	HeapTuple row = SearchSysCache3(STATRELATTINH, ObjectIdGetDatum(table), Int16GetDatum(number),
									BoolGetDatum(false));
	AttStatsSlot common;
	double rest;

	if (!HeapTupleIsValid(row))
		return false;
	rest = 1.0 - ((Form_pg_statistic) GETSTRUCT(row))->stanullfrac;
	if (get_attstatsslot(&common, row, STATISTIC_KIND_MCV, InvalidOid, ATTSTATSSLOT_NUMBERS))
	{
		for (int i = 0; i < common.nnumbers; i++)
			rest -= common.numbers[i];
		free_attstatsslot(&common);
	}
	ReleaseSysCache(row);
	return rest < NO_ROWS;
}

bool
rs_may_be_long(Oid table, AttrNumber number)
{
	const char *name = get_attname(table, number, false);
	Oid type;
	int32 typmod;
	Oid collation;
	char category;
	bool is_preferred;
	int32 limit;
	ListCell *cell;

	get_atttypetypmodcoll(table, number, &type, &typmod, &collation);
	type = getBaseTypeAndTypmod(type, &typmod);
	/* Numbers and addresses vary in size, but only a little. */
	if (get_typlen(type) > 0 || type == NUMERICOID || type == INETOID || type == CIDROID)
		return false;
	get_type_category_preferred(type, &category, &is_preferred);
	if (category == TYPCATEGORY_USER)
		return true;
	limit = type_maximum_size(type, typmod);
	foreach (cell, find_all_inheritors(table, AccessShareLock, NULL))
	{
		Oid part = lfirst_oid(cell);
		AttrNumber own = get_attnum(part, name);

		if (get_attavgwidth(part, own) > LONG_AVERAGE)
			return true;
		if ((limit < 0 || limit > LONG_VALUE) && has_external_values(part) &&
			!has_only_common_values(part, own))
			return true;
	}
	return false;
}
