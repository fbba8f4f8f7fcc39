/*-------------------------------------------------------------------------
 *
 * record.c
 *	  Record failures, counters, the score and a worker's state in our tables.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Return a hash of the row's id and attempt. */
uint64_t
rs_hash_of_attempt(const rs_row *row)
{
	uint64_t hash = (uint64_t) row->attempt;

	for (const char *at = row->delivery.id; *at != '\0'; at++)
		hash = hash * 1000003 + (unsigned char) *at;
	return hash;
}

/* Mark a row as failed, and return the error for the caller to set. */
rs_error *
rs_error_of(rs_row *row)
{
	row->has_error = true;
	row->is_reported = row->is_recorded = false;
	return &row->error;
}

/* Fail a row, so that its settlement makes it dead. */
void
rs_give_up_row(rs_row *row, const char *state, const char *reason)
{
	rs_give_up(&row->answer, reason);
	rs_fail_row(row, state, "Check what the handler has done before you run the task again.", "%s",
				reason);
}

/* Return the row's error message, or else its handler's reason, which may be empty. */
const char *
rs_reason_of(const rs_row *row)
{
	if (row->has_error)
		return row->error.message;
	return row->answer.reason;
}

/* Return true if the row's attempt is a failure, which is counted, recorded and logged. */
bool
rs_has_failed(const rs_row *row)
{
	/* Otherwise, a snooze would repeat the remaining writes unseen. */
	if (row->has_error || row->undone == RS_UNDONE_PARTLY)
		return true;
	return !row->is_released && rs_answer_is_failure(&row->answer, row->settlement.capped);
}

/* Return the error of a failed attempt, or describe its handler's outcome as one. */
rs_error
rs_failure_of(const rs_row *row)
{
	rs_error failure = row->has_error ? row->error : rs_answer_as_error(&row->answer);

	if (row->undone != RS_UNDONE_ALL)
		rs_error_set(
			&failure, failure.code, failure.state,
			"Use InnoDB for all tables that the handler writes. The writes to other tables "
			"stay, and the next attempt repeats them. A temporary table can also cause this "
			"warning, but is harmless.",
			"%.900s; the server warns that it could not roll back some tables", failure.message);
	return failure;
}

/* Return an error of the row for the log, with the failed statement if its handler is SQL. */
rs_error_line
rs_format_failure(const rs_row *row, const rs_error *error)
{
	rs_error_line line = rs_format_error(error);
	size_t length = strlen(line.text);

	/* A program's detail is its output, which the log has already. */
	if (row->worker->sql != NULL && row->answer.detail != NULL)
		(void) snprintf(&line.text[length], sizeof(line.text) - length, " (in %s)",
						row->answer.detail);
	return line;
}

/* Log the failure of a row's attempt. */
void
rs_report_failure(const rs_row *row)
{
	ruststream_worker *worker = row->worker;
	rs_error failure = rs_failure_of(row);

	if (rs_may_log(worker->log_limit, &worker->handle->notices))
		rs_notice(&worker->handle->notices,
				  "subscription \"%s\": delivery of row %s failed (attempt %lld): %s", worker->name,
				  row->delivery.id, (long long) row->attempt,
				  rs_format_failure(row, &failure).text);
}

/* Add a row to ruststream_failure.  worker_id is NULL if the attempt's worker is unknown. */
static bool
insert_failure(rs_row *row, const char *worker_id)
{
	static const char insert[] =
		"INSERT INTO ruststream_failure (at, subscription, queue, id, attempt, `sqlstate`, message,"
		" detail, hint, worker, duration_ms) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)";
	rs_binding with = rs_binding_of(row->worker->handle->session, &row->worker->plan);
	rs_error failure = rs_failure_of(row);
	const char *hint = failure.hint[0] != '\0' ? failure.hint : NULL;
	rs_value duration = RS_VALUE_NULL;

	if (row->answer.duration > 0)
		duration = rs_integer(row->answer.duration / RS_MILLISECOND);
	if (!rs_bind_now(&with))
		return false;
	row->failed_at = with.now;
	return rs_execute(with.session, NULL, insert,
					  RS_VALUES(with.value[RS_PARAM_NOW], rs_text(row->worker->name),
								rs_text(row->delivery.queue), rs_text(row->delivery.id),
								rs_integer(row->attempt), rs_text(failure.state),
								rs_text(failure.message), rs_text(row->answer.detail),
								rs_text(hint), rs_text(worker_id), duration));
}

/* Look for the last record that insert_failure has written, and set the session's "found". */
static bool
find_own_record(const rs_row *row)
{
	rs_session *session = row->worker->handle->session;
	rs_time_text at = session->driver->format_time(row->failed_at, false);

	return rs_query(session, NULL,
					"SELECT 1 FROM ruststream_failure"
					" WHERE subscription = ? AND id = ? AND worker = ? AND at = ?",
					RS_VALUES(rs_text(row->worker->name), rs_text(row->delivery.id),
							  rs_text(row->worker->id), rs_text(at.text)));
}

