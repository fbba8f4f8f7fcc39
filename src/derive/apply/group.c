/*-------------------------------------------------------------------------
 *
 * group.c
 *	  Compare the rows of one key as multisets.
 *
 * A materialized view can have any number of rows for a key, and some may be identical.  Their
 * types need no order, so both sides are sorted by the "image" of a row: the bytes of its values.
 * A merge then cancels each row of the view against one identical row of the target.  This takes
 * n log n steps, and each sort or set of rows spills to disk beyond work_mem.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_type_d.h"
#include "libpq/pqformat.h"
#include "utils/memutils.h"

/* The rows that the view or the target has for the key. */
typedef struct Half
{
	TupleTableSlot *imaged; /* an image, and then the columns of its row */
	RsSorter *sorter;       /* of such rows */
	RsRows *unmatched;      /* the rows for which the other half has no copy left */
} Half;

struct RsGroup
{
	MemoryContext context;
	MemoryContext row_context;
	const RsComparer *comparer;
	Half view;
	Half target;
};

/* Return bytes that are equal for two rows exactly if rs_is_same_value holds for each column. */
static bytea *
image_of(const RsComparer *comparer, const TupleTableSlot *row)
{
	StringInfoData image;

	pq_begintypsend(&image);
	/* These columns exclude the target's ctid. */
	for (int i = 0; i < comparer->columns->natts; i++)
	{
		Form_pg_attribute column = TupleDescAttr(row->tts_tupleDescriptor, i);
		Datum value = row->tts_values[i];

		pq_sendbyte(&image, row->tts_isnull[i]);
		if (row->tts_isnull[i] || bms_is_member(i, comparer->stamps))
			continue;
		if (column->attbyval)
			pq_sendbytes(&image, (char *) &value, sizeof(Datum));
		else if (column->attlen > 0)
			pq_sendbytes(&image, DatumGetPointer(value), column->attlen);
		else
		{
			/* Only one side may be compressed.  The header separates the value from the next. */
			const struct varlena *plain = PG_DETOAST_DATUM(value);

			Assert(column->attlen == -1);
			pq_sendbytes(&image, (const char *) plain, VARSIZE(plain));
		}
	}
	return pq_endtypsend(&image);
}

static Half
begin_half(const RsScope *scope, TupleDesc columns)
{
	TupleDesc imaged = CreateTemplateTupleDesc(columns->natts + 1);

	TupleDescInitEntry(imaged, 1, "image", BYTEAOID, -1, 0);
	for (int i = 1; i <= columns->natts; i++)
		TupleDescCopyEntry(imaged, i + 1, columns, i);
	rs_finish_columns(imaged);
	return (Half){.imaged = MakeSingleTupleTableSlot(imaged, &TTSOpsVirtual),
				  .sorter = rs_sorter_begin(imaged, 1),
				  .unmatched = rs_rows_create(scope, columns)};
}

RsGroup *
rs_group_begin(const RsScope *scope, const RsComparer *comparer)
{
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream group", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	RsGroup *group = palloc(sizeof(RsGroup));

	group->context = context;
	group->row_context = AllocSetContextCreate(context, "ruststream image", ALLOCSET_DEFAULT_SIZES);
	group->comparer = comparer;
	group->view = begin_half(scope, comparer->columns);
	group->target = begin_half(scope, comparer->target_columns);
	MemoryContextSwitchTo(save);
	return group;
}

static void
add_row(const RsGroup *group, const Half *half, const TupleTableSlot *row)
{
	MemoryContext save = MemoryContextSwitchTo(group->row_context);
	TupleTableSlot *imaged = ExecClearTuple(half->imaged);
	int count = row->tts_tupleDescriptor->natts;

	imaged->tts_values[0] = PointerGetDatum(image_of(group->comparer, row));
	imaged->tts_isnull[0] = false;
	memcpy(imaged->tts_values + 1, row->tts_values, sizeof(Datum) * count);
	memcpy(imaged->tts_isnull + 1, row->tts_isnull, sizeof(bool) * count);
	MemoryContextSwitchTo(save);
	rs_sorter_add(ExecStoreVirtualTuple(imaged), half->sorter);
	MemoryContextReset(group->row_context);
}

void
rs_group_add_view_row(const RsGroup *group, const TupleTableSlot *row)
{
	add_row(group, &group->view, row);
}

void
rs_group_add_target_row(const RsGroup *group, const TupleTableSlot *row)
{
	add_row(group, &group->target, row);
}

static void
keep_unmatched(const Half *half, const TupleTableSlot *imaged)
{
	if (RS_DEFECT("ignore_copies") && half->sorter->is_repeated)
		return;
	rs_rows_add_values(half->unmatched, imaged->tts_values + 1, imaged->tts_isnull + 1);
}

void
rs_group_match(const RsGroup *group)
{
	const TupleTableSlot *view_row = rs_sorter_next(group->view.sorter);
	const TupleTableSlot *target_row = rs_sorter_next(group->target.sorter);

	while (view_row != NULL || target_row != NULL)
	{
		int order = rs_merge_order(group->view.sorter, view_row, target_row);

		if (order < 0)
			keep_unmatched(&group->view, view_row);
		else if (order > 0)
			keep_unmatched(&group->target, target_row);
		if (order <= 0)
			view_row = rs_sorter_next(group->view.sorter);
		if (order >= 0)
			target_row = rs_sorter_next(group->target.sorter);
	}
	rs_sorter_end(group->view.sorter);
	rs_sorter_end(group->target.sorter);
}

/* Any pairs would be right.  A pair becomes an update, which often needs no new index entries. */
bool
rs_group_next(const RsGroup *group, RsDifference *difference)
{
	*difference = (RsDifference){.view_row = rs_rows_next(group->view.unmatched),
								 .target_row = rs_rows_next(group->target.unmatched)};
	return difference->view_row != NULL || difference->target_row != NULL;
}

void
rs_group_end(RsGroup *group)
{
	rs_rows_free(group->view.unmatched);
	rs_rows_free(group->target.unmatched);
	MemoryContextDelete(group->context);
}
