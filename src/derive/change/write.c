/*-------------------------------------------------------------------------
 *
 * write.c
 *	  Write keys or a range, measure how long that takes, and put back what has failed.
 *
 * New changes wait while a run writes, so writes should be short.  But the cost of a key depends on
 * the user's view or function.  So each write is timed, and sets the size of the next batch.
 *
 * A mapping lacks some filters of the view, and the planner may evaluate the condition of a lookup
 * or a range before them.  So these shortcuts can fail, or take any time, for rows that the view
 * ignores.  The fallback selects the view as REFRESH does: without a condition, and without partial
 * aggregates.  core/strategy.c decides when to use it, and limit.c watches the shortcuts.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/change/change.h"
#include "derive/change/steps.h"

#include "utils/guc.h"
#include "utils/timestamp.h"

/* The intended duration of a batch: long compared with a commit, but a short delay for others. */
#define BATCH_USEC 20000

/* A run writes this many batches itself, so that it rarely splits a transaction. */
#define SHORT_RUN_BATCHES 4

/* Without a timeout, a run of a derived table writes this many keys, however slow they seem. */
#define FEWEST_SHORT_RUN_KEYS 100

/* Smaller sources say nothing about the time that they will take when they have grown. */
#define FEWEST_MEASURED_PAGES 20

/*
 * After a failed fallback, the next one waits this many times its duration.  So a key that is
 * really wrong delays the other keys for only a small part of the time.
 */
#define FAILED_FALLBACK_FACTOR 20

/* --------------------------------------------------------------------- pace */

/*
 * Even one key may take long, for example without an index.
 * A batch may then take three times as long, or batches would shrink to single keys.
 */
double
rs_batch_time(const RsRun *run)
{
	const RsCompiled *compiled = run->compiled;
	int64 time = Max(BATCH_USEC, 3 * compiled->pace.shortest);

	if (compiled->subscription->timeout > 0)
		time = Min(time, compiled->subscription->timeout / 2);
	return time;
}

/* Learn from a successful write of this many keys in this many microseconds. */
static void
adapt_pace(RsRun *run, int64 keys, int64 duration)
{
	RsCompiled *compiled = run->compiled;
	RsPace *pace = &compiled->pace;
	double fitting;

	/* Only a statement or call for many keys has a fixed cost that they can share. */
	if (compiled->writes_sets && (keys == 1 || duration < pace->shortest))
		pace->shortest = duration;
	fitting = keys * rs_batch_time(run) / Max(duration, 1);
	/* A write of less than a batch says little, unless even that was too slow. */
	if (keys >= pace->batch_keys || fitting < keys)
	{
		int64 most = Min(10 * keys, compiled->methods->largest_batch);

		pace->batch_keys = Max(Min(fitting, most), 1);
	}
}

int64
rs_short_run_keys(const RsRun *run)
{
	const RsCompiled *compiled = run->compiled;

	/* A function gets one batch at a time, and several batches might exceed a timeout. */
	if (!OidIsValid(compiled->target) || compiled->subscription->timeout > 0)
		return RS_LIMITED(compiled->pace.batch_keys);
	return RS_LIMITED(Max(SHORT_RUN_BATCHES * compiled->pace.batch_keys, FEWEST_SHORT_RUN_KEYS));
}

double
rs_time_per_key(const RsRun *run)
{
	Assert(run->compiled->pace.batch_keys > 0);
	return rs_batch_time(run) / run->compiled->pace.batch_keys;
}

double
rs_time_of_all(const RsRun *run)
{
	return run->compiled->pace.page_time * rs_source_pages(run);
}

void
rs_note_time_of_all(RsRun *run, int64 duration, int64 lookup_time)
{
	double pages = rs_source_pages(run);

	run->progress.fallback.whole_time = lookup_time;
	if (pages >= FEWEST_MEASURED_PAGES)
	{
		run->progress.fallback.whole_pages = pages;
		run->compiled->pace.page_time = duration / pages;
	}
	else
	{
		run->progress.fallback.whole_pages = 0;
		run->compiled->pace.page_time = 0;
	}
}

