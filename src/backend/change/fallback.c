/*-------------------------------------------------------------------------
 *
 * fallback.c
 *	  Write the whole view if a shortcut has failed, or has taken too long.
 *
 * A mapping lacks some filters of the view, and the planner may evaluate the condition of a lookup
 * or a range before them.  So these shortcuts can fail, or take any time, for rows that the view
 * ignores.  The fallback selects the view as REFRESH does: without a condition, and without partial
 * aggregates.  core/strategy.c decides when to use it, and limit.c watches the shortcuts.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/change/run.h"

#include "utils/timestamp.h"

/*
 * After a failed fallback, the next one waits this many times its duration.  So a key that is
 * really wrong delays the other keys for only a small part of the time.
 */
#define FAILED_FALLBACK_FACTOR 20

void
rs_write_all(RsRun *run, FullTransactionId cause)
{
	RsRefresh *refresh = &run->progress.refresh;
	TimestampTz began = rs_steady_now();
	ErrorData *error;

	Assert(run->compiled->methods->write_range != NULL);
	cause = rs_older_cause(cause, rs_older_cause(refresh->cause, refresh->next_cause));
	cause = rs_older_cause(cause, rs_waiting_clear(run, false));
	error = rs_write_range(run, (RsRange){0}, cause);
	if (error != NULL)
		ReThrowError(error);
	rs_note_time_of_all(run, rs_steady_now() - began);
	rs_end_postponement(run);
	/* Clear this first, or rs_refresh_end would begin the following refresh. */
	refresh->next_cause = InvalidFullTransactionId;
	if (FullTransactionIdIsValid(refresh->cause))
		rs_refresh_end(run);
	run->has_written_all = true;
}

rs_run_measurements
rs_measure_setback(const RsRun *run, rs_setback setback)
{
	return (rs_run_measurements){.has_target = OidIsValid(run->compiled->target),
								 .may_split = rs_may_split(run),
								 .setback = setback,
								 .fallback_has_failed =
									 run->has_tried_fallback ||
									 run->progress.fallback.not_before > GetCurrentTimestamp()};
}

bool
rs_falls_back_after(const RsRun *run, rs_setback setback)
{
	rs_run_measurements measured = rs_measure_setback(run, setback);

	return !run->has_tried_fallback && rs_choose_strategy(&measured) == RS_STRATEGY_FALLBACK;
}

static void
write_real_view(RsRun *run, void *cause)
{
	/* The comparison must see the rows that this run has written already. */
	rs_scope_advance(&run->scope);
	if (!RS_DEFECT("empty_fallback"))
		rs_write_all(run, *(FullTransactionId *) cause);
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
rs_fall_back(RsRun *run, FullTransactionId cause, const ErrorData *reason)
{
	RsFallback *fallback = &run->progress.fallback;
	rs_setback setback = run->setback;
	TimestampTz began = rs_steady_now();
	int64 handled = run->handled;
	ErrorData *error;

	Assert(!run->has_tried_fallback);
	/* If DDL has caused the error, the shortcut is not to blame. */
	rs_require_current(run);
	run->has_tried_fallback = run->progress.is_changed = true;
	error = rs_attempt(run, write_real_view, &cause);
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
	if (setback == RS_SETBACK_SLOW || setback == RS_SETBACK_EXPECTED)
		fallback->slow_runs++;
	report_fallback(run, setback == RS_SETBACK_FAILED ? WARNING : LOG, reason);
	return NULL;
}
