/*-------------------------------------------------------------------------
 *
 * sort.c
 *	  Sort rows by a key, remove repeated keys, and search among keys.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/query/query.h"

#include "miscadmin.h"
#include "utils/datum.h"
#include "utils/typcache.h"

static Oid
less_than(Form_pg_attribute column)
{
	return lookup_type_cache(column->atttypid, TYPECACHE_LT_OPR)->lt_opr;
}

SortSupport
rs_key_order(TupleDesc columns, int width)
{
	SortSupport order = palloc0(sizeof(SortSupportData) * width);

	for (int i = 0; i < width; i++)
	{
		order[i].ssup_cxt = CurrentMemoryContext;
		order[i].ssup_collation = TupleDescAttr(columns, i)->attcollation;
		PrepareSortSupportFromOrderingOp(less_than(TupleDescAttr(columns, i)), &order[i]);
	}
	return order;
}

int
rs_compare_keys(const RsSorter *sorter, const TupleTableSlot *left, const TupleTableSlot *right)
{
	int result = 0;

	for (int i = 0; i < sorter->width && result == 0; i++)
		result = ApplySortComparator(left->tts_values[i], left->tts_isnull[i], right->tts_values[i],
									 right->tts_isnull[i], &sorter->order[i]);
	return result;
}

int
rs_merge_order(const RsSorter *sorter, const TupleTableSlot *left, const TupleTableSlot *right)
{
	Assert(left != NULL || right != NULL);
	if (left == NULL)
		return 1;
	if (right == NULL)
		return -1;
	return rs_compare_keys(sorter, left, right);
}

/* ------------------------------------------------------------------ sorters */

RsSorter *
rs_sorter_begin(TupleDesc columns, int width)
{
	RsSorter *sorter = palloc0(sizeof(RsSorter));
	AttrNumber *numbers = palloc(sizeof(AttrNumber) * width);
	Oid *operators = palloc(sizeof(Oid) * width);
	Oid *collations = palloc(sizeof(Oid) * width);

	for (int i = 0; i < width; i++)
	{
		numbers[i] = i + 1;
		operators[i] = less_than(TupleDescAttr(columns, i));
		collations[i] = TupleDescAttr(columns, i)->attcollation;
	}
	sorter->width = width;
	sorter->order = rs_key_order(columns, width);
	if (width == 0)
		sorter->unsorted = tuplestore_begin_heap(false, false, work_mem);
	else
		sorter->state =
			tuplesort_begin_heap(columns, width, numbers, operators, collations,
								 palloc0(sizeof(bool) * width), work_mem, NULL, TUPLESORT_NONE);
	sorter->row = MakeSingleTupleTableSlot(columns, &TTSOpsMinimalTuple);
	sorter->previous = MakeSingleTupleTableSlot(columns, &TTSOpsMinimalTuple);
	return sorter;
}

void
rs_sorter_add(TupleTableSlot *row, void *arg)
{
	RsSorter *sorter = arg;

	if (sorter->width == 0)
		tuplestore_puttupleslot(sorter->unsorted, row);
	else
		tuplesort_puttupleslot(sorter->state, row);
	sorter->count++;
}

TupleTableSlot *
rs_sorter_next(RsSorter *sorter)
{
	TupleTableSlot *previous = sorter->row;
	TupleTableSlot *row = sorter->previous;

	CHECK_FOR_INTERRUPTS();
	if (!sorter->is_sorted && sorter->width > 0)
		tuplesort_performsort(sorter->state);
	sorter->is_sorted = true;
	sorter->row = row;
	sorter->previous = previous;
	if (sorter->width == 0 ? !tuplestore_gettupleslot(sorter->unsorted, true, true, row)
						   : !tuplesort_gettupleslot(sorter->state, true, true, row, NULL))
		return NULL;
	slot_getallattrs(row);
	sorter->is_repeated = !TTS_EMPTY(previous) && rs_compare_keys(sorter, previous, row) == 0;
	return row;
}

void
rs_sorter_end(RsSorter *sorter)
{
	ExecDropSingleTupleTableSlot(sorter->row);
	ExecDropSingleTupleTableSlot(sorter->previous);
	if (sorter->width == 0)
		tuplestore_end(sorter->unsorted);
	else
		tuplesort_end(sorter->state);
}

static bool
has_null(const TupleTableSlot *row)
{
	for (int i = 0; i < row->tts_tupleDescriptor->natts; i++)
	{
		if (row->tts_isnull[i])
			return true;
	}
	return false;
}

static RsRows *
distinct_rows(const RsScope *scope, TupleDesc columns, List *inputs, bool keeps_nulls)
{
	RsRows *distinct;
	RsSorter *sorter;
	TupleTableSlot *next;
	ListCell *cell;

	/* Most runs have a single key. */
	if (list_length(inputs) == 1 && ((RsRows *) linitial(inputs))->count == 1 &&
		(keeps_nulls || !has_null(rs_rows_first(linitial(inputs)))))
		return linitial(inputs);
	distinct = rs_rows_create(scope, columns);
	if (inputs == NIL)
		return distinct;
	sorter = rs_sorter_begin(columns, columns->natts);
	foreach (cell, inputs)
	{
		rs_each_stored_row (row, lfirst(cell))
			rs_sorter_add(row, sorter);
		rs_rows_free(lfirst(cell));
	}
	while ((next = rs_sorter_next(sorter)) != NULL)
	{
		if (!sorter->is_repeated && (keeps_nulls || !has_null(next)))
			rs_rows_add(next, distinct);
	}
	rs_sorter_end(sorter);
	return distinct;
}

RsRows *
rs_rows_distinct(const RsScope *scope, TupleDesc columns, List *inputs)
{
	return distinct_rows(scope, columns, inputs, true);
}

RsRows *
rs_rows_distinct_complete(const RsScope *scope, TupleDesc columns, List *inputs)
{
	return distinct_rows(scope, columns, inputs, false);
}

/* --------------------------------------------------------------- sets of keys */

RsKeySet *
rs_key_set_create(RsRows *keys)
{
	RsKeySet *set = palloc(sizeof(RsKeySet));
	NullableDatum *next;

	set->width = keys->columns->natts;
	set->order = rs_key_order(keys->columns, set->width);
	set->count = keys->count;
	set->values = next = palloc0(sizeof(NullableDatum) * set->width * set->count);
	rs_each_stored_row (key, keys)
	{
		for (int i = 0; i < set->width; i++, next++)
		{
			Form_pg_attribute column = TupleDescAttr(keys->columns, i);

			next->isnull = key->tts_isnull[i];
			if (!next->isnull)
				next->value = datumCopy(key->tts_values[i], column->attbyval, column->attlen);
		}
	}
	return set;
}

static int
compare_in_set(const void *left_key, const void *right_key, void *arg)
{
	const NullableDatum *left = left_key;
	const NullableDatum *right = right_key;
	const RsKeySet *set = arg;
	int result = 0;

	for (int i = 0; i < set->width && result == 0; i++)
		result = ApplySortComparator(left[i].value, left[i].isnull, right[i].value, right[i].isnull,
									 &set->order[i]);
	return result;
}

bool
rs_key_set_has(const RsKeySet *set, const NullableDatum *key)
{
	return bsearch_arg(key, set->values, set->count, sizeof(NullableDatum) * set->width,
					   compare_in_set, (void *) set) != NULL;
}