/* ------------------------------------------------------------------ writing */

typedef struct Write
{
	RsRun *run;
	RsRows *keys; /* NULL: write the range */
	RsKeySet *key_set;
	RsRange range;
	int64 count;
} Write;

/* Return true if a recorded key is among those that are being written. */
static bool
is_being_written(const char *recorded, void *arg)
{
	Write *write = arg;
	const RsCodec *codec = write->run->compiled->key;
	NullableDatum *key = palloc0(sizeof(NullableDatum) * codec->columns->natts);

	/*
	 * Few functions change their own source, so build this on demand.  It must outlive the trigger.
	 */
	if (write->key_set == NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(write->run->scope.context);

		write->key_set = rs_key_set_create(write->keys);
		MemoryContextSwitchTo(save);
	}
	/* Reading a composite key runs the constraints of its domains. */
	rs_begin_code(RS_CODE_VIEW);
	for (int i = 0; i < codec->columns->natts; i++)
	{
		/* rs_record_row does not ask about a key with NULL. */
		Assert(*recorded == RS_VALUE_TEXT);
		key[i].value = rs_decode_value(codec, i, recorded + 1);
		recorded += strlen(recorded) + 1;
	}
	rs_end_code();
	return rs_key_set_has(write->key_set, key);
}

static void
call_method(void *arg)
{
	Write *write = arg;
	const RsMethods *methods = write->run->compiled->methods;

	if (write->keys != NULL)
		methods->write_keys(write->run, write->keys);
	else
		write->count = methods->write_range(write->run, write->range);
}

/* Return the first value of the first key, by which the host identifies a write, or "". */
static const char *
label_of(RsRows *keys)
{
	const TupleTableSlot *first;

	if (keys == NULL)
		return "";
	first = rs_rows_first(keys);
	if (first == NULL || keys->columns->natts == 0)
		return "";
	if (first->tts_isnull[0])
		return "NULL";
	return rs_encode_value(first->tts_values[0], TupleDescAttr(keys->columns, 0)->atttypid);
}

static void
write_watched(RsRun *run, void *arg)
{
	Write *write = arg;
	int nest_level = NewGUCNestLevel();
	const char *first_key = label_of(write->keys);

	if (run->host != NULL)
		run->host->watch(run, first_key, Max(write->count, 1), call_method, write);
	else
		call_method(write);
	/* Undo the settings of the user's code. */
	rs_undo_user_settings(nest_level);
}

/*
 * Write in a subtransaction, and return NULL or the error.  Meanwhile, rs_writing_run tells the
 * triggers of sources which origin_xid their entries inherit, and which keys they need not record.
 */
static ErrorData *
try_write(Write *write, FullTransactionId origin_xid)
{
	RsRun *run = write->run;
	RsWriter writer = {.subscription = run->compiled->subscription->id,
					   .origin_xid = origin_xid,
					   .width = run->compiled->key->columns->natts,
					   .arg = write};
	ErrorData *volatile error = NULL;

	Assert(rs_writing_run == NULL);
	if (write->keys != NULL)
		writer.is_being_written = is_being_written;
	run->shortcut = RS_SHORTCUT_OK;
	rs_writing_run = &writer;
	PG_TRY();
	{
		error = rs_attempt(run, write_watched, write);
	}
	PG_FINALLY();
	{
		rs_writing_run = NULL;
	}
	PG_END_TRY();
	if (error == NULL)
		run->result.keys += write->count;
	return error;
}

/* ----------------------------------------------------------------- fallback */

