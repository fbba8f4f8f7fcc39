/*-------------------------------------------------------------------------
 *
 * consume.c
 *	  Consume the log, map its entries to keys, and handle these by the chosen strategy.
 *
 * If a run writes all its keys in its own snapshot, a derived table then equals its view at that
 * snapshot.  core/strategy.c decides if that takes too long.  Workers, "consistent" and run_pending
 * all go through consume_and_write, and differ in whether they may leave work to later runs.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/change/steps.h"

#include "utils/timestamp.h"

/* The keys of a run. */
typedef struct Keys
{
	RsConsumed consumed;
	RsRows *live;         /* the keys of small changes, distinct and sorted */
	RsRows *bulk;         /* the same for large changes; a key can be in both */
	bool clock_wants_all; /* a periodic refresh needs all keys */
} Keys;

/* Return the union of sets of keys, each of which is distinct and sorted. */
static RsRows *
unite(RsRun *run, List *sets)
{
	if (list_length(sets) == 1)
		return linitial(sets);
	return rs_distinct_keys(run, sets);
}

/*
 * Return true if the target is a total whose partial aggregates this run can use.  No mapping finds
 * the key of a total, because that key has no columns.  But the key is as cheap to write as any
 * other, so a change needs no refresh.
 */
static bool
is_cheap_total(const RsRun *run)
{
	return run->compiled->is_total && run->host != NULL && run->progress.partials_id != 0;
}

/* Return a set with the only key of a total. */
static RsRows *
key_of_total(RsRun *run)
{
	RsRows *keys = rs_rows_create(&run->scope, run->compiled->key->columns);

	Assert(keys->columns->natts == 0);
	rs_rows_add_values(keys, NULL, NULL);
	return keys;
}

/* Read the log.  Return false if there is nothing to do. */
static bool
read_log(RsRun *run, Keys *keys)
{
	keys->consumed = rs_read_changes(run, true);
	/* Without entries, no transaction has caused the work that may follow. */
	if (keys->consumed.entries == 0)
	{
		keys->consumed.origin_xid = RS_PERIODIC_XID;
		keys->consumed.oldest = GetCurrentTimestamp();
	}
	/* Writes read the partial aggregates, so these must be brought up to date first. */
	if (run->compiled->has_partials &&
		run->compiled->methods->update_partials(run, &keys->consumed))
	{
		keys->consumed.wants_all = true;
		rs_note_reason(run, RS_REFRESH_PARTIALS);
	}
	else if (is_cheap_total(run) && !keys->consumed.has_gap)
		keys->consumed.wants_all = false;
	else if (keys->consumed.has_untraced)
		rs_note_reason(run, RS_REFRESH_UNTRACED);
	run->is_periodic = rs_periodic_is_due(run);
	run->has_consumed = keys->consumed.entries > 0 || run->is_periodic;
	return run->has_consumed;
}

/*
 * Fill keys->live and keys->bulk.  Each RsChanges is judged by its own number of keys, so that a
 * bulk load of one source does not delay a small change of another.
 */
static void
map_all(RsRun *run, Keys *keys)
{
	List *sets = NIL;
	List *live = NIL;
	List *bulk = NIL;
	ListCell *cell;

	foreach (cell, run->changes)
	{
		sets = lappend(sets, rs_try_map_changes(run, lfirst(cell), &keys->consumed));
		/* After a failed mapping, any row of a target may be stale. */
		if (llast(sets) == NULL && OidIsValid(run->compiled->target))
		{
			keys->consumed.wants_all = true;
			rs_note_reason(run,
						   run->shortcut == RS_SHORTCUT_SLOW ? RS_REFRESH_SLOW : RS_REFRESH_FAILED);
			break;
		}
	}
	if (is_cheap_total(run) && !keys->consumed.wants_all)
		sets = list_make1(key_of_total(run));
	else if (run->is_periodic)
	{
		sets = lappend(sets, rs_periodic_keys(run));
		keys->clock_wants_all = llast(sets) == NULL;
		if (keys->clock_wants_all)
			rs_note_reason(run, RS_REFRESH_PERIODIC);
	}
	foreach (cell, sets)
	{
		RsRows *found = lfirst(cell);

		if (found != NULL && found->count > Max(rs_short_run_keys(run), RS_LIVE_KEYS))
			bulk = lappend(bulk, found);
		else if (found != NULL && found->count > 0)
			live = lappend(live, found);
	}
	keys->live = unite(run, live);
	keys->bulk = unite(run, bulk);
	run->due_keys += keys->live->count + keys->bulk->count;
}

