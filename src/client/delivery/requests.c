/*-------------------------------------------------------------------------
 *
 * requests.c
 *	  SQLite and MySQL as the engine of a worker whose handler is a URL (handler/slots.c).
 *
 * The worker claims as usual, but moves each row into a slot.  No handler occupies its session, so
 * it needs no watch: it extends the leases and looks for cancels between its other transactions.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* The listing of a task replaces the heartbeat for this long, which would remove the task. */
#define LISTING_LASTS (2 * RS_SECOND)

typedef struct sender
{
	ruststream_worker *worker;
	rs_refill refill;
	int64_t claimed_at; /* monotonic */
	int64_t wait;       /* from then until the next claim, unless another session commits */
} sender;

static rs_row *
row_of(const rs_slot *slot)
{
	return (rs_row *) slot->task;
}

/* --------------------------------------------------------------- claiming */

static int
concurrency_of(const ruststream_subscription *subscription)
{
	return subscription->concurrency > 0 ? subscription->concurrency : RS_DEFAULT_CONCURRENCY;
}

/* Check that this process can send the requests of a subscription. */
bool
rs_check_requests(const ruststream_subscription *subscription, rs_error *error)
{
	return rs_http_check_headers(subscription->http_headers, true, error) &&
		   rs_check_file_limit(MAX(subscription->workers, 1), concurrency_of(subscription), error);
}

/* Return the number of rows for the next claim. */
int
rs_request_limit(const ruststream_worker *worker)
{
	const ruststream_subscription *subscription = &worker->plan.subscription;
	int limit = rs_claim_size(&worker->slots, concurrency_of(subscription));

	if (subscription->schedule != NULL)
		return rs_claim_size(&worker->slots, 1);
	/* The search for the head of a key or a FIFO group finds one row. */
	if (rs_table_ordering(&worker->plan.table) != RS_ORDERING_NONE)
		return MIN(limit, 1);
	return limit;
}

/* Move the decoded rows of a claim into slots. */
bool
rs_start_requests(const rs_claim *claim)
{
	ruststream_worker *worker = claim->worker;
	const rs_plan *plan = &worker->plan;
	const rs_receiver receiver = {
		.url = worker->program,
		.http_headers = plan->subscription.http_headers,
		.is_scheduled = plan->subscription.schedule != NULL,
		.timeout = plan->subscription.timeout,
		.max_delay = plan->policy.max_retry_delay,
		.keeps_place = plan->policy.on_error == RS_OUTCOME_RETRY && !plan->table.keeps_place,
		.max_attempts = plan->policy.max_attempts,
	};

	worker->slots.lease = plan->lease;
	rs_each_row (claimed, claim)
	{
		rs_arena arena = {0};
		rs_row *row = rs_alloc(&arena, sizeof(rs_row));

		if (row == NULL)
			return rs_out_of_memory(&worker->handle->error);
		*row = *claimed;
		row->id = rs_copy_value(&arena, &claimed->id);
		row->payload = RS_VALUE_NULL; /* the request reads that of the delivery */
		if (!row->is_refused)
			rs_trace(worker, RS_STEP_HANDLER, NULL);
		if (!rs_occupy_slot(&worker->slots, &arena, &row->delivery, &row->answer, &receiver))
			return rs_out_of_memory(&worker->handle->error);
		claimed->hold = NULL; /* it belongs to the slot now */
	}
	return true;
}

static bool
claim_more(void *arg)
{
	sender *me = arg;

	if (me->refill == NULL)
		return false;
	me->wait = me->refill(me->worker);
	me->claimed_at = rs_monotonic();
	return me->wait == 0;
}

static bool
is_due(void *arg, int *socket)
{
	const sender *me = arg;
	rs_session *session = me->worker->handle->session;
	int64_t waited = rs_monotonic() - me->claimed_at;

	*socket = -1;
	if (me->refill == NULL || rs_request_limit(me->worker) == 0 || waited < rs_cooldown(me->worker))
		return false;
	if (waited >= me->wait)
		return true;
	return me->worker->is_loaded && session->driver->has_new_commits != NULL &&
		   session->driver->has_new_commits(session);
}

