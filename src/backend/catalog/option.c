/*-------------------------------------------------------------------------
 *
 * option.c
 *	  Read and set the options of a subscription by name, and pass our catalogs' rows to SQL.
 *
 * src/options.txt has their defaults and allowed values.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "access/htup_details.h"
#include "catalog/pg_type_d.h"
#include "funcapi.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/timestamp.h"
#include "utils/typcache.h"

AttrNumber
rs_option_column(const char *name)
{
	AttrNumber column = get_attnum(rs_objects()->subscription, name);

	if (column <= InvalidAttrNumber || column > RS_MAX_NATTS)
		elog(ERROR, "a subscription has no option \"%s\"", name);
	return column;
}

bool
rs_option_is_set(const RsRow *row, const char *name)
{
	return !rs_row_isnull(row, rs_option_column(name));
}

/* Return the value of an option, or 0 if it is not set. */
static Datum
value_of(const RsRow *row, const char *name, Oid type)
{
	if (!rs_option_is_set(row, name))
		return (Datum) 0;
	Assert(get_atttype(rs_objects()->subscription, rs_option_column(name)) == type);
	return rs_row_get(row, rs_option_column(name));
}

bool
rs_option_boolean(const RsRow *row, const char *name)
{
	return DatumGetBool(value_of(row, name, BOOLOID));
}

int32
rs_option_integer(const RsRow *row, const char *name)
{
	return DatumGetInt32(value_of(row, name, INT4OID));
}

int64
rs_option_interval(const RsRow *row, const char *name)
{
	if (!rs_option_is_set(row, name))
		return 0;
	return rs_interval_microseconds(DatumGetIntervalP(value_of(row, name, INTERVALOID)), name, 0,
									RS_MAX_INTERVAL);
}

char *
rs_option_text(const RsRow *row, const char *name)
{
	if (!rs_option_is_set(row, name))
		return NULL;
	return TextDatumGetCString(value_of(row, name, TEXTOID));
}

static TupleDesc
row_type(Oid catalog)
{
	return lookup_rowtype_tupdesc_copy(get_rel_type_id(catalog), -1);
}

static NullableDatum
record_of(Oid catalog, const RsRow *row)
{
	TupleDesc descriptor = row_type(catalog);
	RsRow copy = *row; /* before PostgreSQL 17, heap_form_tuple takes no constant arrays */

	Assert(descriptor->natts <= (int) lengthof(copy.nulls));
	return (NullableDatum){HeapTupleGetDatum(heap_form_tuple(descriptor, copy.values, copy.nulls))};
}

NullableDatum
rs_subscription_record(const RsRow *row)
{
	return record_of(rs_objects()->subscription, row);
}

NullableDatum
rs_queue_record(const RsRow *row)
{
	return record_of(rs_objects()->queue, row);
}

bool
rs_is_same_row(Oid catalog, const RsRow *row, const RsRow *other)
{
	return DatumGetBool(OidFunctionCall2(F_RECORD_IMAGE_EQ, record_of(catalog, row).value,
										 record_of(catalog, other).value));
}

void
rs_set_options(RsRow *row, NullableDatum given, NullableDatum reset)
{
	NullableDatum arguments[] = {rs_subscription_record(row), given, reset};
	Datum record = rs_call_as_extension("with_options", lengthof(arguments), arguments).value;
	HeapTupleData tuple = {.t_data = DatumGetHeapTupleHeader(record)};

	tuple.t_len = HeapTupleHeaderGetDatumLength(tuple.t_data);
	heap_deform_tuple(&tuple, row_type(rs_objects()->subscription), row->values, row->nulls);
}

void
rs_check_options(RsRow *row)
{
	NullableDatum record = rs_subscription_record(row);

	(void) rs_call_as_extension("check_options", 1, &record);
}

char *
rs_subscription_group(const RsRow *row)
{
	if (rs_option_is_set(row, "group_name"))
		return rs_option_text(row, "group_name");
	return TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME));
}
