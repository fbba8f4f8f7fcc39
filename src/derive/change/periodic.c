/*-------------------------------------------------------------------------
 *
 * periodic.c
 *	  Find the keys that the passing of time has changed.
 *
 * Runs use the real now().  So each row of the target was computed with other values of the clock's
 * expressions, and these do not only grow: a run can have begun before the last periodic refresh,
 * and "now() - interval '1 month'" goes back on some nights.
 *
 * Therefore each run widens a stored span of each expression to its own value, in its own commit.
 * The invariant: a key that does not wait is right for some values within the spans.  A periodic
 * refresh maps the spans, together with its own values, and then begins new ones at these values.
 * A key that it does not find has the same rows for all values in the old spans, so the invariant
 * still holds.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/change/steps.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/guc.h"
#include "utils/timestamp.h"

/* -------------------------------------------------------------------- spans */

/* The work of an attempt. */
typedef struct Spans
{
	bool has_stored; /* they begin with the stored ones, and not only with this run's values */
	RsSpan *spans;   /* one per expression */
	SortSupport order;
	RsRows *keys; /* NULL: all keys */
} Spans;

static int
compare(const Const *left, const Const *right, SortSupport order)
{
	return ApplySortComparator(left->constvalue, left->constisnull, right->constvalue,
							   right->constisnull, order);
}

/* Extend each span so that it contains the value of its expression in this row. */
static void
widen(Spans *spans, const TupleTableSlot *row)
{
	for (int i = 0; i < row->tts_tupleDescriptor->natts; i++)
	{
		Form_pg_attribute column = TupleDescAttr(row->tts_tupleDescriptor, i);
		Const *value = makeNullConst(column->atttypid, -1, column->attcollation);
		RsSpan *span = &spans->spans[i];

		value->constisnull = row->tts_isnull[i];
		if (!value->constisnull)
			value->constvalue = datumCopy(row->tts_values[i], column->attbyval, column->attlen);
		if (span->low == NULL || compare(value, span->low, &spans->order[i]) < 0)
			span->low = value;
		if (span->high == NULL || compare(value, span->high, &spans->order[i]) > 0)
			span->high = value;
	}
}

/*
 * Compute the spans of this run's values, and of the stored ones if has_stored is set.  Those may
 * belong to an older view.  Then they raise an error, or do no harm.
 */
static void
find_spans(RsRun *run, void *arg)
{
	const RsClock *clock = &run->compiled->clock;
	TupleDesc columns = clock->codec->columns;
	RsRows *values = rs_rows_create(&run->scope, columns);
	Spans *spans = arg;

	rs_statement_read(&run->scope, "read the clock", clock->values, NULL, NULL, rs_rows_add,
					  values);
	if (spans->has_stored)
		rs_decode(clock->codec, run->progress.clock, values);
	spans->spans = palloc0(sizeof(RsSpan) * columns->natts);
	spans->order = rs_key_order(columns, columns->natts);
	rs_each_stored_row (row, values)
		widen(spans, row);
	rs_rows_free(values);
}

/* Return an array of texts, with a row of the lowest values and a row of the highest. */
static Datum
encode(const RsSpan *spans, int count)
{
	int nest_level = rs_use_portable_styles();
	Datum *texts = palloc0(sizeof(Datum) * 2 * count);
	bool *nulls = palloc(sizeof(bool) * 2 * count);

	for (int i = 0; i < 2 * count; i++)
	{
		const Const *value = i < count ? spans[i].low : spans[i - count].high;

		nulls[i] = value->constisnull;
		if (!nulls[i])
			texts[i] = CStringGetTextDatum(rs_encode_value(value->constvalue, value->consttype));
	}
	AtEOXact_GUC(false, nest_level);
	return PointerGetDatum(construct_md_array(texts, nulls, 2, (int[]){2, count}, (int[]){1, 1},
											  TEXTOID, -1, false, TYPALIGN_INT));
}

/* ------------------------------------------------------ periodic refreshes */

/* Make the run's result say when the next periodic refresh is due.  Return false if that is now. */
static bool
schedule(RsRun *run)
{
	const RsClock *clock = &run->compiled->clock;
	int64 age;

	rs_set_test_clock();
	age = GetCurrentTransactionStartTimestamp() - run->progress.periodic_at;
	/* If the last periodic refresh is in the future, the clock has been set back. */
	if (age < 0 || age >= clock->interval)
		return false;
	(void) rs_is_due(run, GetCurrentTimestamp() + clock->interval - age);
	return true;
}

bool
rs_periodic_is_due(RsRun *run)
{
	const RsClock *clock = &run->compiled->clock;

	/*
	 * A drain has only one periodic refresh.  It would never end if its work outlasts the interval.
	 */
	if (run->host != NULL && run->host->is_awaited && run->compiled->had_periodic_refresh)
		return false;
	return clock->interval > 0 && !schedule(run);
}

/* Add the keys of each expression whose value has changed, or set spans->keys to NULL. */
static void
map_spans(RsRun *run, void *arg)
{
	const RsCompiled *compiled = run->compiled;
	Spans *spans = arg;

	for (int i = 0; i < compiled->clock.codec->columns->natts && spans->keys != NULL; i++)
	{
		RsSpan span = spans->spans[i];

		if (compare(span.low, span.high, &spans->order[i]) == 0)
			continue;
		if (span.high->constisnull || !compiled->methods->map_span(run, i, span, spans->keys))
			spans->keys = NULL;
	}
}

static void
map_spans_within_limit(RsRun *run, void *spans)
{
	find_spans(run, spans);
	rs_take_shortcut(run, map_spans, spans);
}

RsRows *
rs_periodic_keys(RsRun *run)
{
	TupleDesc key = run->compiled->key->columns;
	Spans spans = {.has_stored = true};
	const ErrorData *error;

	if (run->compiled->clock.values == NULL || run->progress.clock == 0)
		return NULL;
	spans.keys = rs_rows_create(&run->scope, key);
	/* After an error, the write of all keys either succeeds or reports the cause. */
	error = rs_attempt(run, map_spans_within_limit, &spans);
	if (error != NULL)
		run->mapping_error = error;
	if (error != NULL || spans.keys == NULL)
		return NULL;
	return rs_rows_distinct(&run->scope, key, list_make1(spans.keys));
}

/*
 * Widen the stored spans, or begin new ones after a periodic refresh.  After an error, they are
 * unknown.  They then stay so until the next periodic refresh, which handles all keys.
 */
static void
store_spans(RsRun *run)
{
	const RsClock *clock = &run->compiled->clock;
	RsRunProgress *progress = &run->progress;
	Spans spans = {.has_stored = !run->is_periodic};
	Datum texts = 0;

	if (spans.has_stored && (progress->clock == 0 || RS_DEFECT("no_widening")))
		return;
	if (rs_attempt(run, find_spans, &spans) == NULL)
		texts = encode(spans.spans, clock->codec->columns->natts);
	progress->is_changed |=
		texts == 0 || progress->clock == 0 || !datum_image_eq(texts, progress->clock, false, -1);
	progress->clock = texts;
}

void
rs_note_clock(RsRun *run)
{
	if (run->is_periodic)
	{
		run->progress.periodic_at = GetCurrentTransactionStartTimestamp();
		run->progress.is_changed = run->compiled->had_periodic_refresh = true;
		(void) schedule(run);
	}
	if (run->result.has_run && run->compiled->clock.values != NULL)
		store_spans(run);
}
