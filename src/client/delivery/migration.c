/*-------------------------------------------------------------------------
 *
 * migration.c
 *	  Notice a migration, and wait for the end of one that comes between a claim and its settlement.
 *
 * A worker checks its statements before it claims.  But with leases and advisory locks,
 * the claim has committed, so a migration can rename the queue while the task is running.  The
 * worker cannot even hand that task back.  If it gave up, the task would lose an attempt, and a
 * program would run again.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <poll.h>

#define RETRY_MS 100

/* After a search for foreign keys, a worker waits this many times as long, up to the limit. */
#define SEARCH_PAUSE_FACTOR 20
#define SEARCH_PAUSE_LIMIT (300 * RS_SECOND)

/* How often a worker hands one attempt back although the check of its handler then succeeds. */
#define HAND_BACK_LIMIT 4

/*
 * Return true if the database reports a change of its schema since the last call.  The worker then
 * checks its subscription before the next claim.
 */
bool
rs_notice_migration(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;

	if (session->driver->has_new_schema == NULL || !session->driver->has_new_schema(session))
		return false;
	worker->next_reload = worker->next_columns = 0;
	return true;
}

/*
 * Call rs_check_cascade, and decide when to repeat that.  MariaDB opens all tables of the server to
 * find foreign keys.  With thousands of them, a fixed interval would leave no time for the tasks.
 */
bool
rs_search_cascades(ruststream_worker *worker, const rs_plan *plan)
{
	int64_t began = rs_monotonic();
	int64_t ended;

	if (!rs_check_cascade(worker->handle->session, plan))
		return false;
	ended = rs_monotonic();
	if (worker->handle->driver->dialect == RS_DIALECT_MYSQL)
		worker->next_cascades =
			ended + MIN(SEARCH_PAUSE_FACTOR * (ended - began), SEARCH_PAUSE_LIMIT);
	return true;
}

/*
 * Check every few seconds for the migrations after which a claim still succeeds.  Without the
 * column for outcomes, no task could end.  If a DATETIME of MySQL has become a TIMESTAMP, or back,
 * our statements would be off by the server's offset from UTC.  With other decimals, we would round
 * due times wrongly.  And an SQL handler should not start if it would fail at a later statement,
 * because it may not be transactional.  Nor should any handler if its task could not be settled.
 * Finally, the statements of a batch name the index of the id, which may have been renamed.  The
 * optional indexes decide which statements we use.
 */
bool
rs_still_fits_schema(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;
	rs_plan current = {.queue = worker->plan.queue};
	bool is_same;

	if (rs_monotonic() < worker->next_columns)
		return true;
	worker->next_columns = rs_monotonic() + RS_COLUMNS_INTERVAL;
	is_same = rs_bind_queue(session, &current) &&
			  memcmp(current.table.is_zoned, worker->plan.table.is_zoned,
					 sizeof(current.table.is_zoned)) == 0 &&
			  current.due_unit == worker->plan.due_unit &&
			  strcmp(current.table.id_index, worker->plan.table.id_index) == 0;
	for (rs_index index = RS_FIRST_OPTIONAL_INDEX; index < RS_INDEX_COUNT; index++)
	{
		rs_value old = rs_text(worker->plan.index[index]);
		rs_value new = rs_text(current.index[index]);

		is_same = is_same && rs_value_equal(&old, &new);
	}
	rs_arena_free(&current.arena);
	return is_same && rs_check_settlements(session, &worker->plan) &&
		   (rs_monotonic() < worker->next_cascades || rs_search_cascades(worker, &worker->plan)) &&
		   (worker->sql == NULL || session->driver->check_handler(session, &worker->plan));
}

/*
 * Return true if a claim may go on after a migration: our tables have the same version, and the
 * subscription is unchanged and still fits the schema.  Otherwise the worker must load it again,
 * which also reports any cause.
 */
bool
rs_survives_migration(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;
	rs_plan stored = {0};
	bool survives = rs_check_version(session) &&
					rs_load_subscription(session, &stored, worker->name) &&
					rs_same_settings(&stored, &worker->plan) && rs_still_fits_schema(worker);

	rs_arena_free(&stored.arena);
	if (!survives)
		worker->next_columns = 0;
	return survives;
}

