/*-------------------------------------------------------------------------
 *
 * take.c
 *	  Take all entries of the log, map them to keys, and choose how these are written.
 *
 * A take writes its keys in its own snapshot if that is quick.  A derived table then equals its
 * view at that snapshot.  The alternatives for many keys are the whole view in this run, the set of
 * waiting keys, and a refresh.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/change/run.h"

#include "utils/timestamp.h"

/* A take computes the whole view only if that takes at most this long, in microseconds. */
#define LONGEST_WHOLE_USEC 1500000

/* The keys of a take. */
typedef struct Keys
{
	RsTaken taken;
	RsRows *live; /* those of the sources and sizes of changes that have led to few keys */
	RsRows *bulk;
	bool tick_wants_all;
} Keys;

/* Return the union of sets of keys, each of which is distinct and sorted. */
static RsRows *
unite(RsRun *run, List *sets)
{
	if (list_length(sets) == 1)
		return linitial(sets);
	return rs_distinct_keys(run, sets);
}

/* Read the log.  Return false if there is nothing to do. */
static bool
read_log(RsRun *run, Keys *keys)
{
	keys->taken = rs_read_changes(run, true);
	if (keys->taken.entries == 0)
	{
		keys->taken.cause = RS_TICK_CAUSE;
		keys->taken.oldest = GetCurrentTimestamp();
	}
	if (run->compiled->has_tallies && run->compiled->methods->update_tallies(run, &keys->taken))
		keys->taken.wants_all = keys->taken.is_urgent = true;
	run->has_ticked = rs_tick_is_due(run);
	run->has_taken = keys->taken.entries > 0 || run->has_ticked;
	return run->has_taken;
}

