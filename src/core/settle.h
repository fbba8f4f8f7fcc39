/*-------------------------------------------------------------------------
 *
 * settle.h
 *	  Decide how a delivery ends, and when its row is tried again.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_SETTLE_H
#define RUSTSTREAM_CORE_SETTLE_H

#include "statement.h"

/* ----------------------------------------------------------------- settle.c */

/* How a delivery ended, before the subscription's settings (rs_policy) are applied. */
typedef enum rs_attempt_status
{
	RS_ATTEMPT_ANSWERED,     /* the handler returned an outcome */
	RS_ATTEMPT_ERROR,        /* the handler failed */
	RS_ATTEMPT_DECODE_ERROR, /* the row did not decode */
	RS_ATTEMPT_SETTLE_ERROR  /* the ack's settlement or COMMIT failed */
} rs_attempt_status;

typedef struct rs_policy
{
	rs_outcome on_error;        /* never RS_OUTCOME_ACK */
	rs_outcome on_decode_error; /* never RS_OUTCOME_ACK */
	bool transactional;         /* false: the handler's writes are kept, whatever it returns */
	bool has_dead_letter;       /* there is a dead-letter group, or an outcome column */
	bool dead_letter_in_place;  /* there is no such group, so a dead letter ends in its row */
	int max_attempts;           /* 0: no cap */
	rs_backoff backoff;
	int64_t retry_delay;     /* microseconds, the backoff's unit */
	int64_t max_retry_delay; /* microseconds, the backoff's cap */
} rs_policy;

/*
 * Return the default of on_error or on_decode_error.  The default of on_error is retry_after if
 * the table has a retry_after column, and retry otherwise.  The default of on_decode_error is
 * dead_letter if there is a dead-letter destination, and otherwise the same as for on_error.  But
 * with on_error = retry, a row that cannot be decoded also keeps its place in its ordering group.
 */
extern rs_outcome rs_default_on_error(const rs_table *table);
extern rs_outcome rs_default_on_decode_error(const rs_table *table, rs_outcome on_error,
											 bool has_dead_letter);

/*
 * Return the outcome for a row whose settlement has failed.  The row is always tried again, because
 * its handler may have succeeded.  It is not delayed if on_error is retry, because a delay would
 * move it behind the other rows of its FIFO group.
 */
extern rs_outcome rs_on_settle_error(const rs_table *table, const rs_policy *policy);

typedef struct rs_settlement
{
	rs_outcome outcome;     /* the outcome, after the policy and max_attempts were applied */
	rs_operation operation; /* the operation that settles the row */
	bool counts_attempt;    /* the operation increments the attempt column */
	bool capped;            /* the row becomes a dead letter because of max_attempts */
	bool lacks_retry_after; /* a delay was requested, but there is no retry_after column */
	bool lacks_dead_letter; /* error: dead_letter was returned, but no destination is set */
	bool cannot_snooze;     /* error: snooze was returned, but there is no retry_after column */
	bool hands_back;      /* only undo the claim, and leave the older rows of a bundle unchanged */
	bool delay_is_given;  /* use the handler's delay, not the backoff */
	const rs_step *steps; /* the steps after the handler, ended by RS_STEP_END */
} rs_settlement;

/*
 * Decide how to settle one delivery.  The arguments "answer" and has_answer_delay (the handler
 * returned a delay) are used only with RS_ATTEMPT_ANSWERED.  "attempt" is 1 for the first delivery.
 */
extern rs_settlement rs_settle(const rs_table *table, const rs_policy *policy,
							   rs_attempt_status status, rs_outcome answer, bool has_answer_delay,
							   int64_t attempt);

/*
 * Return the settlement for a row whose worker stops.  It is a retry that costs the row neither an
 * attempt nor its place, whatever max_attempts says.
 */
extern rs_settlement rs_hand_back(const rs_table *table, const rs_policy *policy);

/* Test whether an outcome delays the task, and whether it ends the task for its subscription. */
extern bool rs_outcome_delays(rs_outcome outcome);
extern bool rs_outcome_ends(rs_outcome outcome);

/* Return the value of the outcome column after an outcome that ends a task. */
extern const char *rs_end_word(rs_outcome outcome);

/* The SQLSTATE of a delivery that no longer owns its row.  The backend has it as an ERRCODE. */
#define RS_STATE_LEASE_LOST "55R01"

/* The message and the hint for an attempt whose lease was cleared, or set into the past. */
#define RS_LEASE_CLEARED "the task's lease was cleared while its handler ran"
#define RS_LEASE_CLEARED_HINT "Return an outcome instead, and let the worker update the row."

/* The reason of a task that dies without a start, if only its attempt suggests a lost attempt. */
#define RS_ABOVE_MAX_ATTEMPTS                                                                      \
	"attempt is above max_attempts, because the last attempt was lost, "                           \
	"or because the task was moved or reopened"

/* The shortest snooze, in microseconds.  A snooze uses no attempt, so it could spin forever. */
#define RS_MIN_SNOOZE INT64_C(100000)

/* A drain waits at most this many microseconds in all for rows in their backoff. */
#define RS_DRAIN_WAIT INT64_C(5000000)

/* The progress that drain_slice returns if the drain might never finish without its session. */
#define RS_DRAIN_IN_SESSION "{\"in_session\": true}"

/* The SQLSTATE of the warning with which a time slice reports a broken subscription. */
#define RS_STATE_CANNOT_DELIVER "01R02"

/*
 * The schema field of a time slice's own reports, which tells them from a handler's messages.  The
 * server limits the number of these reports.
 */
#define RS_OWN_REPORT "ruststream_internal"

/*
 * Detects that a drain only repeats rows that ask for delays.  As in Brent's cycle detection, it
 * watches one delayed row.  If that does not return, it watches another one for twice as long, so
 * it needs no list of rows.
 */
typedef struct rs_delay_cycle
{
	uint64_t watched; /* the hash of the row's id */
	int times;        /* the delays of that row; 0: no row is watched */
	int64_t others;   /* the delays of other rows since its last one */
	int64_t span;     /* the limit of others */
} rs_delay_cycle;

/* Count a delivery's outcome.  The end of a task resets the cycle, because it is progress. */
extern void rs_delay_cycle_count(rs_delay_cycle *cycle, const char *id, rs_outcome outcome);

/* Return true if a row was delayed five times while no task has ended. */
extern bool rs_delay_cycle_found(const rs_delay_cycle *cycle);

/* ---------------------------------------------------------------- backoff.c */

/*
 * Return the delay after the given attempt, in microseconds.  Constant backoff gives "unit",
 * linear backoff gives attempt * unit, and exponential backoff doubles the delay with each
 * attempt.  The delay never exceeds "cap" and never overflows.
 *
 * Jitter subtracts up to a quarter, so that rows which failed together are not retried together.
 * Pass 32 random bits as "random", or 0 for no jitter.
 */
extern int64_t rs_backoff_delay(rs_backoff backoff, int64_t unit, int64_t cap, int64_t attempt,
								uint32_t random);

#endif /* RUSTSTREAM_CORE_SETTLE_H */
