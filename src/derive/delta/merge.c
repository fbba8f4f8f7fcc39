/*-------------------------------------------------------------------------
 *
 * merge.c
 *	  Add signed results to the rows of a partial aggregate.
 *
 * Only the holder of RS_LOCK_RUN writes a partial aggregate.  All results for one row are added up
 * before it is written, because a single term of a join can have rows that never existed.
 *
 * Counts and sums can be subtracted, but an "extreme", which is a minimum or a maximum, cannot.  If
 * its value is deleted, only the tables know the next best one.  Then we "reread" that group.
 *
 * An UPDATE removes a value and often adds it again.  So we count the "holders" of the best value
 * among the stored row and all results, whatever their signs.  No present row has a better value.
 * A stored row counts as one holder, although it may have more.  So if the sum is positive, some
 * present row has that value, and it is the extreme.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/store.h"
#include "derive/delta/delta.h"

#include "utils/fmgroids.h"
#include "utils/rel.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/numeric.h"
#include "utils/typcache.h"

/* If each reread scans a large table, one fill is better beyond this number. */
#define MOST_SCANS 1

/* Otherwise it is better beyond this number plus this part of all groups. */
#define MOST_REREADS 20
#define MOST_REREAD_PART 0.25

typedef struct Writer
{
	const RsScope *scope;
	const RsBlock *block;
	const RsSorter *results;
	RsStore *store;
	RsScan *scan;
	SortSupport orders; /* for a minimum or a maximum; the better value comes first */
	ScanKey search;
	RsRows *rereads; /* the first result of each row that has lost an extreme */
	int64 most_rereads;

	/* The row in progress. */
	MemoryContext context; /* for its values */
	TupleTableSlot *key;   /* its first result */
	Datum *values;
	bool *nulls;
	int64 *holders; /* for an extreme that is not NULL, at least so many rows have it */
} Writer;

static RsStore *
open_partial(const RsBlock *block)
{
	Oid *types = palloc(sizeof(Oid) * list_length(block->columns));

	for (int i = 0; i < list_length(block->columns); i++)
		types[i] = rs_partial_column(block, i)->type;
	return rs_store_open(
		&(RsStoreLayout){get_rel_name(block->relation), list_length(block->columns), types},
		RowExclusiveLock);
}

void
rs_partial_clear(const RsScope *scope, const RsBlock *block)
{
	RsStore *store = open_partial(block);
	RsScan *scan = rs_scan_open(store, rs_partial_index(block->name), scope->snapshot, 0);
	TupleTableSlot *row;

	rs_scan_search(scan, NULL);
	while ((row = rs_scan_next(scan)) != NULL)
		rs_store_delete(store, &row->tts_tid);
	rs_scan_close(scan);
	rs_store_close(store);
}

/* ------------------------------------------------------------------- adding */

static bool
is_finite(Datum number)
{
	return !numeric_is_nan(DatumGetNumeric(number)) && !numeric_is_inf(DatumGetNumeric(number));
}

/*
 * Add or subtract a value that is not NULL.  All values of a sum have one class, so they are all
 * finite, or all the same NaN or infinity.  In that case the sum is the value, whatever the sign:
 * subtracting infinity from itself would give NaN.
 */
static void
add_sum(Writer *writer, int column, Datum value, int sign)
{
	if (sign < 0 && is_finite(value))
		value = DirectFunctionCall1(numeric_uminus, value);
	if (!writer->nulls[column] && is_finite(value))
		value = DirectFunctionCall2(numeric_add, writer->values[column], value);
	writer->values[column] = value;
	writer->nulls[column] = false;
}

/* Add holders of a value that is not NULL, or remove them if their number is negative. */
static void
add_extreme(Writer *writer, int column, Datum value, int64 holders)
{
	Form_pg_attribute attribute = TupleDescAttr(RelationGetDescr(writer->store->table), column);
	/* The better value comes first, and any is better than NULL. */
	int order = ApplySortComparator(value, false, writer->values[column], writer->nulls[column],
									&writer->orders[column]);

	/* A row with 1.00 is no holder of 1.0, because the view would show other digits. */
	if (order == 0 &&
		datum_image_eq(value, writer->values[column], attribute->attbyval, attribute->attlen))
		writer->holders[column] += holders;
	else if (order < 0)
	{
		writer->values[column] = value;
		writer->nulls[column] = false;
		writer->holders[column] = holders;
	}
}

