/*-------------------------------------------------------------------------
 *
 * pool.c
 *	  Decide which worker starts or stops.
 *
 * Normally each role has at least one worker.  If all workers of a role have been busy for
 * GRACE_USEC and there may be more to do, another one starts.  Idle workers exit, except the last.
 *
 * If there are not enough slots, or a role has used up its share, the role requests a slot, and
 * another worker yields.  A role can lose its last worker this way.  It gets a new one when a row
 * is due, or after a cooldown, because some rows may not have been announced.
 *
 * A new worker must connect and load its subscriptions, which costs more than many deliveries.  So
 * no worker exits for a role whose own workers are only briefly busy, or that would only poll
 * (may_evict).  And a role that loses a worker which it uses would evict the next one.  So only a
 * spare worker exits, unless the request is urgent.
 *
 *-------------------------------------------------------------------------
 */
#include "pool.h"

#define SECOND INT64_C(1000000)

/* A role waits this long for one of its own workers, before it gets another one. */
#define GRACE_USEC INT64_C(10000)

/* If each worker of a role has been in one delivery for this long, the role lacks a slot. */
#define STUCK_USEC SECOND

/* A worker that is busy for this long has a backlog, and not only the work of one commit. */
#define BACKLOG_USEC SECOND

/* A role that has used its last worker within this time would probably soon want it back. */
#define IN_USE_USEC (2 * SECOND)

/* A busy worker keeps its slot for at least this long, so that its start pays off. */
#define MIN_AGE_USEC SECOND

static rs_pool_choice
act(rs_pool_action action)
{
	return (rs_pool_choice){.action = action, .ask_again_at = RS_NEVER};
}

static rs_pool_choice
wait_until(int64_t time)
{
	return (rs_pool_choice){.action = RS_POOL_NO_CHANGE, .ask_again_at = time};
}

/* ------------------------------------------------------------ the next worker */

/* Return the time from which the role needs another worker, or RS_NEVER. */
static int64_t
needed_from(const rs_pool_facts *facts)
{
	const rs_pool_demand *demand = &facts->demand;
	bool waits = demand->waits_since != RS_NEVER;

	if (!demand->has_subscriptions)
		return RS_NEVER;
	if (!waits && (facts->workers > 0 || demand->cooldown_until > facts->now))
		return RS_NEVER;
	/*
	 * Many polls that wait only for each other are not worth a worker, which would have to load
	 * each queue again.  But a slow delivery may begin, so ask again.
	 */
	if (facts->workers > 0 && demand->has_poll_budget && !demand->has_due_work &&
		demand->shortest_delivery < GRACE_USEC)
		return facts->now + GRACE_USEC;
	if (facts->workers > 0 && demand->waits_since + GRACE_USEC > demand->start_after)
		return demand->waits_since + GRACE_USEC;
	return demand->start_after;
}

/* Return true if the role's demand is worth the exit of another worker. */
static bool
may_evict(const rs_pool_facts *facts)
{
	const rs_pool_demand *demand = &facts->demand;

	if (facts->workers == 0)
		return true;
	if (!demand->has_due_work)
		return false;

	/* waits_since does not show a backlog, because it begins again between short deliveries. */
	if (demand->longest_busy >= BACKLOG_USEC)
		return true;
	return demand->shortest_delivery >= RS_REPLACEMENT_USEC && demand->expects_rows;
}

/* Choose for a role that waits for a worker, but has got no slot. */
static rs_pool_choice
choose_request(const rs_pool_facts *facts)
{
	bool lacks_slot = facts->workers == 0 || facts->demand.shortest_delivery >= STUCK_USEC;
	rs_pool_choice choice;

	if (!may_evict(facts))
		choice = wait_until(facts->now + RS_REPLACEMENT_USEC);
	else if (lacks_slot && facts->now - facts->demand.yielded_at >= RS_ROTATION_USEC)
		choice = act(RS_POOL_REQUEST_URGENTLY);
	else
		choice = act(RS_POOL_REQUEST_SPARE);
	choice.lacks_slot = lacks_slot;
	return choice;
}

/* ----------------------------------------------------------- a running worker */

/* Return true if the worker's exit would help the request. */
static bool
can_help(const rs_pool_worker *worker, const rs_slot_request *request)
{
	if (request->since == 0)
		return false;
	if (worker->owner == request->owner)
		return worker->database != request->database;
	return !request->is_at_share;
}

/* Return the time at which the role last needed this idle worker, or 0 if it has another one. */
static int64_t
last_needed_at(const rs_pool_facts *facts)
{
	return facts->workers > 1 ? 0 : facts->worker.used_at;
}

/*
 * Return true if the role would not soon want the worker back.  If the worker is busy, its role
 * must keep at least as many workers as the requesting role then has.
 */
static bool
is_spare(const rs_pool_facts *facts)
{
	if (facts->worker.is_idle)
		return last_needed_at(facts) <= facts->now - IN_USE_USEC;
	return facts->workers - 1 > facts->request.workers;
}

static bool
must_yield(const rs_pool_facts *facts)
{
	const rs_pool_worker *worker = &facts->worker;
	const rs_slot_request *request = &facts->request;

	if (!can_help(worker, request) || facts->next_yield_at > facts->now)
		return false;
	if (!worker->is_idle && (worker->age < MIN_AGE_USEC || facts->workers <= request->workers))
		return false;
	return request->is_urgent || is_spare(facts);
}

/* --------------------------------------------------------------- the decision */

rs_pool_choice
rs_choose_pool_action(const rs_pool_facts *facts)
{
	const rs_pool_demand *demand = &facts->demand;

	if (facts->is_running)
	{
		if (must_yield(facts))
			return act(RS_POOL_YIELD);
		if (facts->worker.has_timed_out && facts->worker.another_stays)
			return act(RS_POOL_STOP);
		return act(RS_POOL_NO_CHANGE);
	}

	if (needed_from(facts) > facts->now)
		return wait_until(needed_from(facts));
	/* A slot that is free just after a worker has yielded will probably be wanted back. */
	if (facts->now - demand->any_yielded_at < RS_ROTATION_USEC && !may_evict(facts))
		return wait_until(facts->now + RS_REPLACEMENT_USEC);
	if (!demand->was_refused)
		return act(RS_POOL_START);
	if (demand->waits_since == RS_NEVER)
		return act(RS_POOL_COOL_DOWN);
	return choose_request(facts);
}

/*
 * An urgent request comes first, and then the role with the fewest workers.  Fewer workers can
 * yield to a role that has used up its share, so its urgency does not count, and it comes last
 * among equals.
 */
bool
rs_request_precedes(const rs_slot_request *one, const rs_slot_request *other)
{
	const rs_slot_request *urgent = one->is_urgent ? one : other;

	if (one->is_urgent != other->is_urgent && !urgent->is_at_share)
		return one->is_urgent;
	if (one->workers != other->workers)
		return one->workers < other->workers;
	return other->is_at_share && !one->is_at_share;
}

int64_t
rs_yield_rank(const rs_pool_facts *facts)
{
	if (!facts->worker.is_idle || !can_help(&facts->worker, &facts->request))
		return RS_NEVER;
	return last_needed_at(facts);
}
