/*-------------------------------------------------------------------------
 *
 * pool.h
 *	  Decide which worker starts or stops.
 *
 * All roles share one pool of slots.  The launcher asks whether a role's next worker starts
 * (backend/process/owners.c).  Each worker asks between two deliveries whether it exits
 * (backend/shmem/slots.c).  Both only collect the facts and carry out the answer.
 *
 * A role counts separately in each database.  A worker "yields" if it exits to free its slot for
 * another role.  Times are microseconds of a steady clock.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_POOL_H
#define RUSTSTREAM_CORE_POOL_H

#include <stdbool.h>
#include <stdint.h>

/* A time that never comes, or an unlimited duration. */
#define RS_NEVER INT64_MAX

/*
 * For this long after a role's worker has yielded, or a database's supervisor has started, the next
 * one is not urgent.  This bounds the rate at which they replace other workers.
 */
#define RS_ROTATION_USEC INT64_C(1000000)

/* The replacement of a worker takes less time than this. */
#define RS_REPLACEMENT_USEC INT64_C(100000)

/*
 * A role needs a worker or a heartbeat in a database, but cannot get one.  If "owner" is 0, the
 * request is for a supervisor or an autonomous session.
 */
typedef struct rs_slot_request
{
	uint32_t database;
	uint32_t owner;
	int workers;      /* the number of its workers in that database */
	bool is_at_share; /* it has used up its share, so only its own processes can yield */
	bool is_urgent;   /* if not, only a spare worker yields */
	int64_t since;    /* 0: there is no request */
} rs_slot_request;

/* A role's demand for another worker. */
typedef struct rs_pool_demand
{
	bool has_subscriptions; /* that workers may serve */
	bool has_poll_budget;   /* it has so many that their polls share a budget */
	int64_t waits_since;    /* since then, work or a poll has had no free worker; or RS_NEVER */
	int64_t start_after;    /* no worker starts earlier, for example after a failed start */
	int64_t cooldown_until; /* until then, it needs a first worker only if it waits */
	int64_t yielded_at;     /* when one of its workers last yielded */
	int64_t any_yielded_at; /* the same for all roles */
	bool was_refused;       /* it has just got no slot or process, or has used up its share */

	/* These are expensive to collect, and are read only if the role waits and has workers. */
	bool has_due_work;         /* it waits for more than a routine poll */
	bool expects_rows;         /* a due subscription was announced, or has no worker */
	int64_t longest_busy;      /* the longest time for which one of its workers has had no break */
	int64_t shortest_delivery; /* the age of its newest running delivery; 0: a worker has none */
} rs_pool_demand;

/* A running worker. */
typedef struct rs_pool_worker
{
	uint32_t database;
	uint32_t owner;
	int64_t age;
	int64_t used_at; /* when it last did more than an empty poll */
	bool is_idle;
	bool has_timed_out; /* it has been idle for ruststream.idle_timeout */
	bool another_stays; /* its role has another worker that is not about to exit */
} rs_pool_worker;

/* The facts about one worker of a role: a running one, or the one that would start next. */
typedef struct rs_pool_facts
{
	int64_t now;
	int workers; /* the role's current number */
	bool is_running;

	/* Read if the worker is not running. */
	rs_pool_demand demand;

	/* Read if it is running. */
	rs_pool_worker worker;
	rs_slot_request request; /* the server's first request */
	int64_t next_yield_at;   /* another worker is yielding, at most until this time */
} rs_pool_facts;

typedef enum rs_pool_action
{
	RS_POOL_NO_CHANGE,
	RS_POOL_START,            /* start the worker; if that is refused, ask again with was_refused */
	RS_POOL_COOL_DOWN,        /* do without a worker until a row is due, or a poll is overdue */
	RS_POOL_REQUEST_SPARE,    /* request the slot of a spare worker */
	RS_POOL_REQUEST_URGENTLY, /* request a slot, even if another role uses its worker */
	RS_POOL_YIELD,            /* exit for the request */
	RS_POOL_STOP              /* exit, because the role has more workers than it needs */
} rs_pool_action;

typedef struct rs_pool_choice
{
	rs_pool_action action;
	int64_t ask_again_at; /* for the launcher; RS_NEVER: when the facts change */
	bool lacks_slot;      /* rows may be due, but no worker can take them; status shows this */
} rs_pool_choice;

/* Decide whether a worker starts or stops.  test/core/core_test.c has a table of cases. */
extern rs_pool_choice rs_choose_pool_action(const rs_pool_facts *facts);

/* Return true if one request is served before another. */
extern bool rs_request_precedes(const rs_slot_request *one, const rs_slot_request *other);

/*
 * Rank a running worker.  The launcher wakes the one with the lowest rank, so that it yields.
 * Return RS_NEVER if the worker is busy, or if its exit would not help the request.
 */
extern int64_t rs_yield_rank(const rs_pool_facts *facts);

#endif /* RUSTSTREAM_CORE_POOL_H */