/* Add the aggregates of a stored row, or of a result, in which they follow the sign. */
static void
add_row(Writer *writer, const TupleTableSlot *row, bool is_result)
{
	const RsBlock *block = writer->block;
	int sign = is_result ? DatumGetInt32(row->tts_values[block->width]) : 1;
	int64 holders = 1;
	MemoryContext save = MemoryContextSwitchTo(writer->context);

	Assert(sign == 1 || sign == -1);
	/* This is exact for a change.  A fill or a reread has fewer holders, but removes none. */
	if (is_result)
		holders = sign * DatumGetInt64(row->tts_values[block->width + 1]);
	for (int i = block->width; i < list_length(block->columns); i++)
	{
		Form_pg_attribute attribute = TupleDescAttr(row->tts_tupleDescriptor, i + is_result);
		RsPartialKind kind = rs_partial_column(block, i)->kind;
		Datum value = row->tts_values[i + is_result];

		if (row->tts_isnull[i + is_result])
			continue;
		/* The value may be kept after the slot has moved on to its next row. */
		if (attribute->attlen == -1)
			value = PointerGetDatum(PG_DETOAST_DATUM_COPY(value));
		else
			value = datumCopy(value, attribute->attbyval, attribute->attlen);
		if (kind == RS_PARTIAL_COUNT)
			writer->values[i] =
				Int64GetDatum(DatumGetInt64(writer->values[i]) + sign * DatumGetInt64(value));
		else if (kind == RS_PARTIAL_SUM)
			add_sum(writer, i, value, sign);
		else
			add_extreme(writer, i, value, holders);
	}
	MemoryContextSwitchTo(save);
}

/* Begin the row for writer->key with the aggregates of no rows: 0 for a count, otherwise NULL. */
static void
clear_row(Writer *writer)
{
	const RsBlock *block = writer->block;

	MemoryContextReset(writer->context);
	for (int i = 0; i < list_length(block->columns); i++)
	{
		if (i < block->width)
		{
			writer->values[i] = writer->key->tts_values[i];
			writer->nulls[i] = writer->key->tts_isnull[i];
		}
		else
		{
			writer->values[i] = Int64GetDatum(0);
			writer->nulls[i] = rs_partial_column(block, i)->kind != RS_PARTIAL_COUNT;
		}
	}
}

/* ------------------------------------------------------------------ storing */

/* Return the stored version of the row in progress, or NULL. */
static TupleTableSlot *
find_stored(Writer *writer)
{
	ScanKey keys = writer->search;
	TupleTableSlot *row;

	for (int i = 0; i < writer->block->groups; i++)
	{
		const RsPartialColumn *column = rs_partial_column(writer->block, i);

		/* The SQL function create_partial indexes the hash of such a value. */
		if (TupleDescAttr(RelationGetDescr(writer->store->table), i)->attlen < 0)
			ScanKeyInit(&keys[i], i + 1, BTEqualStrategyNumber, F_INT4EQ,
						Int32GetDatum(rs_hash_datum(writer->values[i], writer->nulls[i],
													column->type, column->collation)));
		else if (writer->nulls[i])
			ScanKeyEntryInitialize(&keys[i], SK_ISNULL | SK_SEARCHNULL, i + 1, InvalidStrategy,
								   InvalidOid, InvalidOid, InvalidOid, 0);
		else
			ScanKeyEntryInitializeWithInfo(
				&keys[i], 0, i + 1, BTEqualStrategyNumber, InvalidOid, column->collation,
				&lookup_type_cache(column->type, TYPECACHE_EQ_OPR_FINFO)->eq_opr_finfo,
				writer->values[i]);
	}
	rs_scan_search(writer->scan, keys);
	/* The index lacks the classes, and different groups can have the same hashes. */
	while ((row = rs_scan_next(writer->scan)) != NULL)
	{
		if (rs_compare_keys(writer->results, row, writer->key) == 0)
			return row;
	}
	return NULL;
}

/* No count is negative or above that of the rows, and the sum of no rows is zero. */
static void
check_possible(const Writer *writer, int64 rows)
{
	MemoryContext save = MemoryContextSwitchTo(writer->context);

	for (int i = writer->block->width; i < list_length(writer->block->columns); i++)
	{
		RsPartialKind kind = rs_partial_column(writer->block, i)->kind;
		Datum value = writer->values[i];

		if ((kind == RS_PARTIAL_COUNT &&
			 (DatumGetInt64(value) < 0 || DatumGetInt64(value) > rows)) ||
			(kind == RS_PARTIAL_SUM && rows == 0 && !writer->nulls[i] && is_finite(value) &&
			 DatumGetBool(
				 DirectFunctionCall2(numeric_ne, value, NumericGetDatum(int64_to_numeric(0))))))
			ereport(ERROR, errcode(ERRCODE_DATA_CORRUPTED),
					errmsg("a partial aggregate has an impossible count or sum"));
	}
	MemoryContextSwitchTo(save);
}

/* Return true if an extreme may have no holder left. */
static bool
has_lost_extreme(const Writer *writer)
{
	for (int i = writer->block->width; i < list_length(writer->block->columns); i++)
	{
		if (rs_is_extreme_kind(rs_partial_column(writer->block, i)->kind) && !writer->nulls[i] &&
			writer->holders[i] <= 0)
			return true;
	}
	return false;
}

