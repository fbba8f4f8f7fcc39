/*-------------------------------------------------------------------------
 *
 * recorder.c
 *	  Find the columns that a subscription of ruststream.on_change follows.
 *
 * The subscription's row stores the columns twice: by number, so that they can be renamed, and
 * by name, because a restored table may number its columns differently.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "access/htup_details.h"
#include "catalog/dependency.h"
#include "catalog/pg_type.h"
#include "utils/array.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/*
 * Return the number of a source's column in a relation, which is the source or one of its
 * partitions. Return InvalidAttrNumber if the column was dropped.
 */
static AttrNumber
find_column(const RsRow *row, Datum name, Datum number, Oid relation)
{
	char *current = NameStr(*DatumGetName(name));

	if (!rs_subscription_is_copied(row))
	{
		HeapTuple tuple = SearchSysCacheAttNum(
			DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_SOURCE)), DatumGetInt16(number));

		if (!HeapTupleIsValid(tuple))
			return InvalidAttrNumber;
		current = pstrdup(NameStr(((Form_pg_attribute) GETSTRUCT(tuple))->attname));
		ReleaseSysCache(tuple);
	}
	return get_attnum(relation, current);
}

/* Find the columns that are listed by name and by number in the row.  Return their count. */
static int
find_columns(const RsRow *row, AttrNumber names, AttrNumber numbers, Oid relation,
			 AttrNumber *columns)
{
	Datum *name;
	Datum *number;
	int count;

	deconstruct_array(DatumGetArrayTypeP(rs_row_get(row, names)), NAMEOID, NAMEDATALEN, false,
					  TYPALIGN_CHAR, &name, NULL, &count);
	deconstruct_array(DatumGetArrayTypeP(rs_row_get(row, numbers)), INT2OID, sizeof(int16), true,
					  TYPALIGN_SHORT, &number, NULL, &count);
	for (int i = 0; i < count; i++)
		columns[i] = find_column(row, name[i], number[i], relation);
	return count;
}

bool
rs_recorder_bind(const RsRow *row, Oid relid, RsRecorder *recorder)
{
	List *sequences;

	memset(recorder, 0, sizeof(*recorder));
	recorder->subscription = DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID));
	recorder->queue = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE));
	sequences = getOwnedSequences(recorder->queue);
	if (sequences == NIL)
		return false;
	recorder->sequence = linitial_oid(sequences);
	recorder->key_count = find_columns(row, RS_SUBSCRIPTION_SOURCE_KEY,
									   RS_SUBSCRIPTION_SOURCE_KEY_NUMBERS, relid, recorder->key);
	for (int i = 0; i < recorder->key_count; i++)
	{
		Oid output;
		bool varlena;

		if (recorder->key[i] == InvalidAttrNumber)
			return false;
		recorder->key_type[i] = get_atttype(relid, recorder->key[i]);
		getTypeOutputInfo(recorder->key_type[i], &output, &varlena);
		fmgr_info_cxt(output, &recorder->key_output[i], CurrentMemoryContext);
	}
	recorder->every_column = rs_row_isnull(row, RS_SUBSCRIPTION_SOURCE_COLUMNS);
	if (!recorder->every_column)
	{
		recorder->columns = palloc(sizeof(AttrNumber) * MaxHeapAttributeNumber);
		recorder->column_count =
			find_columns(row, RS_SUBSCRIPTION_SOURCE_COLUMNS, RS_SUBSCRIPTION_SOURCE_COLUMN_NUMBERS,
						 relid, recorder->columns);
	}
	return true;
}