/* ----------------------------------------------------- leases and cancels */

/*
 * Lock the bound row, or set *is_busy if another session has locked it.  On MySQL, a cancel holds
 * that lock for up to a second.  Waiting would stop all slots, and can deadlock with the cancel.
 */
static bool
try_lock(rs_binding *with, bool *is_busy)
{
	rs_plan scratch = {.table = with->plan->table};
	const char *sql;
	bool done;

	*is_busy = false;
	if (with->session->driver->dialect != RS_DIALECT_MYSQL)
		return true;
	sql = rs_render(RS_DIALECT_MYSQL, &scratch,
					"SELECT 1 FROM {table} WHERE {id} = ? FOR UPDATE SKIP LOCKED");
	done = rs_check_memory(with->session, &scratch.arena) &&
		   rs_execute(with->session, NULL, sql, &with->value[RS_PARAM_ID], 1);
	rs_arena_free(&scratch.arena);
	if (!done || with->session->found > 0)
		return done;
	if (!rs_run(with, RS_OP_UNFINISHED, NULL))
		return false;
	*is_busy = with->session->found > 0;
	return true;
}

/*
 * Extend a lease in the open transaction, or end the request if the row is no longer ours.  The
 * two tokens work as in rs_watch.
 */
static bool
extend_lease(rs_slot *slot, rs_time_text token, bool *is_busy)
{
	rs_row *row = row_of(slot);
	rs_binding with = rs_binding_of_row(row);

	if (!try_lock(&with, is_busy))
		return false;
	if (*is_busy)
		return true;
	/* Repeat an unclear write, and never move a lease back. */
	if (strcmp(row->token.text, row->announced.text) != 0 ||
		strcmp(token.text, row->token.text) < 0)
		token = row->announced;
	with.value[RS_PARAM_UNTIL] = rs_text(token.text);
	if (!rs_run_until_found(&with, RS_OP_EXTEND))
		return false;
	if (with.session->found > 0)
	{
		row->announced = token;
		return true;
	}
	if (!rs_run(&with, RS_OP_UNFINISHED, NULL))
		return false;
	row->is_gone = with.session->found == 0;
	slot->must_end = row->is_released = true;
	return true;
}

/* List a task in ruststream_worker, and end its request if a user has asked for that there. */
static void
list_task(ruststream_worker *worker, rs_slot *slot, int64_t now)
{
	slot->must_end |=
		rs_write_task_or_find_cancel(worker->handle->session, worker, rs_text(slot->task->id), now);
	worker->next_heartbeat = slot->must_end ? 0 : rs_monotonic() + LISTING_LASTS;
	rs_refresh_state(worker->handle->session, worker->name);
}

static bool
extend_together(ruststream_worker *worker, rs_slot **slots, int count)
{
	rs_binding with;
	rs_time_text token;
	bool is_busy[RS_MAX_CONCURRENCY] = {false};
	bool done = true;

	if (worker->handle->session == NULL)
		return false;
	with = rs_binding_of(worker->handle->session, &worker->plan);
	if (!rs_begin(worker, RS_FOR_US) || !rs_make_token(&with, &token))
		return false;
	for (int i = 0; done && i < count; i++)
		done = extend_lease(slots[i], token, &is_busy[i]);
	if (!done || !rs_commit(worker))
		return false;
	for (int i = 0; i < count; i++)
	{
		if (!is_busy[i])
			row_of(slots[i])->token = row_of(slots[i])->announced;
	}
	if (worker->is_registered && worker->problem[0] == '\0')
		list_task(worker, slots[0], with.now);
	return true;
}

static void
extend(void *arg, rs_slot **slots, int count)
{
	const sender *me = arg;

	if (extend_together(me->worker, slots, count))
		return;
	if (me->worker->handle->error.kind != RS_TRANSIENT)
		rs_report_failed_extension(me->worker, &me->worker->handle->error);
	(void) rs_recover_session(me->worker, 0);
}

/* --------------------------------------------------------------- settling */

static bool
is_interrupted(void *arg)
{
	return atomic_load(&((sender *) arg)->worker->interrupts);
}

