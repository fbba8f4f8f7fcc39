/*-------------------------------------------------------------------------
 *
 * codec.c
 *	  Convert between rows and the texts in the log and in the set of waiting keys.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"
#include "backend/compat.h"

#include "catalog/pg_type_d.h"
#include "common/hashfn.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/typcache.h"

/* The number of keys in an entry that rs_log_keys makes. */
#define ENTRY_KEYS 1000

RsCodec *
rs_codec_create(TupleDesc columns, List *positions)
{
	RsCodec *codec = palloc(sizeof(RsCodec));
	ListCell *cell;

	codec->columns = columns;
	codec->positions = positions;
	codec->forms = palloc(sizeof(RsTextForm) * list_length(positions));
	foreach (cell, positions)
		rs_text_form_for_input(&codec->forms[foreach_current_index(cell)],
							   TupleDescAttr(columns, lfirst_int(cell) - 1)->atttypid);
	return codec;
}

bool
rs_is_key_type(Oid type)
{
	const TypeCacheEntry *entry = lookup_type_cache(type, TYPECACHE_LT_OPR | TYPECACHE_HASH_PROC);

	return OidIsValid(entry->lt_opr) && OidIsValid(entry->hash_proc);
}

RsCodec *
rs_key_codec_create(TupleDesc columns)
{
	List *positions = NIL;

	for (int i = 0; i < columns->natts; i++)
	{
		Oid type = TupleDescAttr(columns, i)->atttypid;

		if (!rs_is_key_type(type))
			ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
					errmsg("a key cannot be of type %s", format_type_be(type)),
					errdetail("Its values cannot be sorted and hashed."),
					errhint("Use another key, or convert it to another type."));
		positions = lappend_int(positions, i + 1);
	}
	return rs_codec_create(columns, positions);
}

/* ------------------------------------------------------------------ reading */

Datum
rs_decode_value(const RsCodec *codec, int index, const char *text)
{
	int nest_level;
	Datum value;

	Assert(index >= 0 && index < list_length(codec->positions));
	if (Array_nulls)
		return rs_value_from_text(&codec->forms[index], text);
	/* Without this setting, a NULL in an array would be read as a word. */
	nest_level = NewGUCNestLevel();
	rs_use_setting("array_nulls", "on");
	value = rs_value_from_text(&codec->forms[index], text);
	AtEOXact_GUC(false, nest_level);
	return value;
}

void
rs_decode(const RsCodec *codec, Datum texts, RsRows *rows)
{
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream texts", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	ArrayType *array = DatumGetArrayTypeP(texts);
	/* A source without recorded columns has one NULL per row. */
	int width = Max(list_length(codec->positions), 1);
	Datum *values = palloc0(sizeof(Datum) * codec->columns->natts);
	bool *nulls = palloc(sizeof(bool) * codec->columns->natts);
	Datum *elements;
	bool *is_null;
	int count;

	/*
	 * An entry has two dimensions and a waiting key has one, so the last is always the width.  A
	 * key without columns is an empty array.
	 */
	if (ARR_NDIM(array) == 0 && codec->positions == NIL)
		rs_rows_add_values(rows, values, nulls);
	else if (ARR_NDIM(array) == 0 || ARR_DIMS(array)[ARR_NDIM(array) - 1] != width)
		ereport(ERROR, errcode(ERRCODE_ARRAY_SUBSCRIPT_ERROR),
				errmsg("a recorded row does not have %d values", width));
	deconstruct_array(array, TEXTOID, -1, false, TYPALIGN_INT, &elements, &is_null, &count);
	memset(nulls, true, sizeof(bool) * codec->columns->natts);
	for (int first = 0; first < count; first += width)
	{
		for (int i = 0; i < list_length(codec->positions); i++)
		{
			int column = list_nth_int(codec->positions, i) - 1;

			nulls[column] = is_null[first + i];
			if (!nulls[column])
				values[column] =
					rs_decode_value(codec, i, TextDatumGetCString(elements[first + i]));
		}
		rs_rows_add_values(rows, values, nulls);
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
}

/* ------------------------------------------------------------------ writing */

char *
rs_encode_value(Datum value, Oid type)
{
	RsTextForm form;

	rs_text_form_for_output(&form, type);
	/* The padding of char(n) does not tell keys apart. */
	if (form.type == BPCHAROID)
		return TextDatumGetCString(DirectFunctionCall1(rtrim1, value));
	return rs_value_to_text(&form, value);
}

Datum
rs_encode_key(const TupleTableSlot *row, int width)
{
	Datum *texts = palloc0(sizeof(Datum) * width);

	for (int i = 0; i < width; i++)
	{
		if (!row->tts_isnull[i])
			texts[i] = CStringGetTextDatum(rs_encode_value(
				row->tts_values[i], TupleDescAttr(row->tts_tupleDescriptor, i)->atttypid));
	}
	return PointerGetDatum(construct_md_array(texts, row->tts_isnull, 1, &width, (int[]){1},
											  TEXTOID, -1, false, TYPALIGN_INT));
}

/* Hash the values and not their texts, so that equal keys such as 1.0 and 1.00 agree. */
int32
rs_hash_key(const TupleTableSlot *key)
{
	uint32 hash = 0;

	for (int i = 0; i < key->tts_tupleDescriptor->natts; i++)
	{
		Form_pg_attribute column = TupleDescAttr(key->tts_tupleDescriptor, i);
		TypeCacheEntry *type = lookup_type_cache(column->atttypid, TYPECACHE_HASH_PROC_FINFO);
		Datum part = UInt32GetDatum(0);

		if (!key->tts_isnull[i])
			part =
				FunctionCall1Coll(&type->hash_proc_finfo, column->attcollation, key->tts_values[i]);
		hash = hash_combine(hash, DatumGetUInt32(part));
	}
	return (int32) hash;
}

char *
rs_failure_id(Oid source, Datum texts)
{
	NullableDatum id = rs_derive_call_as_extension(
		"failure_id", 2,
		(NullableDatum[]){{ObjectIdGetDatum(source), !OidIsValid(source)}, {texts, texts == 0}});

	return TextDatumGetCString(id.value);
}

/* An array cannot hold empty arrays.  So in an entry, a key without columns is one NULL. */
static Datum
row_of_entry(const TupleTableSlot *key)
{
	if (key->tts_tupleDescriptor->natts > 0)
		return rs_encode_key(key, key->tts_tupleDescriptor->natts);
	return PointerGetDatum(construct_md_array((Datum[]){0}, (bool[]){true}, 1, (int[]){1},
											  (int[]){1}, TEXTOID, -1, false, TYPALIGN_INT));
}

void
rs_log_keys(int32 subscription, RsRows *keys)
{
	int nest_level = rs_use_portable_styles();
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream entry", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	TupleTableSlot *key = rs_rows_first(keys);

	while (key != NULL)
	{
		ArrayBuildStateArr *texts = initArrayResultArr(TEXTARRAYOID, TEXTOID, context, false);
		RsLogEntry entry = {.subscription = subscription,
							.kind = RS_ENTRY_KEYS,
							.is_bulk = true,
							.origin_xid = GetTopFullTransactionId()};

		for (; key != NULL && entry.rows < ENTRY_KEYS; key = rs_rows_next(keys), entry.rows++)
			accumArrayResultArr(texts, row_of_entry(key), false, TEXTARRAYOID, context);
		entry.values = makeArrayResultArr(texts, context, false);
		rs_log_append(list_make1(&entry));
		MemoryContextReset(context);
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
	AtEOXact_GUC(false, nest_level);
}
