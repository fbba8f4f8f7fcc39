/*-------------------------------------------------------------------------
 *
 * update.c
 *	  Bring the partial aggregates of a derived table to the snapshot of a run.
 *
 * Why the deltas are right
 *
 * A run holds exactly the changes between the last consumption of the log and its own snapshot
 * (change/run.h).  With deltas, an entry has either only old rows or only new ones, and no two rows
 * are merged.  So if old rows count as negative, the changes D of a table give: old table = new
 * table - D.  Count and sum are linear in each table of an inner join.  Multiply out the old join,
 * and subtract it from the new one.  What remains is one term for each non-empty set of changed
 * tables: their changes, joined to the present rows of the others, and negated if the set has an
 * even size.
 *
 * A "fill" computes a partial aggregate anew in the run's snapshot, and ignores the entries.  It is
 * needed after a change whose rows are not in the log, such as TRUNCATE.
 *
 * A partial aggregate is only a cache.  Unless progress.partials_id shows that the partial
 * aggregates were at the log's last consumed snapshot, runs read the real view until a fill
 * succeeds.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/delta/delta.h"

#include "access/relation.h"
#include "catalog/pg_type_d.h"
#include "common/hashfn.h"
#include "nodes/makefuncs.h"
#include "utils/datum.h"
#include "utils/guc.h"
#include "utils/rel.h"
#include "utils/timestamp.h"

/* After an error, a fill waits this many times as long as the last one took. */
#define FILL_COOLDOWN_FACTOR 4
#define FAILED_FILL_COOLDOWN USECS_PER_MINUTE

/* -------------------------------------------------------------- signed rows */

/*
 * Describe rows that have each recorded column under its number in the table, and then a sign.  So
 * the block's expressions can read them in place of the table.  The gaps are NULL integers.
 */
static TupleDesc
signed_columns(const RsSource *source)
{
	int count = source->recorded != NIL ? llast_int(source->recorded) + 1 : 1;
	List *values = NIL;
	ListCell *cell;

	while (list_length(values) < count)
		values = lappend(values, makeNullConst(INT4OID, -1, InvalidOid));
	foreach (cell, source->recorded)
	{
		Form_pg_attribute column =
			TupleDescAttr(source->codec->columns, foreach_current_index(cell));

		lfirst(list_nth_cell(values, lfirst_int(cell) - 1)) =
			makeNullConst(column->atttypid, column->atttypmod, column->attcollation);
	}
	return rs_columns_like(values);
}

/* Add a source's old rows if "sign" is -1, or else its new ones. */
static void
add_signed(RsRun *run, const RsSource *source, int sign, RsRows *result)
{
	RsRows *rows = rs_changed_rows(run, source, sign < 0);
	int count = result->columns->natts;
	Datum *values = palloc0(sizeof(Datum) * count);
	bool *nulls = memset(palloc(sizeof(bool) * count), true, sizeof(bool) * count);
	ListCell *cell;

	if (rows == NULL)
		return;
	values[count - 1] = Int32GetDatum(sign);
	nulls[count - 1] = false;
	rs_each_stored_row (row, rows)
	{
		foreach (cell, source->recorded)
		{
			values[lfirst_int(cell) - 1] = row->tts_values[foreach_current_index(cell)];
			nulls[lfirst_int(cell) - 1] = row->tts_isnull[foreach_current_index(cell)];
		}
		rs_rows_add_values(result, values, nulls);
	}
	rs_rows_free(rows);
}

/* -------------------------------------------------------------------- terms */

/*
 * Add the results of the term for a set of tables, in which bit i stands for changes[i].  The empty
 * set gives the whole partial aggregate.
 */
static void
read_term(RsRun *run, const RsPartials *partials, RsBlock *block, int set, RsRows **changes,
		  RsSorter *results)
{
	RsRows *inputs[RS_INPUTS] = {NULL};

	for (int i = 0; i < RS_INPUTS; i++)
	{
		if ((set & (1 << i)) != 0)
			inputs[i] = changes[i];
	}
	/* n tables have 2^n sets, so build a statement only when it is needed, and keep it. */
	if (block->statements[set] == NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(partials->context);
		TupleDesc changed[RS_INPUTS] = {NULL};

		for (int i = 0; i < RS_INPUTS; i++)
		{
			if (inputs[i] != NULL)
				changed[i] = CreateTupleDescCopy(inputs[i]->columns);
		}
		block->statements[set] =
			rs_block_statement(block, rs_partial_query(block, changed, NULL), changed);
		MemoryContextSwitchTo(save);
	}
	rs_block_read(&run->scope, set == 0 ? "fill a partial aggregate" : "compute deltas", block,
				  block->statements[set], inputs, rs_sorter_add, results);
}

/*
 * Move the bounds to their wanted values, one after the other, and add the results for the rows
 * that cross them.
 */