/* Replace the row in progress by what its block has now. */
static void
reread(Writer *writer)
{
	RsRows *rows = rs_rows_create(writer->scope, writer->key->tts_tupleDescriptor);
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream reread", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	Query *query = rs_partial_query(writer->block, (TupleDesc[RS_INPUTS]){NULL}, writer->key);

	rs_block_read(writer->scope, "compute a group again", writer->block,
				  rs_block_statement(writer->block, query, NULL), NULL, rs_rows_add, rows);
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
	rs_each_stored_row (row, rows)
	{
		if (rs_compare_keys(writer->results, row, writer->key) != 0)
			continue;
		clear_row(writer);
		add_row(writer, row, true);
	}
	rs_rows_free(rows);
}

/*
 * Write the row in progress in place of "stored", which may be NULL.  A row whose count reaches 0
 * is deleted, as GROUP BY returns no empty group.
 */
static void
store_row(Writer *writer, TupleTableSlot *stored)
{
	int64 rows = DatumGetInt64(writer->values[writer->block->width]);

	if (rows > 0 && stored != NULL)
		rs_store_update(writer->store, &stored->tts_tid, writer->values, writer->nulls);
	else if (rows > 0)
		rs_store_insert(writer->store, writer->values, writer->nulls);
	else if (stored != NULL)
		rs_store_delete(writer->store, &stored->tts_tid);
}

/* Add the stored row to the sum of the results, and write it back or leave it to reread_all. */
static void
end_row(Writer *writer)
{
	const RsBlock *block = writer->block;
	TupleTableSlot *stored = find_stored(writer);
	int64 rows;

	if (stored != NULL)
		add_row(writer, stored, false);
	Assert(rs_partial_column(block, block->width)->kind == RS_PARTIAL_COUNT);
	rows = DatumGetInt64(writer->values[block->width]);
	check_possible(writer, rows);
	if (rows > 0 && has_lost_extreme(writer))
		rs_rows_add(writer->key, writer->rereads);
	else
		store_row(writer, stored);
}

/* Compute and store the rows that have lost an extreme. */
static void
reread_all(Writer *writer)
{
	rs_each_stored_row (key, writer->rereads)
	{
		slot_getallattrs(ExecCopySlot(writer->key, key));
		clear_row(writer);
		reread(writer);
		store_row(writer, find_stored(writer));
	}
}

static SortSupport
orders_of(const RsBlock *block)
{
	SortSupport orders = palloc0(sizeof(SortSupportData) * list_length(block->columns));

	for (int i = block->width; i < list_length(block->columns); i++)
	{
		const RsPartialColumn *column = rs_partial_column(block, i);
		const TypeCacheEntry *type =
			lookup_type_cache(column->type, TYPECACHE_LT_OPR | TYPECACHE_GT_OPR);

		orders[i].ssup_cxt = CurrentMemoryContext;
		orders[i].ssup_collation = column->collation;
		if (column->kind == RS_PARTIAL_MIN)
			PrepareSortSupportFromOrderingOp(type->lt_opr, &orders[i]);
		else if (column->kind == RS_PARTIAL_MAX)
			PrepareSortSupportFromOrderingOp(type->gt_opr, &orders[i]);
	}
	return orders;
}

bool
rs_partial_add(const RsScope *scope, const RsBlock *block, RsSorter *results)
{
	int count = list_length(block->columns);
	Writer writer = {
		.scope = scope,
		.block = block,
		.results = results,
		.rereads = rs_rows_create(scope, results->row->tts_tupleDescriptor),
		.most_rereads = MOST_SCANS,
		.store = open_partial(block),
		.orders = orders_of(block),
		.search = palloc(sizeof(ScanKeyData) * block->groups),
		.context = AllocSetContextCreate(CurrentMemoryContext, "ruststream partial aggregate",
										 ALLOCSET_DEFAULT_SIZES),
		.key = MakeSingleTupleTableSlot(results->row->tts_tupleDescriptor, &TTSOpsMinimalTuple),
		.values = palloc(sizeof(Datum) * count),
		.nulls = palloc(sizeof(bool) * count),
		.holders = palloc0(sizeof(int64) * count)};
	TupleTableSlot *result = rs_sorter_next(results);
	bool is_complete;

	if (block->has_cheap_rereads)
		writer.most_rereads =
			MOST_REREADS + (int64) (MOST_REREAD_PART * writer.store->table->rd_rel->reltuples);
	writer.scan =
		rs_scan_open(writer.store, rs_partial_index(block->name), scope->snapshot, block->groups);
	/* The results are sorted, so those for one row are adjacent. */
	while (result != NULL && writer.rereads->count <= writer.most_rereads)
	{
		slot_getallattrs(ExecCopySlot(writer.key, result));
		clear_row(&writer);
		do
			add_row(&writer, result, true);
		while ((result = rs_sorter_next(results)) != NULL && results->is_repeated);
		end_row(&writer);
	}
	/* Rereads come last, because they would be wasted if the caller has to fill the block. */
	is_complete = writer.rereads->count <= writer.most_rereads;
	if (is_complete)
		reread_all(&writer);
	rs_rows_free(writer.rereads);
	rs_scan_close(writer.scan);
	rs_store_close(writer.store);
	ExecDropSingleTupleTableSlot(writer.key);
	MemoryContextDelete(writer.context);
	return is_complete;
}