/* Add all keys of on_change.  A separate refresh would call the function twice for changed keys. */
static void
add_all_keys(RsRun *run, Keys *keys)
{
	RsRows *all = rs_rows_create(&run->scope, run->compiled->key->columns);

	run->compiled->methods->list_range(run, (RsRange){0}, all);
	keys->bulk = rs_distinct_keys(run, list_make2(all, keys->bulk));
}

/* Return true if the last runs have shown that the keys are not worth finding. */
static bool
skips_shortcuts(const RsRun *run)
{
	rs_run_measurements measured = rs_measure_shortcut(run, RS_SHORTCUT_OK);

	measured.slow_runs = run->progress.fallback.slow_runs;
	return rs_choose_strategy(&measured) == RS_STRATEGY_FALLBACK;
}

/* Find the keys of the consumed entries.  A run that cannot be split gets all of them as live. */
static void
find_keys(RsRun *run, Keys *keys)
{
	bool has_target = OidIsValid(run->compiled->target);

	/* The partial aggregates have dealt with their own errors. */
	run->shortcut = RS_SHORTCUT_OK;
	if (skips_shortcuts(run))
	{
		run->shortcut = RS_SHORTCUT_SKIPPED;
		keys->consumed.wants_all = true;
		keys->live = keys->bulk = unite(run, NIL);
		return;
	}
	if (rs_may_split(run))
	{
		map_all(run, keys);
		return;
	}
	/* The whole view needs no keys. */
	if (has_target && keys->consumed.wants_all)
	{
		keys->live = keys->bulk = unite(run, NIL);
		return;
	}
	map_all(run, keys);
	if (!has_target && keys->consumed.wants_all)
		add_all_keys(run, keys);
	if (keys->bulk->count > 0)
	{
		keys->live = unite(run, list_make2(keys->live, keys->bulk));
		keys->bulk = unite(run, NIL);
	}
}

/* Collect the input of rs_choose_strategy. */
static rs_run_measurements
measure(const RsRun *run, const Keys *keys)
{
	const RsCompiled *compiled = run->compiled;
	rs_run_measurements measured = rs_measure_shortcut(run, run->shortcut);
	double pages;

	measured.wants_all = keys->consumed.wants_all;
	measured.timeout = compiled->subscription->timeout;
	measured.keys = keys->live->count + keys->bulk->count;
	measured.has_large_change = keys->bulk->count > 0;
	measured.short_run_keys = rs_short_run_keys(run);
	/* A run that may be split leaves the clock to a separate refresh: see carry_out. */
	if (!measured.may_split)
		measured.wants_all |= keys->clock_wants_all;
	/*
	 * The estimates open each source and partition, and the choice needs them only for many keys.
	 */
	if (measured.has_target && measured.keys > measured.short_run_keys)
	{
		measured.waiting_keys = Max(run->progress.added - run->progress.handled, 0);
		measured.target_rows = rs_estimate_rows(compiled->target, &pages);
		measured.key_time = rs_time_per_key(run);
		measured.whole_time = rs_time_of_all(run);
	}
	return measured;
}

/* --------------------------------------------------------------- strategies */

/* Write all keys.  That makes the waiting keys and a refresh needless. */
static void
write_whole(RsRun *run, void *arg)
{
	const RsConsumed *consumed = &((const Keys *) arg)->consumed;

	/* After an error, do not try this again until a refresh has measured it. */
	run->compiled->pace.page_time = 0;
	rs_write_all(run, consumed->origin_xid);
	rs_note_reason(run, RS_REFRESH_MANY_KEYS);
}

static bool
fall_back(RsRun *run, const Keys *keys)
{
	ErrorData *error = rs_fall_back(run, keys->consumed.origin_xid, run->mapping_error);

	if (error != NULL && !rs_may_split(run))
		ReThrowError(error);
	return error == NULL;
}