static void
move_bounds(RsRun *run, const RsPartials *partials, const RsBlock *block, RsSorter *results)
{
	for (int i = 0; i < list_length(block->bounds); i++)
	{
		RsBlockBound *bound = list_nth(block->bounds, i);
		int sign = rs_bound_direction(bound);
		RsStatement **statement = sign > 0 ? &bound->entering : &bound->leaving;

		if (sign == 0 || (sign < 0 && RS_DEFECT("rows_never_expire")))
			continue;
		if (*statement == NULL)
		{
			MemoryContext save = MemoryContextSwitchTo(partials->context);

			*statement = rs_block_statement(block, rs_crossing_query(block, i, sign), NULL);
			MemoryContextSwitchTo(save);
		}
		rs_block_read(&run->scope, "compute deltas of the clock", block, *statement, NULL,
					  rs_sorter_add, results);
		bound->applied = bound->wanted;
	}
}

/* Return false if a bound has become NULL, or was so.  All rows then leave or enter. */
static bool
can_move_bounds(const RsBlock *block)
{
	ListCell *cell;

	foreach (cell, block->bounds)
	{
		const RsBlockBound *bound = lfirst(cell);

		if (bound->applied.isnull != bound->wanted.isnull)
			return false;
	}
	return true;
}

/*
 * Replace all rows of a partial aggregate.  The snapshot advances twice: the deletion must see what
 * this run has written already, and rs_partial_add must not see the deleted rows.
 */
static void
fill_block(RsRun *run, const RsPartials *partials, RsBlock *block)
{
	RsSorter *results = rs_sorter_begin(rs_partial_result(block), block->width);
	int nest_level = NewGUCNestLevel();

	for (int i = 0; i < list_length(block->bounds); i++)
	{
		RsBlockBound *bound = list_nth(block->bounds, i);

		bound->applied = bound->wanted;
	}
	/* The planner expects as many classes as values, so it would sort all rows of the block. */
	rs_use_setting("enable_sort", "off");
	rs_scope_advance(&run->scope);
	rs_partial_clear(&run->scope, block);
	rs_scope_advance(&run->scope);
	read_term(run, partials, block, 0, (RsRows *[RS_INPUTS]){NULL}, results);
	AtEOXact_GUC(false, nest_level);
	(void) rs_partial_add(&run->scope, block, results);
	rs_sorter_end(results);
}

/*
 * Apply the run's changes to a partial aggregate.  If both tables of a join have changed, and A and
 * B are their present rows, the terms are dA * B + A * dB - dA * dB.
 */
static void
change_block(RsRun *run, const RsPartials *partials, RsBlock *block)
{
	RsRows *changes[RS_INPUTS] = {NULL};
	int changed = 0;
	ListCell *cell;

	Assert(list_length(block->tables) <= RS_INPUTS);
	foreach (cell, block->tables)
	{
		const RsSource *source = rs_source_of(run->compiled, lfirst_oid(cell));
		int i = foreach_current_index(cell);

		changes[i] = rs_rows_create(&run->scope, signed_columns(source));
		add_signed(run, source, 1, changes[i]);
		add_signed(run, source, -1, changes[i]);
		if (changes[i]->count > 0)
			changed |= 1 << i;
	}
	if (changed != 0 || block->bounds != NIL)
	{
		RsSorter *results = rs_sorter_begin(rs_partial_result(block), block->width);
		bool is_complete;

		/* This visits each non-empty subset of the bits in "changed". */
		for (int set = changed; set != 0; set = (set - 1) & changed)
		{
			if ((set & (set - 1)) == 0 || !RS_DEFECT("missing_term"))
				read_term(run, partials, block, set, changes, results);
		}
		move_bounds(run, partials, block, results);
		is_complete = rs_partial_add(&run->scope, block, results);
		rs_sorter_end(results);
		if (!is_complete)
			fill_block(run, partials, block);
	}
	for (int i = 0; i < list_length(block->tables); i++)
		rs_rows_free(changes[i]);
}

static void
fill_all(RsRun *run, void *arg)
{
	RsPartials *partials = arg;
	Datum bounds = rs_bounds_begin(&run->scope, partials, 0);
	ListCell *cell;

	foreach (cell, partials->blocks)
		fill_block(run, partials, lfirst(cell));
	/*
	 * The planner evaluates the rewritten view's expressions for unmatched rows, even if there is
	 * no such row.  If that raises an error, let it fail the fill, so that runs read the real view.
	 */
	(void) rs_statement_plan(rs_statement_of_tree(partials->view, NULL, NULL), 0);
	run->progress.partial_bounds = bounds;
}

static void
change_all(RsRun *run, void *arg)
{
	RsPartials *partials = arg;
	RsRunProgress *progress = &run->progress;
	Datum bounds = rs_bounds_begin(&run->scope, partials, progress->partial_bounds);
	ListCell *cell;

	foreach (cell, partials->blocks)
	{
		if (can_move_bounds(lfirst(cell)))
			change_block(run, partials, lfirst(cell));
		else
			fill_block(run, partials, lfirst(cell));
	}
	progress->is_changed |=
		bounds != 0 && !datum_image_eq(bounds, progress->partial_bounds, false, -1);
	progress->partial_bounds = bounds;
}

