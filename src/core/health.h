/*-------------------------------------------------------------------------
 *
 * health.h
 *	  Decide whether a subscription is failing.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_HEALTH_H
#define RUSTSTREAM_CORE_HEALTH_H

#include "settle.h"

/* The score from which a subscription is failing, if the score stays there for a minute. */
#define RS_FAILING_SCORE 3

/*
 * The score of a subscription.  Times are in microseconds, on any one clock.  At first, and after
 * a cancel that leaves no unfinished task, progress_at is that moment, and the other fields are 0.
 */
typedef struct rs_health
{
	int score;           /* 0 to 20 */
	int64_t reached_at;  /* when the score last rose to RS_FAILING_SCORE */
	int64_t failed_at;   /* the last failure that counted */
	int64_t progress_at; /* the last completion */
	bool counts_all;     /* a resume has cleared a high score, and no task has completed since */
} rs_health;

typedef enum rs_health_event
{
	RS_HEALTH_NOTHING,
	RS_HEALTH_COMPLETION,
	RS_HEALTH_FAILURE,      /* the one failure of a task that always counts */
	RS_HEALTH_OTHER_FAILURE /* counts only with counts_all */
} rs_health_event;

/*
 * Return how a settled delivery counts.  has_error says that the handler, the decoding or the
 * settlement failed, and has_reason that the handler's answer has a reason.
 */
extern rs_health_event rs_health_event_of(const rs_settlement *settlement, bool has_error,
										  bool has_reason, int64_t attempt);

/* Return how it counts that the lease of the given attempt has expired. */
extern rs_health_event rs_health_event_of_expiry(int64_t attempt, int max_attempts);

/* Return the health after one more event. */
extern rs_health rs_health_after(rs_health health, rs_health_event event, bool is_schedule,
								 int64_t now);

/* Return the health after a resume. */
extern rs_health rs_health_after_resume(rs_health health, int64_t now);

extern bool rs_health_is_failing(rs_health health, int64_t now);

/*
 * Return "failing", "stalled", "behind" or "degraded", or NULL if none of them applies.
 *
 * "waited" is the longest wait of a due task, or 0.  has_bad_task says that a task is dead, or is
 * older than max_wait and unfinished after three attempts.
 */
extern const char *rs_health_state(rs_health health, int64_t waited, bool has_bad_task,
								   int64_t max_wait, int64_t now);

#endif /* RUSTSTREAM_CORE_HEALTH_H */