/*
 * Fail if a settlement has just deleted a row, and a foreign key that was added during the delivery
 * may have cascaded.  The caller then rolls back.  Call this after the DELETE, because a SQLite
 * transaction that reads first cannot wait for the write lock.
 *
 * MySQL cannot tell cheaply whether its schema has changed, so it relies on rs_still_fits_schema.
 */
bool
rs_check_new_cascade(ruststream_worker *worker)
{
	rs_session *session = worker->handle->session;
	int64_t version;

	if (session->driver->dialect != RS_DIALECT_SQLITE || !rs_deletes_without_consent(&worker->plan))
		return true;
	if (!rs_execute(session, NULL, "PRAGMA schema_version", NULL, 0))
		return false;
	version = session->number;
	if (version != worker->safe_schema && !rs_check_cascade(session, &worker->plan))
		return false;
	worker->safe_schema = version;
	return true;
}

/* Return true if a migration may have caused a settlement's ordinary error.  Keep that error. */
bool
rs_has_met_migration(ruststream_worker *worker)
{
	ruststream *handle = worker->handle;
	rs_error error = handle->error;
	bool has_met = rs_notice_migration(worker) ||
				   !rs_check_settlements(handle->session, &worker->plan) ||
				   !rs_check_new_cascade(worker);

	handle->error = error;
	return has_met;
}

/* Return true if a user has deleted the subscription, or has described its queue anew. */
static bool
is_superseded(const ruststream_worker *worker)
{
	ruststream *handle = worker->handle;
	rs_error error = handle->error;
	rs_plan stored = {0};
	bool result;

	if (rs_load_subscription(handle->session, &stored, worker->name))
		result = !rs_same_queue(&stored, &worker->plan) ||
				 strcmp(stored.subscription.queue, worker->plan.subscription.queue) != 0;
	else
		result = handle->error.code == RUSTSTREAM_NOT_FOUND;
	rs_arena_free(&stored.arena);
	handle->error = error;
	return result;
}

/*
 * Wait a moment after the ordinary error of a settlement, and return true, if a migration may have
 * caused that error.  The worker is broken meanwhile, so it could deliver nothing else anyway.  If
 * its lease expires, the token still decides who may settle.  But a drain or a step must return, so
 * all their waits between two claims last at most as long as a lease.
 */
bool
rs_await_migration(ruststream_worker *worker)
{
	bool runs_forever = worker->is_registered && !worker->drains && !atomic_load(&worker->stops);

	if (worker->migration_deadline == 0)
		worker->migration_deadline = rs_monotonic() + worker->plan.lease;
	if (!runs_forever && rs_monotonic() >= worker->migration_deadline)
		return false;
	if (atomic_load(&worker->interrupts) || !rs_has_met_migration(worker) || is_superseded(worker))
		return false;
	if (worker->is_registered)
	{
		rs_set_state(worker, /* is_broken */ true);
		rs_report_if_due(worker, RUSTSTREAM_FOREVER);
	}
	(void) poll(NULL, 0, RETRY_MS);
	return true;
}

/*
 * Count a hand-back for an error that a deployment may have caused.  Return false if the attempt
 * has reached HAND_BACK_LIMIT, so the error is probably the task's own.  Other workers may take the
 * row in between, so remember more than the last one.  A broken worker forgets them all.
 */
bool
rs_may_hand_back(const rs_claim *claim)
{
	ruststream_worker *worker = claim->worker;
	uint64_t hash = rs_hash_of_attempt(claim->rows);
	int times = 0;

	for (int i = 0; i < RS_MAX_HANDED_BACK; i++)
	{
		if (worker->handed_back[i] == hash)
			times++;
	}
	if (times == HAND_BACK_LIMIT)
		return false;
	worker->handed_back[worker->next_handed_back] = hash;
	worker->next_handed_back = (worker->next_handed_back + 1) % RS_MAX_HANDED_BACK;
	return true;
}
