/*-------------------------------------------------------------------------
 *
 * health.c
 *	  Decide whether a subscription is failing.
 *
 * A subscription begins to fail when half of its recent deliveries have failed, and recovers when
 * its failures are under a tenth of its completions.  The gap keeps an alert from flapping.  It
 * also recovers if it is idle after a completion.  After a failure, only a delivery changes the
 * state, so a long backoff does not look like a recovery.
 *
 * The plain edition has the same rule in SQL (plain/status.sql).  The client's view
 * ruststream_status repeats rs_health_is_failing.
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

#define MINUTE INT64_C(60000000)

/* Three failures within some seconds exceed this, and two never do. */
#define LEAST_FAILURES 2.5

/* The counts of a rare task decay before they add up, so this many failures in a row suffice. */
#define STREAK 3

/* A completion ends the state if no other delivery follows for this long. */
#define IDLE (5 * MINUTE)

/* Return 2 to the power of -elapsed / MINUTE.  The core cannot use the math library. */
static double
decay(int64_t elapsed)
{
	double x = 0.6931471805599453 * (double) (elapsed % MINUTE) / (double) MINUTE;
	double e_to_x = 1 + x * (1 + x / 2 * (1 + x / 3 * (1 + x / 4 * (1 + x / 5))));

	if (elapsed / MINUTE >= 63)
		return 0;
	return 1 / (e_to_x * (double) (INT64_C(1) << (elapsed / MINUTE)));
}

bool
rs_health_is_failing(rs_health health, int64_t now)
{
	return health.is_failing && (health.streak > 0 || now - health.counted_at < IDLE);
}

rs_health
rs_health_after(rs_health health, bool has_failed, int64_t now)
{
	health.is_failing = rs_health_is_failing(health, now);

	/* Concurrent workers can report out of order, and a clock can be set back. */
	if (now > health.counted_at)
	{
		double factor = decay(now - health.counted_at);

		health.failures *= factor;
		health.completions *= factor;
	}
	health.counted_at = now;

	if (!has_failed)
	{
		health.completions++;
		health.streak = 0;
		if (health.failures < health.completions / 10)
			health.is_failing = false;
		return health;
	}

	health.failures++;
	if (health.streak == 0)
		health.streak_since = now;
	if (health.streak < STREAK)
		health.streak++;
	if (health.failures > LEAST_FAILURES && health.failures >= health.completions)
		health.is_failing = true;
	if (health.streak == STREAK && now - health.streak_since >= MINUTE)
		health.is_failing = true;
	return health;
}
