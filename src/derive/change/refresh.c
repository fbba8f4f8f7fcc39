/*-------------------------------------------------------------------------
 *
 * refresh.c
 *	  Handle all keys, in one range per run.
 *
 * The ranges divide the values of one column of the key.  Their ends come from indexes, but any
 * ends would do, because the first range and the last have no limit.
 *
 * Each run stores the end of its range in the same commit as its writes, so a refresh continues
 * after a restart.  The ranges have different snapshots.  That is safe, because a change behind the
 * stored position is in the log like any other.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/change/steps.h"

#include "nodes/makefuncs.h"
#include "utils/datum.h"
#include "utils/guc.h"
#include "utils/timestamp.h"

#define FIRST_RANGE_ROWS 100

void
rs_refresh_request(RsRun *run, FullTransactionId origin_xid, bool may_cool_down)
{
	RsRunProgress *progress = &run->progress;
	FullTransactionId *wanted = &progress->refresh.origin_xid;
	bool *cools_down = &progress->refresh.cools_down;

	if (run->has_written_all)
		return;
	/* The finished ranges may have missed this change, so it needs another refresh. */
	if (progress->refresh.position != NULL)
	{
		wanted = &progress->refresh.next_origin_xid;
		cools_down = &progress->refresh.next_cools_down;
	}
	/* A refresh waits for a cooldown only if all its requests allow that. */
	if (FullTransactionIdIsValid(*wanted))
		*cools_down &= may_cool_down;
	else
		*cools_down = may_cool_down;
	if (!FullTransactionIdIsValid(progress->refresh.origin_xid))
		progress->refresh.since = GetCurrentTimestamp();
	*wanted = rs_older_xid(*wanted, origin_xid);
	/* The change may have removed the reason of a failure. */
	progress->retry_at = Min(progress->retry_at, GetCurrentTimestamp());
	progress->is_changed = true;
}

/* ------------------------------------------------------------------- ranges */

static Const *
constant(const RsCompiled *compiled, Datum value)
{
	Form_pg_attribute column = TupleDescAttr(compiled->key->columns, compiled->range_column);

	return makeConst(column->atttypid, -1, column->attcollation, column->attlen,
					 datumCopy(value, column->attbyval, column->attlen), false, column->attbyval);
}

/* Lower the end of a range, so that a table has about this many rows in it. */
static void
limit_range(RsRun *run, const RsKeyColumn *column, int64 rows, RsRange *range)
{
	RsSelect *select = rs_select_begin();
	Node *value =
		rs_column(select, rs_from_relation(select, column->relation, true), column->number);
	RsRows *found = rs_rows_create(&run->scope, rs_columns_like(list_make1(value)));
	const TupleTableSlot *row;

	Assert(rows > 0);
	rs_select_value(select, value);
	rs_select_range(select, value, *range);
	rs_select_order(select);
	rs_select_limit(select, rows - 1, 1);
	rs_statement_read(&run->scope, "find the end of a range",
					  rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL,
					  rs_rows_add, found);
	row = rs_rows_first(found);
	/* If the table has fewer values in the range, the end stays as it is. */
	if (row != NULL && !row->tts_isnull[0])
		range->upper = constant(run->compiled, row->tts_values[0]);
}

/* One run's part of a refresh.  "rows" is the intended size of the range, not a count. */
typedef struct Step
{
	RsRange range;
	int64 rows;
	RsRows *keys;
} Step;

/* Return the number of a table's rows that the planner expects in a range. */
static double
planned_rows(const RsKeyColumn *column, RsRange range)
{
	RsSelect *select = rs_select_begin();
	Node *value =
		rs_column(select, rs_from_relation(select, column->relation, true), column->number);
	RsStatement *statement;

	rs_select_value(select, value);
	rs_select_range(select, value, range);
	statement = rs_statement_of_tree(rs_select_end(select), NULL, NULL);
	return Max(rs_statement_plan(statement, 0)->planTree->plan_rows, 1);
}