/* Record the row's attempt in the open transaction, if it is a failure that has no record yet. */
bool
rs_record_failure(rs_row *row)
{
	if (!rs_has_failed(row) || row->is_recorded)
		return true;
	if (row->failed_at != 0 && !find_own_record(row))
		return false;
	if (row->failed_at != 0 && row->worker->handle->session->found > 0)
		return true;
	return insert_failure(row, row->worker->id);
}

/*
 * Look for the record that a later claim has found the lease of the row's attempt expired, and set
 * the session's "found".
 */
bool
rs_find_lost_lease(const rs_row *row)
{
	static const char select[] =
		"SELECT 1 FROM ruststream_failure WHERE subscription = ? AND id = ? AND attempt = ?"
		" AND `sqlstate` = '" RS_STATE_LEASE_LOST "' AND worker IS NULL";

	return rs_query(
		row->worker->handle->session, NULL, select,
		RS_VALUES(rs_text(row->worker->name), rs_text(row->delivery.id), rs_integer(row->attempt)));
}

/*
 * Look for the record that a handler may have cleared the lease of the row's previous attempt, and
 * set the session's "found".  That attempt may still run in another process, so a recent loss in an
 * earlier attempt counts too.
 */
bool
rs_find_cleared_lease(const rs_row *row)
{
	static const char select[] =
		"SELECT 1 FROM ruststream_failure WHERE subscription = ? AND id = ?"
		" AND (attempt = ? OR attempt < ? AND at >= ?)"
		" AND `sqlstate` = '" RS_STATE_LEASE_LOST "' AND worker IS NOT NULL";
	rs_binding with = rs_binding_of(row->worker->handle->session, &row->worker->plan);
	rs_value previous = rs_integer(row->attempt - 1);
	rs_time_text since;

	if (!rs_bind_now(&with))
		return false;
	since = with.session->driver->format_time(with.now - with.plan->lease, false);
	return rs_query(with.session, NULL, select,
					RS_VALUES(rs_text(row->worker->name), rs_text(row->delivery.id), previous,
							  previous, rs_text(since.text)));
}

/* Apply events to the score in the counter's row, which the transaction has locked. */
static bool
update_health(const ruststream_worker *worker, const rs_health_event *events, int count)
{
	static const char update[] =
		"UPDATE ruststream_counter SET counted_at = ? WHERE subscription = ?";
	rs_session *session = worker->handle->session;
	bool is_schedule = worker->plan.subscription.schedule != NULL;
	rs_health health;
	int64_t now;

	if (count == 0)
		return true;
	if (!session->driver->now(session, &now) || !rs_read_health(session, worker->name, &health))
		return false;
	for (int i = 0; i < count; i++)
		health = rs_health_after(health, events[i], is_schedule, now);
	return rs_write_health(session, worker->name, health) &&
		   rs_execute(session, NULL, update, RS_VALUES(rs_integer(now), rs_text(worker->name)));
}

/* Add to the subscription's counters, and delete all but the newest 1,000 failures. */
static bool
add_counts(const ruststream_worker *worker, const int64_t *counts)
{
	static const char update[] =
		"UPDATE ruststream_counter SET acked = acked + ?, retried = retried + ?,"
		" `delayed` = `delayed` + ?, discarded = discarded + ?, dead_lettered = dead_lettered + ?,"
		" failed = failed + ?, lease_lost = lease_lost + ?, transient = transient + ?"
		" WHERE subscription = ?";
	static const char insert[] =
		"INSERT INTO ruststream_counter (acked, retried, `delayed`, discarded, dead_lettered,"
		" failed, lease_lost, transient, subscription) VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)";
	static const char prune[] =
		"DELETE FROM ruststream_failure WHERE subscription = ? AND number <="
		" (SELECT number FROM (SELECT number FROM ruststream_failure WHERE subscription = ?"
		" ORDER BY number DESC LIMIT 1 OFFSET 1000) AS oldest)";
	rs_session *session = worker->handle->session;
	rs_value name = rs_text(worker->name);
	rs_value values[] = {[RS_COUNTERS] = name};
	bool has_only_acks = true;

	for (int i = 0; i < RS_COUNTERS; i++)
	{
		values[i] = rs_integer(counts[i]);
		has_only_acks &= i == RS_OUTCOME_ACK || counts[i] == 0;
	}
	if (!rs_put(session, update, insert, values, RS_COUNT_OF(values)))
		return false;
	if (has_only_acks)
		return true;
	return rs_query(session, NULL, prune, RS_VALUES(name, name));
}

/*
 * Count an expired lease, in the transaction of the claim that replaces it.  This cannot wait for
 * the next flush, because the task may crash this worker too.
 */
