/*-------------------------------------------------------------------------
 *
 * slots.c
 *	  The event loop of a worker whose handler is a URL, on all databases.
 *
 * Each task has a slot, which is refilled as soon as the task is settled.  The requests proceed in
 * the kernel while the loop waits for the database.  The answers that arrive meanwhile are settled
 * together, so slow commits lead to larger transactions.
 *
 * The loop runs only while a slot is occupied.  An idle worker waits like any other worker.
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <sys/resource.h>

/* The first task of a claim waits for the last one, so fill many slots in several claims. */
#define MAX_CLAIM 50

/* The longest wait.  Interrupts and SQLite's commits have no event that could end it. */
#define WAIT_MS 20

/* A request needs one socket, but three while libcurl resolves the name of its host. */
#define FILES_PER_SLOT 3
/* For the database, pipes and the standard streams. */
#define FILES_PER_WORKER 16

/* Check that this process may open enough files for all slots.  Otherwise requests would fail. */
bool
rs_check_file_limit(int64_t workers, int concurrency, rs_error *error)
{
	int64_t needed = workers * (FILES_PER_WORKER + FILES_PER_SLOT * concurrency);
	struct rlimit limit;

	if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= (rlim_t) needed)
		return true;
	return rs_error_set(error, RUSTSTREAM_REFUSED, "53000",
						"Lower --concurrency, or raise the limit with ulimit -n or LimitNOFILE.",
						"%lld parallel requests need %lld open files, but the limit is %lld",
						(long long) (workers * concurrency), (long long) needed,
						(long long) limit.rlim_cur);
}

/* Return the number of tasks that the next claim should ask for. */
int
rs_claim_size(const rs_slots *slots, int concurrency)
{
	int free_slots = MAX(concurrency - slots->count, 0);

	return MIN(free_slots, MAX_CLAIM);
}

/*
 * Return true if a slot has the task with this id.  A claim can find such a task if its lease could
 * not be renewed, as during an outage.  The caller must then roll the claim back, so that the next
 * extension renews the lease.  Extending before each claim would not be enough, because the claim
 * itself can wait for the database for longer than a lease.
 */
bool
rs_has_slot(const rs_slots *slots, const char *id)
{
	for (int i = 0; i < slots->count; i++)
	{
		if (strcmp(slots->slot[i]->task->id, id) == 0)
			return true;
	}
	return false;
}

/*
 * Put a task into a slot, and start its request unless it has failed.  The slot takes over the
 * arena, which contains the task and its answer, and copies the task's texts into it.  If memory
 * is exhausted, free the arena and return false.  The lease then expires.
 */
bool
rs_occupy_slot(rs_slots *slots, rs_arena *arena, ruststream_delivery *task, rs_answer *answer,
			   const rs_receiver *receiver)
{
	rs_slot *slot = rs_alloc(arena, sizeof(rs_slot));
	bool is_last = rs_is_last_request(receiver, task);

	assert(slots->count < RS_MAX_CONCURRENCY);
	task->id = rs_copy(arena, task->id);
	task->queue = rs_copy(arena, task->queue);
	task->headers = rs_copy(arena, task->headers);
	if (task->payload != NULL)
		task->payload = rs_copy_bytes(arena, task->payload, task->payload_length);
	if (slot == NULL || arena->is_exhausted)
	{
		rs_arena_free(arena);
		return false;
	}
	*slot = (rs_slot){.arena = *arena,
					  .task = task,
					  .answer = answer,
					  .keeps_place = receiver->keeps_place && !is_last,
					  .claimed_at = rs_monotonic()};
	slots->slot[slots->count++] = slot;
	if (answer->undecodable || answer->is_given_up)
		return true;
	slot->request = rs_http_start(&slots->connections, receiver, task, answer);
	if (slot->request == NULL)
		*answer = (rs_answer){.failed = true, .reason = "out of memory"};
	else
		*answer = (rs_answer){
			.failed = true, .is_cancelled = true, .reason = "the request was cancelled"};
	return true;
}

/* Free the slot's request if it is answered or must end.  Return true if it can be settled now. */
static bool
finish_request(const rs_slots *slots, rs_slot *slot, int64_t now)
{
	if (slot->request != NULL)
	{
		if (!slot->must_end && !rs_http_check_answer(slot->request, now))
			return false;
		rs_http_end(slots->connections, slot->request);
		slot->request = NULL;
		slot->answer->duration = now - slot->claimed_at;
		/* The task stays leased, so no worker repeats it early, and its key's other tasks wait. */
		if (slot->answer->is_busy && slot->keeps_place)
			slot->settle_at = now + slot->answer->delay;
	}
	return slot->must_end || now >= slot->settle_at;
}

static void
free_settled(rs_slots *slots)
{
	int kept = 0;

	for (int i = 0; i < slots->count; i++)
	{
		rs_arena arena = slots->slot[i]->arena;

		if (slots->slot[i]->is_over)
			rs_arena_free(&arena);
		else
			slots->slot[kept++] = slots->slot[i];
	}
	slots->count = kept;
}

/* Settle the tasks whose requests have ended.  Return true if that has freed a slot. */
static bool
settle_finished(rs_slots *slots, const rs_engine *engine, void *arg)
{
	rs_slot *finished[RS_MAX_CONCURRENCY];
	bool is_interrupted = engine->is_interrupted(arg);
	int64_t now = rs_monotonic();
	int occupied = slots->count;
	int count = 0;

	for (int i = 0; i < slots->count; i++)
	{
		slots->slot[i]->must_end |= is_interrupted;
		if (finish_request(slots, slots->slot[i], now))
			finished[count++] = slots->slot[i];
	}
	if (count == 0)
		return false;
	engine->settle(arg, finished, count);
	free_settled(slots);
	return slots->count < occupied;
}

/* Extend the leases that were claimed before a time.  So a short request needs no extension. */
static void
extend_older(rs_slots *slots, const rs_engine *engine, void *arg, int64_t time)
{
	int count = 0;

	while (count < slots->count && slots->slot[count]->claimed_at <= time)
		count++;
	if (count > 0)
		engine->extend(arg, slots->slot, count);
}

/* Settle answers and refill their slots, until all slots are free. */
void
rs_run_slots(rs_slots *slots, const rs_engine *engine, void *arg)
{
	int64_t extended_at = rs_monotonic();
	bool must_claim = true;

	while (slots->count > 0)
	{
		/* Notice a cancel soon, and let a lease survive one or two failed extensions. */
		int64_t interval = MIN(slots->lease / 4, RS_SECOND);
		int socket = -1;

		if (!must_claim)
			must_claim = engine->is_due(arg, &socket);
		if (rs_monotonic() - extended_at >= interval)
		{
			extend_older(slots, engine, arg, rs_monotonic() - interval / 2);
			extended_at = rs_monotonic();
			/* The engine also does its periodic work there, and repeats a failed claim. */
			must_claim = true;
		}
		/* Read the answers right before the timeouts are checked. */
		rs_http_advance(slots->connections, socket, must_claim ? 0 : WAIT_MS);
		must_claim |= settle_finished(slots, engine, arg);
		/* After a slow settlement, extend first, or the claim could find our own running tasks. */
		if (rs_monotonic() - extended_at >= slots->lease / 2)
			continue;
		if (must_claim && slots->count > 0)
			must_claim = engine->claim(arg);
	}
}
