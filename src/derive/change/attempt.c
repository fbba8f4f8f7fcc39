/*-------------------------------------------------------------------------
 *
 * attempt.c
 *	  Try work in a subtransaction, and decide when to try it again after an error.
 *
 * There are two kinds of errors.  After a conflict with another transaction, the run backs off: it
 * records nothing, and the work is soon tried again.  Any other error is a failure, which appears
 * in ruststream.failure, and is retried with exponentially growing delays.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/steps.h"
#include "backend/subtransaction.h"

#include "utils/builtins.h"
#include "utils/inval.h"
#include "utils/timestamp.h"

/* A serialization failure or a deadlock is a failure only after this many waits. */
#define MOST_TRANSIENT 10

/*
 * Return true if an error must end the run.  Only a host has a timeout of its own, so without one,
 * each cancel is meant for the caller's statement.
 */
static bool
is_fatal(const RsRun *run, const ErrorData *error)
{
	if (run->host != NULL)
		return run->host->is_fatal(error);
	return error->sqlerrcode == ERRCODE_QUERY_CANCELED;
}

/* The arguments of rs_attempt. */
typedef struct Attempt
{
	RsRun *run;
	void (*work)(RsRun *run, void *arg);
	void *arg;
} Attempt;

static bool
call_work(void *arg)
{
	const Attempt *attempt = arg;

	attempt->work(attempt->run, attempt->arg);
	return true;
}

ErrorData *
rs_attempt(RsRun *run, void (*work)(RsRun *run, void *arg), void *arg)
{
	ErrorData *error = rs_in_subtransaction(call_work, &(Attempt){run, work, arg});

	if (error != NULL && is_fatal(run, error))
		ReThrowError(error);
	return error;
}

bool
rs_is_conflict(const ErrorData *error)
{
	return error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE ||
		   ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_TRANSACTION_ROLLBACK;
}

/* Return true if an error only means that the run has collided with another transaction. */
static bool
should_back_off(const RsTries *tries, const ErrorData *error)
{
	bool is_transient = error->sqlerrcode == ERRCODE_T_R_SERIALIZATION_FAILURE ||
						error->sqlerrcode == ERRCODE_T_R_DEADLOCK_DETECTED;

	return error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE ||
		   (is_transient && tries->waits < MOST_TRANSIENT);
}

TimestampTz
rs_count_error(RsRun *run, RsTries *tries, char *id, const ErrorData *error)
{
	const rs_policy *policy = &run->compiled->subscription->policy;

	if (run->host == NULL)
		ReThrowError((ErrorData *) error);
	if (should_back_off(tries, error))
	{
		/* Pause after repeated waits for a lock, so that the worker has time for other keys. */
		int64 delay = Min(tries->waits, 10) * (int64) 10000;

		tries->waits++;
		if (error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE)
			return GetCurrentTimestamp() + delay;
		return GetCurrentTimestamp();
	}
	tries->waits = 0;
	tries->failures++;
	run->host->fail(run, id, tries->failures, error);
	run->result.failures++;
	return GetCurrentTimestamp() + rs_backoff_delay(RS_BACKOFF_EXPONENTIAL, policy->retry_delay,
													policy->max_retry_delay, tries->failures, 0);
}

void
rs_postpone(RsRun *run, const ErrorData *error)
{
	RsRunProgress *progress = &run->progress;
	RsTries tries = {.failures = progress->failures, .waits = progress->waits};

	/* The empty id stands for all keys. */
	progress->retry_at = rs_count_error(run, &tries, "", error);
	progress->failed_at = GetCurrentTimestamp();
	progress->failures = tries.failures;
	progress->waits = tries.waits;
	progress->is_changed = true;
}

void
rs_end_postponement(RsRun *run)
{
	RsRunProgress *progress = &run->progress;

	progress->is_changed |= progress->failures > 0 || progress->waits > 0;
	progress->failures = progress->waits = 0;
	progress->retry_at = 0;
}

void
rs_report_unreadable(RsRun *run)
{
	(void) rs_derive_call_as_extension(
		"request_refresh", 3,
		(NullableDatum[]){{Int32GetDatum(run->compiled->subscription->id)},
						  {CStringGetTextDatum("a recorded value is no longer valid for its type")},
						  {0, true}});
}

void
rs_require_current(const RsRun *run)
{
	const RsCompiled *compiled = run->compiled;

	AcceptInvalidationMessages();
	if (run->host != NULL && compiled->generation != rs_catalog_generation())
		ereport(
			ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
			errmsg("subscription \"%s\" has changed during the run", compiled->subscription->name),
			errhint("Try again."));
}

bool
rs_is_due(RsRun *run, TimestampTz time)
{
	if (run->host == NULL || time <= GetCurrentTimestamp())
		return true;
	if (run->result.next_due == 0 || time < run->result.next_due)
		run->result.next_due = time;
	return false;
}
