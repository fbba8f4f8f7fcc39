/*-------------------------------------------------------------------------
 *
 * backoff.c
 *	  The delay of a failed row before its next attempt.
 *
 * Twin: src/python/pg_ruststream/execution/deliveries.py
 * Twin: src/sql/plain/delivery/search/cursor.sql
 * Twin: src/sql/plain/delivery/settle/settle.sql
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

/* Return attempt times unit, but at most cap.  Both are positive. */
static int64_t
linear(int64_t unit, int64_t cap, int64_t attempt)
{
	return attempt > cap / unit ? cap : attempt * unit;
}

/* Return the unit, doubled for each attempt after the first, but at most cap. */
static int64_t
exponential(int64_t unit, int64_t cap, int64_t attempt)
{
	int64_t doublings = attempt - 1;

	/* Compare with the cap shifted right, because shifting the unit left could overflow. */
	if (doublings >= 63 || unit > cap >> doublings)
		return cap;
	return unit << doublings;
}

/* Return value * random / 2^32 without a 128-bit product. */
static int64_t
fraction(int64_t value, uint32_t random)
{
	uint64_t high = (uint64_t) value >> 32;
	uint64_t low = (uint64_t) value & UINT32_MAX;

	return (int64_t) (high * random + ((low * random) >> 32));
}

int64_t
rs_backoff_delay(rs_backoff backoff, int64_t unit, int64_t cap, int64_t attempt, uint32_t random)
{
	int64_t delay = unit;

	if (unit <= 0 || cap <= 0)
		return 0;
	if (attempt < 1)
		attempt = 1;

	if (backoff == RS_BACKOFF_LINEAR)
		delay = linear(unit, cap, attempt);
	else if (backoff == RS_BACKOFF_EXPONENTIAL)
		delay = exponential(unit, cap, attempt);
	if (delay > cap)
		delay = cap;

	return delay - fraction(delay / 4, random);
}