/* Write any number of keys in the run's snapshot, and raise the error of any of them. */
static void
write_in_pieces(RsRun *run, RsRows *keys, FullTransactionId origin_xid)
{
	TupleTableSlot *key = rs_rows_first(keys);

	while (key != NULL && !run->has_written_all)
	{
		RsRows *piece = rs_rows_create(&run->scope, keys->columns);
		ErrorData *error;

		for (; key != NULL && piece->count < RS_LIMITED(run->compiled->methods->largest_batch);
			 key = rs_rows_next(keys))
			rs_rows_add(key, piece);
		error = rs_write_keys(run, piece, origin_xid);
		if (error != NULL)
			ReThrowError(error);
		rs_rows_free(piece);
	}
}

/* Write the keys of small changes now if they are few, and let all others wait. */
static void
write_in_batches(RsRun *run, const Keys *keys)
{
	const RsConsumed *consumed = &keys->consumed;

	rs_write_or_add(run, keys->live, consumed->origin_xid, consumed->oldest);
	rs_waiting_add_keys(run, keys->bulk, RS_LANE_BULK, consumed->origin_xid, consumed->oldest);
}

/* Ask for a refresh.  The keys of small changes do not wait for it. */
static void
refresh_in_ranges(RsRun *run, const Keys *keys)
{
	const RsConsumed *consumed = &keys->consumed;

	if (consumed->wants_all)
		rs_refresh_request(run, consumed->origin_xid, !run->is_requested);
	/* Without a target, a refresh cannot find the keys that have vanished, so it replaces none. */
	if (!OidIsValid(run->compiled->target))
	{
		write_in_batches(run, keys);
		return;
	}
	rs_write_or_add(run, keys->live, consumed->origin_xid, consumed->oldest);
	if (keys->bulk->count == 0)
		return;
	rs_note_reason(run, RS_REFRESH_MANY_KEYS);
	/*
	 * The refresh replaces the new bulk keys and the waiting ones, so it inherits their origin_xid.
	 */
	rs_refresh_request(run, rs_older_xid(consumed->origin_xid, rs_waiting_clear(run, true)),
					   !run->is_requested && !run->progress.added_by_request);
	/* It also gets their allowance. */
	if (run->progress.refresh.position == NULL)
		run->progress.refresh.keys += keys->bulk->count + run->handled;
	else
		run->progress.refresh.next_keys += keys->bulk->count + run->handled;
}

/* Return false if the whole view has failed.  A run that cannot be split raises all errors. */
static bool
carry_out(RsRun *run, Keys *keys, rs_strategy strategy)
{
	switch (strategy)
	{
		case RS_STRATEGY_FALLBACK:
			return fall_back(run, keys);
		case RS_STRATEGY_WHOLE:
			if (rs_may_split(run))
				return rs_attempt(run, write_whole, keys) == NULL;
			write_whole(run, keys);
			return true;
		case RS_STRATEGY_KEYS:
			Assert(keys->bulk->count == 0);
			if (rs_may_split(run))
				rs_write_or_add(run, keys->live, keys->consumed.origin_xid, keys->consumed.oldest);
			else
				write_in_pieces(run, keys->live, keys->consumed.origin_xid);
			break;
		case RS_STRATEGY_BATCHES:
			Assert(rs_may_split(run));
			write_in_batches(run, keys);
			break;
		case RS_STRATEGY_RANGES:
			Assert(rs_may_split(run));
			refresh_in_ranges(run, keys);
			break;
	}
	if (keys->clock_wants_all)
		rs_refresh_request(run, RS_PERIODIC_XID, true);
	return true;
}

/* ------------------------------------------------------------------ the run */

/* Read the log, find the keys, choose a strategy, and carry it out.  "arg" is an empty Keys. */
static void
consume_and_write(RsRun *run, void *arg)
{
	Keys *keys = arg;
	rs_run_measurements measured;

	if (!read_log(run, keys))
		return;
	find_keys(run, keys);
	measured = measure(run, keys);
	if (RS_DEFECT("write_in_new_snapshot") && !rs_may_split(run))
	{
		/* Let writers commit.  A write of the whole view would hide the defect from its test. */
		pg_usleep(10000);
		rs_scope_renew(&run->scope);
		measured.whole_time = 0;
		measured.fallback_has_failed = true;
	}
	if (carry_out(run, keys, rs_choose_strategy(&measured)))
		return;
	/* Choose again without the whole view.  The other strategies find the key that fails. */
	measured.whole_time = 0;
	measured.fallback_has_failed = true;
	(void) carry_out(run, keys, rs_choose_strategy(&measured));
}