void
rs_write_all(RsRun *run, FullTransactionId origin_xid)
{
	RsRefresh *refresh = &run->progress.refresh;
	TimestampTz began = rs_steady_now();
	int64 time_before = run->lookup_time;
	ErrorData *error;

	Assert(run->compiled->methods->write_range != NULL);
	origin_xid =
		rs_older_xid(origin_xid, rs_older_xid(refresh->origin_xid, refresh->next_origin_xid));
	origin_xid = rs_older_xid(origin_xid, rs_waiting_clear(run, false));
	error = rs_write_range(run, (RsRange){0}, origin_xid);
	if (error != NULL)
		ReThrowError(error);
	rs_note_time_of_all(run, rs_steady_now() - began, run->lookup_time - time_before);
	rs_end_postponement(run);
	/* Clear this first, or rs_refresh_end would begin the following refresh. */
	refresh->next_origin_xid = InvalidFullTransactionId;
	if (FullTransactionIdIsValid(refresh->origin_xid))
		rs_refresh_end(run);
	run->has_written_all = true;
	run->work.full_refreshes++;
}

rs_run_measurements
rs_measure_shortcut(const RsRun *run, rs_shortcut_result shortcut)
{
	return (rs_run_measurements){.has_target = OidIsValid(run->compiled->target),
								 .may_split = rs_may_split(run),
								 .shortcut = shortcut,
								 .fallback_has_failed =
									 run->has_tried_fallback ||
									 run->progress.fallback.not_before > GetCurrentTimestamp()};
}

bool
rs_falls_back_after(const RsRun *run, rs_shortcut_result shortcut)
{
	rs_run_measurements measured = rs_measure_shortcut(run, shortcut);

	return !run->has_tried_fallback && rs_choose_strategy(&measured) == RS_STRATEGY_FALLBACK;
}

static void
write_real_view(RsRun *run, void *origin_xid)
{
	/* The comparison must see the rows that this run has written already. */
	rs_scope_advance(&run->scope);
	if (!RS_DEFECT("empty_fallback"))
		rs_write_all(run, *(FullTransactionId *) origin_xid);
}

/* Report only the first fallback since compiling, because each run of a view may need one. */
static void
report_fallback(RsRun *run, int level, const ErrorData *reason)
{
	if (reason == NULL || run->compiled->has_reported_fallback)
		return;
	run->compiled->has_reported_fallback = true;
	ereport(level,
			errmsg("computed the whole view of derived table %s instead of its changed keys",
				   rs_relation_label(run->compiled->target)),
			errdetail("The reason was this error: %s.", reason->message));
}

ErrorData *
rs_fall_back(RsRun *run, FullTransactionId origin_xid, const ErrorData *reason)
{
	RsFallback *fallback = &run->progress.fallback;
	rs_shortcut_result shortcut = run->shortcut;
	TimestampTz began = rs_steady_now();
	int64 handled = run->handled;
	ErrorData *error;

	Assert(!run->has_tried_fallback);
	/* If DDL has caused the error, the shortcut is not to blame. */
	rs_require_current(run);
	run->has_tried_fallback = run->progress.is_changed = true;
	error = rs_attempt(run, write_real_view, &origin_xid);
	if (error != NULL)
	{
		/* The rollback has restored the waiting keys. */
		run->handled = handled;
		fallback->slow_runs = 0;
		fallback->not_before =
			GetCurrentTimestamp() + FAILED_FALLBACK_FACTOR * (rs_steady_now() - began);
		return error;
	}
	/* An error usually comes early, so only a slow shortcut is worth avoiding in later runs. */
	if (shortcut == RS_SHORTCUT_SLOW || shortcut == RS_SHORTCUT_SKIPPED)
	{
		fallback->slow_runs++;
		rs_note_reason(run, RS_REFRESH_SLOW);
	}
	else
		rs_note_reason(run, RS_REFRESH_FAILED);
	report_fallback(run, shortcut == RS_SHORTCUT_FAILED ? WARNING : LOG, reason);
	return NULL;
}

/*
 * Return true if a write may have failed only because it had too few keys.  Rows of a materialized
 * view can swap the values of a unique index, but only in one write.
 */