static void
map_all(RsRun *run, Keys *keys)
{
	List *sets = NIL;
	List *live = NIL;
	List *bulk = NIL;
	ListCell *cell;

	foreach (cell, run->changes)
	{
		sets = lappend(sets, rs_try_map_changes(run, lfirst(cell), &keys->taken));
		if (llast(sets) == NULL && OidIsValid(run->compiled->target))
		{
			keys->taken.wants_all = keys->taken.is_urgent = true;
			break;
		}
	}
	if (run->has_ticked)
	{
		sets = lappend(sets, rs_tick_keys(run));
		keys->tick_wants_all = llast(sets) == NULL;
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
}

/* ----------------------------------------------------------- the whole view */

/* Return the estimated time for all keys in one statement, if that is less than for these keys. */
static double
time_of_cheaper_whole(const RsRun *run, int64 keys)
{
	double time;

	if (!OidIsValid(run->compiled->target) || keys <= rs_short_run_keys(run))
		return 0;
	time = rs_time_of_all(run);
	return time < rs_time_of_keys(run, keys) ? time : 0;
}

/* Write all keys.  That makes the waiting keys and a refresh needless. */
static void
write_whole(RsRun *run, void *arg)
{
	const RsTaken *taken = &((const Keys *) arg)->taken;
	FullTransactionId cause = taken->cause;
	RsRefresh *refresh = &run->progress.refresh;
	TimestampTz began = rs_steady_now();
	ErrorData *error;
	int64 rows;

	cause = rs_older_cause(cause, rs_older_cause(refresh->cause, refresh->next_cause));
	cause = rs_older_cause(cause, rs_waiting_clear(run, false));
	/* After an error, do not try this again until a refresh has measured it. */
	run->compiled->pace.page_time = 0;
	error = rs_write_range(run, (RsRange){0}, cause, &rows);
	if (error != NULL)
		ReThrowError(error);
	rs_note_time_of_all(run, rs_steady_now() - began);
	if (taken->wants_all && !taken->is_urgent)
		rs_rest_begin(run, rs_steady_now() - began);
	rs_end_postponement(run);
	refresh->next_cause = InvalidFullTransactionId;
	if (FullTransactionIdIsValid(refresh->cause))
		rs_refresh_end(run);
}

/* ----------------------------------------------------- takes that may split */

static bool
is_most_of_target(const RsRun *run, int64 keys)
{
	double pages;

	return OidIsValid(run->compiled->target) &&
		   keys > rs_estimate_rows(run->compiled->target, &pages) / 2;
}

static void
write_soon(RsRun *run, Keys *keys)
{
	const RsTaken *taken = &keys->taken;
	int64 timeout = run->compiled->subscription->timeout;
	int64 waiting = Max(run->progress.added - run->progress.handled, 0);
	int64 count = keys->live->count + keys->bulk->count;
	double whole = 0;

	if (count > rs_short_run_keys(run))
		whole = time_of_cheaper_whole(run, count + waiting);
	if (whole > 0 && whole <= LONGEST_WHOLE_USEC && (timeout == 0 || whole < timeout / 2) &&
		rs_attempt(run, write_whole, keys) == NULL)
		return;
	if (taken->wants_all)
		rs_refresh_request(run, taken->cause, !taken->is_urgent);
	if (keys->tick_wants_all)
		rs_refresh_request(run, RS_TICK_CAUSE, true);
	rs_write_or_add(run, keys->live, taken->cause, taken->oldest);
	if (keys->bulk->count == 0)
		return;
	if ((taken->wants_all || is_most_of_target(run, count + waiting)) &&
		OidIsValid(run->compiled->target))
		rs_refresh_request(run, rs_older_cause(taken->cause, rs_waiting_clear(run, true)), false);
	else
		rs_waiting_add_keys(run, keys->bulk, RS_LANE_BULK, taken->cause, taken->oldest);
}

static void
take_and_split(RsRun *run, Keys *keys)
{
	if (!read_log(run, keys))
		return;
	map_all(run, keys);
	write_soon(run, keys);
}

/* ---------------------------------------------------- takes that never split */

/* Write any number of keys in the run's snapshot, and raise the error of any of them. */
static void
write_in_pieces(RsRun *run, RsRows *keys, FullTransactionId cause)
{
	TupleTableSlot *key = rs_rows_first(keys);

	while (key != NULL)
	{
		RsRows *piece = rs_rows_create(&run->scope, keys->columns);
		ErrorData *error;

		for (; key != NULL && piece->count < RS_LIMITED(run->compiled->methods->largest_portion);
			 key = rs_rows_next(keys))
			rs_rows_add(key, piece);
		error = rs_write_keys(run, piece, cause);
		if (error != NULL)
			ReThrowError(error);
		rs_rows_free(piece);
	}
}

static void
take_and_write(RsRun *run, void *arg)
{
	bool has_target = OidIsValid(run->compiled->target);
	Keys *keys = arg;
	RsRows *all;

	if (!read_log(run, keys))
		return;
	if (!has_target || !keys->taken.wants_all)
		map_all(run, keys);
	if (RS_DEFECT("write_in_new_snapshot"))
		rs_scope_renew(&run->scope);
	if (has_target && (keys->taken.wants_all || keys->tick_wants_all))
	{
		write_whole(run, keys);
		return;
	}
	/* A separate refresh would call the function a second time for the keys that have changed. */
	if (keys->taken.wants_all)
	{
		all = rs_rows_create(&run->scope, run->compiled->key->columns);
		run->compiled->methods->list_range(run, (RsRange){0}, all);
		keys->bulk = rs_distinct_keys(run, list_make2(all, keys->bulk));
	}
	all = keys->bulk->count == 0 ? keys->live : unite(run, list_make2(keys->live, keys->bulk));
	if (time_of_cheaper_whole(run, all->count) > 0 ||
		(all->count > rs_short_run_keys(run) && is_most_of_target(run, all->count)))
		write_whole(run, keys);
	else
		write_in_pieces(run, all, keys->taken.cause);
}

/* After an error, the entries stay in the log, and the target stays as it was. */
static void
take_consistently(RsRun *run, Keys *keys)
{
	RsRunResult result = run->result;
	RsRunProgress progress = run->progress;
	ErrorData *error = rs_attempt(run, take_and_write, keys);

	if (error == NULL)
	{
		rs_end_postponement(run);
		return;
	}
	rs_require_current(run);
	run->progress = progress;
	run->result = result;
	run->result.horizon = run->compiled->horizon;
	rs_postpone(run, error);
}

/* ----------------------------------------------------------------- the take */

/* Return true if the entries have to wait, for min_interval, a rest or after an error. */
static bool
is_resting(RsRun *run)
{
	const RsCompiled *compiled = run->compiled;
	const RsRunProgress *progress = &run->progress;
	RsLogSearch search = {compiled->subscription->id, run->scope.snapshot, compiled->horizon};

	/* A new change may have removed the reason of the error. */
	if (compiled->is_consistent && !rs_is_due(run, progress->retry_at))
		return !rs_log_has_newer(&search, progress->failed_at) ||
			   !rs_is_due(run, progress->failed_at + compiled->subscription->policy.retry_delay);
	if (compiled->is_consistent && !rs_rest_is_over(run))
		return true;
	/* The clock may have gone back. */
	return compiled->min_interval > 0 && progress->taken_at <= GetCurrentTimestamp() &&
		   !rs_is_due(run, progress->taken_at + compiled->min_interval) &&
		   !rs_log_has_bulk(&search);
}

bool
rs_take(RsRun *run)
{
	Keys keys = {0};

	/* Otherwise the count belongs to the work that cannot be split. */
	if (!run->compiled->is_consistent && !FullTransactionIdIsValid(run->progress.refresh.cause))
		rs_end_postponement(run);
	if (is_resting(run))
		return false;
	run->result.horizon = rs_log_horizon(run->scope.snapshot);
	if (run->host == NULL)
		take_and_write(run, &keys);
	else if (run->compiled->is_consistent)
		take_consistently(run, &keys);
	else
		take_and_split(run, &keys);
	/* An earlier take may have failed with "consistent".  A refresh counts its own failures. */
	if (run->compiled->is_consistent ? run->host == NULL
									 : !FullTransactionIdIsValid(run->progress.refresh.cause))
		rs_end_postponement(run);
	/* A tick counts only if it needs all keys, since min_interval then replaces its rest. */
	if (run->compiled->min_interval > 0 &&
		(run->changes != NIL || keys.taken.wants_all || keys.tick_wants_all))
	{
		run->progress.taken_at = GetCurrentTimestamp();
		run->progress.is_changed = true;
	}
	return run->has_taken;
}

void
rs_catch_up(RsRun *run)
{
	Keys keys = {0};

	run->result.horizon = rs_log_horizon(run->scope.snapshot);
	take_and_split(run, &keys);
	rs_scope_advance(&run->scope);
}