/* Turn the answer of a row into its error, or into its release. */
static void
read_answer(rs_row *row)
{
	ruststream_worker *worker = row->worker;
	bool is_shut_down = row->answer.is_cancelled && atomic_load(&worker->interrupts);

	if (is_shut_down && !row->is_released && rs_starts_once(row))
		rs_give_up_row(row, "57014", RS_SHUT_DOWN);
	else if (is_shut_down)
	{
		row->is_released = true;
		rs_notice(&worker->handle->notices, "subscription \"%s\": released row %s", worker->name,
				  row->delivery.id);
	}
	rs_make_utf8(row->answer.reason);
	if (row->is_released)
		row->answer = (rs_answer){.outcome = RS_OUTCOME_RETRY};
	else if (row->answer.failed && !row->answer.is_given_up)
		rs_fail_row(row, "", NULL, "%s", row->answer.reason);
}

/*
 * Begin a transaction, and lock the rows.  Move those to the front that no other session has
 * locked, and reduce *count to their number.  An interrupted worker waits for its last rows.
 */
static bool
begin_settling(ruststream_worker *worker, rs_slot **slots, int *count)
{
	int locked = 0;

	if (worker->handle->session == NULL || !rs_begin(worker, RS_FOR_US))
		return false;
	for (int i = 0; i < *count; i++)
	{
		rs_slot *slot = slots[i];
		rs_binding with = rs_binding_of_row(row_of(slot));
		bool is_busy;

		if (!try_lock(&with, &is_busy))
			return false;
		if (is_busy)
			continue;
		slots[i] = slots[locked];
		slots[locked++] = slot;
	}
	if (locked > 0 || *count < worker->slots.count || !atomic_load(&worker->interrupts))
		*count = locked;
	return true;
}

/* Settle all rows in the open transaction.  Advance *stage when it reaches the commit. */
static bool
settle_together(ruststream_worker *worker, rs_slot **slots, int count, rs_stage *stage)
{
	for (int i = 0; i < count; i++)
	{
		rs_row *row = row_of(slots[i]);

		rs_decide(row);
		if (!rs_write_settlement(row) || !rs_record_failure(row))
			return false;
	}
	*stage = RS_STAGE_COMMIT;
	if (!rs_commit(worker))
	{
		for (int i = 0; i < count; i++)
			rs_note_failed_commit(row_of(slots[i]));
		return false;
	}
	for (int i = 0; i < count; i++)
		rs_conclude(row_of(slots[i]), true);
	return true;
}

/*
 * A row that another session has locked keeps its slot, but its lease can expire.  So it gets no
 * later settle_at: the loop must try it again soon, before another process takes the row.
 */
static void
settle(void *arg, rs_slot **slots, int count)
{
	ruststream_worker *worker = ((sender *) arg)->worker;
	rs_stage stage = RS_STAGE_SETTLE;
	bool has_begun = begin_settling(worker, slots, &count);

	for (int i = 0; i < count; i++)
	{
		read_answer(row_of(slots[i]));
		slots[i]->is_over = true;
	}
	if (has_begun && settle_together(worker, slots, count, &stage))
		return;
	/* If a migration is the cause, notice it before the next claim. */
	worker->next_reload = worker->next_columns = 0;
	/* Wait for a server that restarts, but only until the leases have expired. */
	if (rs_recover_session(worker, worker->plan.lease))
	{
		for (int i = 0; i < count && worker->handle->session != NULL; i++)
			rs_repeat_settlement(row_of(slots[i]), stage);
	}
	/* Give up the rows that are still not settled. */
	for (int i = 0; i < count; i++)
		rs_release_hold(row_of(slots[i]));
}

/*
 * Run until no request is left.  Unless refill is NULL, it claims further rows meanwhile, and
 * returns the time until the next claim.
 */
void
rs_finish_requests(ruststream_worker *worker, rs_refill refill)
{
	static const rs_engine engine = {claim_more, is_due, extend, settle, is_interrupted};

	if (worker->slots.count > 0)
		rs_run_slots(&worker->slots, &engine, &(sender){.worker = worker, .refill = refill});
}
