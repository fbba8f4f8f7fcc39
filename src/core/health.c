/*-------------------------------------------------------------------------
 *
 * health.c
 *	  Decide whether a subscription is failing.
 *
 * The score counts tasks instead of attempts, so one bad task never looks like an outage.  A task
 * adds one if its first attempt fails, and subtracts one when it completes.  Time alone never
 * lowers the score, so a long backoff does not look like a recovery.
 *
 * A resume clears the score.  If the outage goes on, its tasks are already past their first
 * attempts.  So after a resume during an outage, each failure counts until a task completes.
 *
 * The plain edition has the same rule in SQL.  test/core/health_cases.txt checks both.
 *
 * Twin: src/sql/plain/counters/health.sql
 * Twin: src/sql/shared/status_rules.sql
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

#define MINUTE INT64_C(60000000)

/* This limits the number of completions that a recovery needs. */
#define MAX_SCORE 20

rs_health_event
rs_health_event_of(const rs_settlement *settlement, bool has_error, bool has_reason,
				   int64_t attempt)
{
	rs_outcome outcome = settlement->outcome;

	if (settlement->hands_back)
		return RS_HEALTH_NOTHING;
	if (!has_error)
	{
		bool asks_for_delay = outcome == RS_OUTCOME_RETRY_AFTER || settlement->lacks_retry_after;

		if (outcome == RS_OUTCOME_ACK || outcome == RS_OUTCOME_DISCARD)
			return RS_HEALTH_COMPLETION;
		/* A handler that gives no reason for a delay may only be polling. */
		if (outcome == RS_OUTCOME_SNOOZE || (asks_for_delay && !has_reason))
			return RS_HEALTH_NOTHING;
	}
	return attempt <= 1 ? RS_HEALTH_FAILURE : RS_HEALTH_OTHER_FAILURE;
}

rs_health_event
rs_health_event_of_expiry(int64_t attempt, int max_attempts)
{
	/* A deployment ends many first attempts, so count the second one if there is one. */
	return attempt == (max_attempts == 1 ? 1 : 2) ? RS_HEALTH_FAILURE : RS_HEALTH_OTHER_FAILURE;
}

rs_health
rs_health_after(rs_health health, rs_health_event event, bool is_schedule, int64_t now)
{
	if (event == RS_HEALTH_COMPLETION)
	{
		if (is_schedule || now - health.failed_at >= MINUTE)
			health.score = 0;
		else if (health.score > 0)
			health.score--;
		health.progress_at = now;
		health.counts_all = false;
	}
	else if (event == RS_HEALTH_FAILURE || (event == RS_HEALTH_OTHER_FAILURE && health.counts_all))
	{
		/* The next run of a schedule may be a day away, so one failure suffices. */
		int score = health.score + (is_schedule ? RS_FAILING_SCORE : 1);

		if (health.score < RS_FAILING_SCORE && score >= RS_FAILING_SCORE)
			health.reached_at = now;
		health.score = score < MAX_SCORE ? score : MAX_SCORE;
		health.failed_at = now;
	}
	return health;
}

rs_health
rs_health_after_resume(rs_health health, int64_t now)
{
	return (rs_health){.progress_at = now,
					   .counts_all = health.counts_all || health.score >= RS_FAILING_SCORE};
}

bool
rs_health_is_failing(rs_health health, int64_t now)
{
	return health.score >= RS_FAILING_SCORE && now - health.reached_at >= MINUTE;
}

const char *
rs_health_state(rs_health health, int64_t waited, bool has_bad_task, int64_t max_wait, int64_t now)
{
	if (rs_health_is_failing(health, now))
		return "failing";
	if (waited >= max_wait)
		return now - health.progress_at >= max_wait ? "stalled" : "behind";
	return has_bad_task ? "degraded" : NULL;
}