/* Return true if the run may read the view.  An idle run moves no bound, so it writes nothing. */
static bool
may_read_view(RsRun *run, const RsConsumed *consumed)
{
	return consumed->entries > 0 || run->progress.has_waiting ||
		   FullTransactionIdIsValid(run->progress.refresh.origin_xid) || rs_periodic_is_due(run);
}

/* The terms can be far larger than the join itself, for example if the same rows change often. */
static void
change_within_limit(RsRun *run, void *partials)
{
	rs_take_shortcut(run, change_all, partials);
}

/* -------------------------------------------------------------------- state */

/*
 * Return a number other than 0 that changes if a partial aggregate gets another definition, or
 * another file, as from a REFRESH.
 */
static int64
identity_of(const RsPartials *partials)
{
	uint64 hash = RS_DEFECT("ignore_definition") ? 0 : partials->fingerprint;
	ListCell *cell;

	foreach (cell, partials->blocks)
	{
		Relation relation = relation_open(((RsBlock *) lfirst(cell))->relation, RowExclusiveLock);

		hash = hash_combine64(hash, relation->rd_rel->relfilenode);
		relation_close(relation, NoLock);
	}
	return (int64) (hash | 1);
}

/*
 * Do some work on the partial aggregates, and return its error or NULL.  They are only a cache, so
 * the run continues with a warning.  But a conflict or a changed definition is raised as an error,
 * because the run then has to be repeated.  It is no fault if a large change exceeds the limit.
 */
static ErrorData *
attempt(RsRun *run, void (*work)(RsRun *run, void *arg), RsPartials *partials)
{
	ErrorData *error;

	run->shortcut = RS_SHORTCUT_OK;
	error = rs_attempt(run, work, partials);
	if (error == NULL)
		return NULL;
	rs_require_current(run);
	if (rs_is_conflict(error))
		ReThrowError(error);
	if (run->shortcut == RS_SHORTCUT_SLOW)
		return error;
	ereport(WARNING,
			errmsg("could not keep the partial aggregates of derived table %s: %s",
				   rs_relation_label(run->compiled->target), error->message),
			errdetail(
				"Runs read the view itself until the partial aggregates have been filled again."));
	run->progress.partial_error = error->message;
	return error;
}

/*
 * Try to fill all partial aggregates.  Even a success sets the cooldown, so that deltas which keep
 * failing do not cause a fill in each run.
 */
static void
fill(RsRun *run, RsPartials *partials)
{
	RsRunProgress *progress = &run->progress;
	TimestampTz began = rs_steady_now();
	bool is_filled = attempt(run, fill_all, partials) == NULL;

	progress->fill_at = GetCurrentTimestamp() + FILL_COOLDOWN_FACTOR * (rs_steady_now() - began);
	if (!is_filled)
		progress->fill_at += FAILED_FILL_COOLDOWN;
	progress->is_changed = true;
	if (!is_filled)
		return;
	progress->partials_id = identity_of(partials);
	progress->partial_error = NULL;
}

bool
rs_partials_update(RsRun *run, RsPartials *partials, const RsConsumed *consumed)
{
	RsRunProgress *progress = &run->progress;
	bool may_fill = run->host != NULL && !partials->is_detaching;
	bool is_current = progress->partials_id == identity_of(partials) && !consumed->has_gap &&
					  !partials->is_detaching;
	bool was_slow = false;
	const ErrorData *error = NULL;

	/*
	 * A run without a host is a part of the caller's transaction, whose snapshot may show rows
	 * whose triggers have not fired yet.  So it can neither apply deltas nor fill.  If it consumes
	 * entries, the partial aggregates miss them, and become invalid.
	 */
	if (run->host == NULL)
		is_current &= consumed->entries == 0;
	else if (is_current &&
			 (run->changes != NIL || (partials->bounds != NIL && may_read_view(run, consumed))))
	{
		error = attempt(run, change_within_limit, partials);
		is_current = error == NULL;
		was_slow = run->shortcut == RS_SHORTCUT_SLOW;
	}
	if (!is_current)
	{
		progress->is_changed |= progress->partials_id != 0;
		progress->partials_id = 0;
		/* A gap in the log and slow deltas are not failures, so their fill ignores the cooldown. */
		if (may_fill && (consumed->has_gap || was_slow || rs_is_due(run, progress->fill_at)))
			fill(run, partials);
	}
	rs_scope_advance(&run->scope);
	partials->is_used = run->host != NULL && progress->partials_id != 0;
	return error != NULL && error->sqlerrcode == ERRCODE_DATA_CORRUPTED;
}