static bool
may_have_split_swap(const Write *write, const ErrorData *error)
{
	bool is_part = write->keys != NULL || write->range.lower != NULL || write->range.upper != NULL;

	return is_part && error->sqlerrcode == ERRCODE_UNIQUE_VIOLATION &&
		   error->constraint_name != NULL &&
		   OidIsValid(write->run->compiled->subscription->in_place);
}

/*
 * Fall back after the error of a write, if that can help.  Return NULL, or else the write's error.
 */
static ErrorData *
recover(Write *write, FullTransactionId origin_xid, ErrorData *error)
{
	RsRun *run = write->run;
	rs_shortcut_result shortcut = run->shortcut;

	if (may_have_split_swap(write, error))
		shortcut = RS_SHORTCUT_FAILED;
	if (!rs_falls_back_after(run, shortcut))
		return error;
	if (rs_fall_back(run, origin_xid, error) == NULL)
		return NULL;
	/* No key must fail because of our limit, which no longer applies now. */
	if (shortcut == RS_SHORTCUT_SLOW)
		return try_write(write, origin_xid);
	return error;
}

/* ---------------------------------------------------------- keys and ranges */

ErrorData *
rs_write_keys(RsRun *run, RsRows *keys, FullTransactionId origin_xid)
{
	Write write = {.run = run, .keys = keys, .count = keys->count};
	TimestampTz began = rs_steady_now();
	ErrorData *error;

	if (keys->count == 0 || run->has_written_all)
		return NULL;
	error = try_write(&write, origin_xid);
	if (error == NULL)
	{
		adapt_pace(run, keys->count, rs_steady_now() - began);
		run->progress.is_changed |= run->progress.fallback.slow_runs > 0;
		run->progress.fallback.slow_runs = 0;
		return NULL;
	}
	/* After the timeout or the limit, the true duration is unknown. */
	if (error->sqlerrcode == ERRCODE_QUERY_CANCELED || run->shortcut == RS_SHORTCUT_SLOW)
		run->compiled->pace.batch_keys = Max(keys->count / 4, 1);
	return recover(&write, origin_xid, error);
}

ErrorData *
rs_write_range(RsRun *run, RsRange range, FullTransactionId origin_xid)
{
	Write write = {.run = run, .range = range};
	ErrorData *error = try_write(&write, origin_xid);

	if (error == NULL)
		return NULL;
	return recover(&write, origin_xid, error);
}

void
rs_write_or_add(RsRun *run, RsRows *keys, FullTransactionId origin_xid, TimestampTz since)
{
	bool is_few = keys->count <= Max(rs_short_run_keys(run), RS_LIVE_KEYS);
	RsTries tries = {.origin_xid = origin_xid, .since = since};
	ErrorData *error;

	if (keys->count == 0)
		return;
	if (keys->count > rs_short_run_keys(run))
	{
		rs_waiting_add_keys(run, keys, is_few ? RS_LANE_LIVE : RS_LANE_BULK, origin_xid, since);
		return;
	}
	keys = rs_waiting_absorb(run, keys, &tries);
	error = rs_write_keys(run, keys, tries.origin_xid);
	if (error != NULL)
		rs_waiting_put_back(run, rs_waiting_of_keys(keys, tries), error);
}

void
rs_write_batch(RsRun *run, List *items)
{
	FullTransactionId origin_xid = InvalidFullTransactionId;
	TimestampTz since = DT_NOEND;
	ErrorData *error;
	RsRows *keys;
	ListCell *cell;

	foreach (cell, items)
	{
		const RsWaitingKey *item = lfirst(cell);

		origin_xid = rs_older_xid(origin_xid, item->tries.origin_xid);
		since = Min(since, item->tries.since);
	}
	keys = rs_try_map_waiting(run, items);
	if (keys == NULL)
		return;
	/* Rows of a source are done once they are mapped.  Their keys are new work, of any size. */
	if (((RsWaitingKey *) linitial(items))->source != 0)
	{
		rs_write_or_add(run, keys, origin_xid, since);
		return;
	}
	error = rs_write_keys(run, keys, origin_xid);
	if (error != NULL)
		rs_waiting_put_back(run, items, error);
}