static bool
count_expiry(const ruststream_worker *worker, int64_t attempt)
{
	static const int64_t counts[RS_COUNTERS] = {[RS_COUNT_FAILED] = 1};
	rs_health_event event =
		rs_health_event_of_expiry(attempt, worker->plan.subscription.max_attempts);

	return add_counts(worker, counts) && update_health(worker, &event, 1);
}

/* Write the counts and events of the worker "arg" since its last flush. */
bool
rs_write_counts(rs_session *session, void *arg)
{
	const ruststream_worker *worker = arg;

	(void) session;
	return add_counts(worker, worker->counts) &&
		   update_health(worker, worker->recent, worker->recent_count);
}

/*
 * Record and log the failure of a row's previous attempt, whose lease has expired.  columns has the
 * row's RS_CLAIMED_ID and RS_CLAIMED_ATTEMPT.
 */
bool
rs_record_expiry(ruststream_worker *worker, const rs_value *columns)
{
	int max_attempts = worker->plan.policy.max_attempts;
	rs_row lost = {.worker = worker,
				   .attempt = MAX(columns[RS_CLAIMED_ATTEMPT].integer - 1, 1),
				   .delivery.queue = worker->plan.subscription.queue,
				   .delivery.id = rs_text_of_id(&worker->arena, &columns[RS_CLAIMED_ID])};

	rs_fail_row(&lost, "55R01", "Check whether its worker has crashed, or needs a longer lease.",
				"the lease expired before the task was settled");
	if (!insert_failure(&lost, NULL) || !count_expiry(worker, lost.attempt))
		return false;
	/* A last attempt is logged when its task becomes dead. */
	if (max_attempts == 0 || lost.attempt < max_attempts)
		rs_report_failure(&lost);
	return true;
}

static bool
insert_worker(rs_session *session, const ruststream_worker *worker, rs_value now, rs_value state,
			  rs_value explanation)
{
	return rs_query(
		session, NULL,
		"INSERT INTO ruststream_worker"
		" (started_at, seen_at, state, explanation, subscription, id)"
		" VALUES (?, ?, ?, ?, ?, ?)",
		RS_VALUES(now, now, state, explanation, rs_text(worker->name), rs_text(worker->id)));
}

/* Write the worker's state.  A new worker deletes those that have not reported for an hour. */
bool
rs_write_state(rs_session *session, void *arg)
{
	ruststream_worker *worker = arg;
	rs_binding with = rs_binding_of(session, &worker->plan);
	const rs_value *now = &with.value[RS_PARAM_NOW];
	rs_value state = rs_text("running");
	rs_value explanation = RS_VALUE_NULL;

	if (worker->problem[0] != '\0')
	{
		state = rs_text("broken");
		explanation = rs_text(worker->problem);
	}
	if (!rs_bind_until(&with, -3600 * RS_SECOND))
		return false;
	if (!rs_query(
			session, NULL,
			"UPDATE ruststream_worker SET seen_at = ?, state = ?, explanation = ?, task = NULL"
			" WHERE id = ?",
			RS_VALUES(*now, state, explanation, rs_text(worker->id))))
		return false;
	if (session->found > 0)
		return true;
	if (!rs_query(session, NULL, "DELETE FROM ruststream_worker WHERE seen_at < ?",
				  &with.value[RS_PARAM_UNTIL], 1))
		return false;
	return insert_worker(session, worker, *now, state, explanation);
}

/*
 * Write the worker's running task.  Return true instead if a user has cancelled it.  The watch's
 * thread calls this without its mutex, so read only the worker's id and name, which never change.
 */
bool
rs_write_task_or_find_cancel(rs_session *session, const ruststream_worker *worker, rs_value task,
							 int64_t now)
{
	static const char update[] =
		"UPDATE ruststream_worker SET seen_at = ?,"
		" task_since = CASE WHEN task = ? THEN task_since ELSE ? END,"
		" explanation = CASE WHEN state <> 'broken' THEN explanation END, state = 'running',"
		" task = ? WHERE id = ? AND NOT (state = 'cancelling' AND task = ?)";
	static const char cancelled[] =
		"SELECT state = 'cancelling' AND task = ? FROM ruststream_worker WHERE id = ?";
	rs_time_text time = session->driver->format_time(now, false);
	rs_value seen = rs_text(time.text);
	rs_value id = rs_text(worker->id);

	if (!rs_query(session, NULL, update, RS_VALUES(seen, task, seen, task, id, task)) ||
		session->found > 0 || !rs_query(session, NULL, cancelled, RS_VALUES(task, id)))
		return false;
	if (session->found > 0)
		return session->number == 1;
	/* The worker's first heartbeat has failed.  The next report lists the task. */
	(void) insert_worker(session, worker, seen, rs_text("running"), RS_VALUE_NULL);
	return false;
}