/*
 * Return a range's share of the largest source.  Use the planner's estimate and not a count,
 * because the range's cost has the same error.
 */
static double
share_of(const RsCompiled *compiled, RsRange range)
{
	double most = 1;
	double in_range = 1;
	ListCell *cell;

	foreach (cell, compiled->range_columns)
	{
		double all;

		/* The target is no part of the view's cost, and may still be empty. */
		if (((RsKeyColumn *) lfirst(cell))->relation == compiled->target)
			continue;
		all = planned_rows(lfirst(cell), (RsRange){0});
		if (all > most)
		{
			most = all;
			in_range = planned_rows(lfirst(cell), range);
		}
	}
	return in_range / most;
}

/*
 * Return false if all ranges together cost far more than one pass.  Judge the second range, because
 * without statistics the planner expects a third of all rows in one that has only one limit.
 */
static bool
has_cheap_ranges(RsRun *run, const Step *first)
{
	const RsCompiled *compiled = run->compiled;
	RsRange second = {.column = first->range.column, .lower = first->range.upper};
	ListCell *cell;

	if (compiled->methods->is_selective == NULL)
		return true;
	foreach (cell, compiled->range_columns)
		limit_range(run, lfirst(cell), first->rows, &second);
	return compiled->methods->is_selective(run, second, share_of(compiled, second));
}

static void
judge_ranges(RsRun *run, void *has_ranges)
{
	Step first = {.range.column = run->compiled->range_column,
				  .rows = RS_LIMITED(FIRST_RANGE_ROWS)};
	ListCell *cell;

	foreach (cell, run->compiled->range_columns)
		limit_range(run, lfirst(cell), first.rows, &first.range);
	*(bool *) has_ranges = first.range.upper != NULL && has_cheap_ranges(run, &first);
}

bool
rs_refresh_has_ranges(RsRun *run)
{
	bool has_ranges = false;

	return rs_attempt(run, judge_ranges, &has_ranges) == NULL && has_ranges;
}

/*
 * Set step->range to the range after the stored position.  Begin again if a new definition has
 * chosen another column.  If ranges are expensive, the first one covers all keys.
 */
static void
choose_range(RsRun *run, void *arg)
{
	const RsCompiled *compiled = run->compiled;
	RsRefresh *refresh = &run->progress.refresh;
	char *position = refresh->position;
	Step *step = arg;
	ListCell *cell;

	step->range = (RsRange){.column = compiled->range_column};
	/* After an error, begin again, because the position may no longer be valid for its type. */
	refresh->position = NULL;
	if (position != NULL && refresh->column == compiled->range_column)
		step->range.lower =
			constant(compiled, rs_decode_value(compiled->key, compiled->range_column, position));
	refresh->position = position;
	foreach (cell, compiled->range_columns)
	{
		double pages;

		limit_range(run, lfirst(cell), step->rows, &step->range);
		if (position == NULL)
			refresh->total = Max(
				refresh->total, rs_estimate_rows(((RsKeyColumn *) lfirst(cell))->relation, &pages));
	}
	if (step->range.lower == NULL && step->range.upper != NULL && !has_cheap_ranges(run, step))
		step->range.upper = NULL;
}

static void
list_range(RsRun *run, void *arg)
{
	Step *step = arg;

	run->compiled->methods->list_range(run, step->range, step->keys);
}

/* Handle a range by a list of its keys.  Return the error if there is no such list. */
static ErrorData *
write_by_keys(RsRun *run, Step *step)
{
	const RsCompiled *compiled = run->compiled;
	const RsRefresh *refresh = &run->progress.refresh;
	ErrorData *error;
	RsRows *keys;

	step->keys = rs_rows_create(&run->scope, compiled->key->columns);
	error = rs_attempt(run, list_range, step);
	if (error != NULL)
		return error;
	keys = rs_distinct_keys(run, list_make1(step->keys));
	if (keys->count <= rs_short_run_keys(run))
		rs_write_or_add(run, keys, refresh->origin_xid, refresh->since);
	else
	{
		rs_waiting_add_keys(run, keys, RS_LANE_BULK, refresh->origin_xid, refresh->since);
		run->progress.added_by_range = true;
	}
	return NULL;
}

