/*-------------------------------------------------------------------------
 *
 * sort.c
 *	  Sort rows by a key, remove repeated keys, and search among keys.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/query/query.h"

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
rs_compare_keys(SortSupport order, int width, const Datum *left, const Datum *right)
{
	int result = 0;

	for (int i = 0; i < width && result == 0; i++)
		result = ApplySortComparator(left[i], false, right[i], false, &order[i]);
	return result;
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
	sorter->state =
		tuplesort_begin_heap(columns, width, numbers, operators, collations,
							 palloc0(sizeof(bool) * width), work_mem, NULL, TUPLESORT_NONE);
	sorter->row = MakeSingleTupleTableSlot(columns, &TTSOpsMinimalTuple);
	sorter->previous = MakeSingleTupleTableSlot(columns, &TTSOpsMinimalTuple);
	return sorter;
}

static bool
has_null(TupleTableSlot *row, int width)
{
	slot_getsomeattrs(row, width);
	for (int i = 0; i < width; i++)
	{
		if (row->tts_isnull[i])
			return true;
	}
	return false;
}

void
rs_sorter_add(TupleTableSlot *row, void *arg)
{
	RsSorter *sorter = arg;

	if (has_null(row, sorter->width))
		sorter->keyless++;
	else
	{
		tuplesort_puttupleslot(sorter->state, row);
		sorter->count++;
	}
}

TupleTableSlot *
rs_sorter_next(RsSorter *sorter)
{
	TupleTableSlot *previous = sorter->row;
	TupleTableSlot *row = sorter->previous;

	CHECK_FOR_INTERRUPTS();
	if (!sorter->is_sorted)
		tuplesort_performsort(sorter->state);
	sorter->is_sorted = true;
	sorter->row = row;
	sorter->previous = previous;
	if (!tuplesort_gettupleslot(sorter->state, true, true, row, NULL))
		return NULL;
	slot_getallattrs(row);
	sorter->is_repeated =
		!TTS_EMPTY(previous) &&
		rs_compare_keys(sorter->order, sorter->width, previous->tts_values, row->tts_values) == 0;
	return row;
}

void
rs_sorter_end(RsSorter *sorter)
{
	ExecDropSingleTupleTableSlot(sorter->row);
	ExecDropSingleTupleTableSlot(sorter->previous);
	tuplesort_end(sorter->state);
}

RsRows *
rs_rows_distinct(const RsScope *scope, TupleDesc columns, List *inputs)
{
	RsRows *distinct;
	RsSorter *sorter;
	TupleTableSlot *next;
	ListCell *cell;

	/* Most runs have a single key. */
	if (list_length(inputs) == 1 && ((RsRows *) linitial(inputs))->count == 1 &&
		!has_null(rs_rows_first(linitial(inputs)), columns->natts))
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
		if (!sorter->is_repeated)
			rs_rows_add(next, distinct);
	}
	rs_sorter_end(sorter);
	return distinct;
}

/* --------------------------------------------------------------- sets of keys */

RsKeySet *
rs_key_set_create(RsRows *keys)
{
	RsKeySet *set = palloc(sizeof(RsKeySet));
	Datum *next;

	set->width = keys->columns->natts;
	set->order = rs_key_order(keys->columns, set->width);
	set->count = keys->count;
	set->values = next = palloc(sizeof(Datum) * set->width * set->count);
	rs_each_stored_row (key, keys)
	{
		for (int i = 0; i < set->width; i++)
		{
			Form_pg_attribute column = TupleDescAttr(keys->columns, i);

			*next++ = datumCopy(key->tts_values[i], column->attbyval, column->attlen);
		}
	}
	return set;
}

static int
compare_in_set(const void *left, const void *right, void *set)
{
	return rs_compare_keys(((RsKeySet *) set)->order, ((RsKeySet *) set)->width, left, right);
}

bool
rs_key_set_has(const RsKeySet *set, const Datum *key)
{
	return bsearch_arg(key, set->values, set->count, sizeof(Datum) * set->width, compare_in_set,
					   (void *) set) != NULL;
}
