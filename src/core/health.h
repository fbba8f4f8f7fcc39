/*-------------------------------------------------------------------------
 *
 * health.h
 *	  Decide whether a subscription is failing.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_HEALTH_H
#define RUSTSTREAM_CORE_HEALTH_H

#include <stdbool.h>
#include <stdint.h>

/* The recent deliveries of a subscription.  It is all zeros at first, and after a resume. */
typedef struct rs_health
{
	double failures; /* both counts halve each minute */
	double completions;
	int64_t counted_at;
	int streak;           /* the failures since the last completion, counted up to three */
	int64_t streak_since; /* the time of the first of them */
	bool is_failing;      /* at the time counted_at */
} rs_health;

/*
 * Return the health after one more delivery.  "now" is in microseconds, on any clock.
 *
 * Errors, retry() and dead tasks are failures.  ack() and discard() are completions.  Do not count
 * snoozes, cancels, transient failures, or a delay that the handler has asked for.
 */
extern rs_health rs_health_after(rs_health health, bool has_failed, int64_t now);

/* Return true if the subscription is failing at the time "now", on the same clock. */
extern bool rs_health_is_failing(rs_health health, int64_t now);

#endif /* RUSTSTREAM_CORE_HEALTH_H */