/*
 * Note that a range has been handled in this many microseconds, and with this many of CPU for its
 * reads.  End the refresh after the last range.  Otherwise store the position, and choose the size
 * of the next range.
 */
static void
advance(RsRun *run, const Step *step, int64 duration, int64 lookup_time)
{
	RsCompiled *compiled = run->compiled;
	RsRefresh *refresh = &run->progress.refresh;
	int nest_level;
	double time;

	refresh->rows += step->rows;
	refresh->duration += duration;
	refresh->lookup_time += lookup_time;
	if (step->range.upper == NULL)
	{
		rs_note_time_of_all(run, refresh->duration, refresh->lookup_time);
		/* Ranges list no keys, so they may have written keys that still count as failed. */
		if (OidIsValid(compiled->target))
			rs_waiting_hasten(run);
		rs_cooldown_after_refresh(run);
		rs_refresh_end(run);
		run->work.full_refreshes++;
		return;
	}
	nest_level = rs_use_portable_styles();
	refresh->position =
		rs_encode_value(step->range.upper->constvalue, step->range.upper->consttype);
	AtEOXact_GUC(false, nest_level);
	refresh->column = compiled->range_column;
	/* Even one row may take long, for example to plan.  Ranges must then not stay that small. */
	if (step->rows == 1)
		compiled->shortest_range = duration;
	time = Max(rs_batch_time(run), 3 * compiled->shortest_range);
	/*
	 * Aim at that time, but grow at most tenfold, because one range may have been unusually cheap.
	 */
	compiled->range_rows = Max(Min(step->rows * time / Max(duration, 1), step->rows * 10), 1);
}

bool
rs_refresh_is_due(RsRun *run)
{
	const RsRefresh *refresh = &run->progress.refresh;

	if (!FullTransactionIdIsValid(refresh->origin_xid) || !rs_is_due(run, run->progress.retry_at))
		return false;
	/* A cooldown delays only the first range, and one that has failed. */
	if (refresh->cools_down && (refresh->position == NULL || run->progress.failures > 0))
		return rs_cooldown_is_over(run, run->progress.bulk_cooldown);
	return true;
}

/* Return the size of the next range.  Without a target, its keys should make one batch. */
static int64
next_range_rows(const RsCompiled *compiled)
{
	if (compiled->methods->write_range == NULL)
		return compiled->pace.batch_keys;
	if (compiled->range_rows > 0)
		return compiled->range_rows;
	return FIRST_RANGE_ROWS;
}

void
rs_refresh_range(RsRun *run)
{
	const RsCompiled *compiled = run->compiled;
	bool writes_range = compiled->methods->write_range != NULL;
	Step step = {.rows = RS_LIMITED(next_range_rows(compiled))};
	TimestampTz began = rs_steady_now();
	int64 time_before = run->lookup_time;
	ErrorData *error;

	run->progress.is_changed = true;
	run->is_requested |= !run->progress.refresh.cools_down;
	error = rs_attempt(run, choose_range, &step);
	if (error == NULL && writes_range)
	{
		error = rs_write_range(run, step.range, run->progress.refresh.origin_xid);
		/* If a range fails, its keys show which of them is the cause. */
		if (error != NULL && !compiled->has_unstable_keys)
			error = write_by_keys(run, &step);
	}
	else if (error == NULL)
		error = write_by_keys(run, &step);
	if (error != NULL)
	{
		rs_require_current(run);
		rs_postpone(run, error);
		/* Each change ends the retry delay, so even a requested refresh must now cool down. */
		if (run->progress.failures > 0)
		{
			run->progress.refresh.cools_down = true;
			rs_cooldown_after_bulk(run);
		}
		return;
	}
	rs_end_postponement(run);
	/* A fallback has already ended the refresh. */
	if (!run->has_written_all)
		advance(run, &step, rs_steady_now() - began, run->lookup_time - time_before);
}