/* After an error, the entries stay in the log, and the target stays as it was. */
static void
consume_consistently(RsRun *run, Keys *keys)
{
	RsRunResult result = run->result;
	RsRunProgress progress = run->progress;
	ErrorData *error = rs_attempt(run, consume_and_write, keys);

	if (error == NULL)
	{
		rs_end_postponement(run);
		return;
	}
	rs_require_current(run);
	/*
	 * The rollback has not undone the changes in memory.  Keep the old horizon too, or the next
	 * search would skip the restored entries.
	 */
	run->progress = progress;
	run->result = result;
	run->result.horizon = run->compiled->horizon;
	rs_postpone(run, error);
	/* Each attempt reads the same entries again, so they must not spare it the cooldown. */
	if (run->progress.failures > 0)
	{
		run->is_requested = false;
		run->due_keys = run->changed_rows = 0;
	}
}

/* Return true if the entries have to wait, for min_interval, a cooldown or after an error. */
static bool
must_wait(RsRun *run)
{
	const RsCompiled *compiled = run->compiled;
	const RsRunProgress *progress = &run->progress;
	RsLogSearch search = {compiled->subscription->id, run->scope.snapshot, compiled->horizon};
	bool has_failed = compiled->is_consistent && progress->failures > 0;

	/*
	 * A new change may have fixed the cause of the error, so it shortens the wait to retry_delay.
	 */
	if (compiled->is_consistent && !rs_is_due(run, progress->retry_at) &&
		(!rs_log_has_newer(&search, progress->failed_at) ||
		 !rs_is_due(run, progress->failed_at + compiled->subscription->policy.retry_delay)))
		return true;
	/* A request that has failed is still in the log, but has had its turn. */
	run->result.cools_down =
		!rs_cooldown_is_over(run, progress->live_cooldown) &&
		!rs_log_has_request(&search, has_failed ? progress->failed_at : DT_NOBEGIN);
	if (run->result.cools_down)
		return true;
	if (compiled->min_interval == 0)
		return false;
	/* If the clock has been set back, the wait could be far longer than min_interval. */
	if (progress->consumed_at > GetCurrentTimestamp())
		return false;
	if (rs_is_due(run, progress->consumed_at + compiled->min_interval))
		return false;
	/* min_interval collects small changes, and does not delay a large one. */
	return !rs_log_has_bulk(&search);
}

bool
rs_consume_log(RsRun *run)
{
	Keys keys = {0};

	/*
	 * This run has got its locks, so reset the count of rs_count_wait.  But a refresh and a run
	 * with "consistent" keep their own retry state in the same fields, until they succeed.
	 */
	if (!run->compiled->is_consistent &&
		!FullTransactionIdIsValid(run->progress.refresh.origin_xid))
		rs_end_postponement(run);
	if (must_wait(run))
		return false;
	run->result.horizon = rs_log_horizon(run->scope.snapshot);
	if (run->host != NULL && run->compiled->is_consistent)
		consume_consistently(run, &keys);
	else
	{
		consume_and_write(run, &keys);
		/* Only a refresh in ranges can still be the work that has failed. */
		if (run->compiled->is_consistent ||
			!FullTransactionIdIsValid(run->progress.refresh.origin_xid))
			rs_end_postponement(run);
	}
	if (run->has_consumed)
		rs_cooldown_after_live(run);
	/* Begin the next min_interval. */
	if (run->compiled->min_interval > 0 && (run->changes != NIL || keys.consumed.wants_all))
	{
		run->progress.consumed_at = GetCurrentTimestamp();
		run->progress.is_changed = true;
	}
	return run->has_consumed;
}

void
rs_catch_up(RsRun *run)
{
	Keys keys = {0};

	run->result.horizon = rs_log_horizon(run->scope.snapshot);
	Assert(rs_may_split(run));
	consume_and_write(run, &keys);
	rs_scope_advance(&run->scope);
}
