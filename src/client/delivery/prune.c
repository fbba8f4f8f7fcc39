/*-------------------------------------------------------------------------
 *
 * prune.c
 *	  Delete the ended rows whose retention is over, between deliveries.
 *
 * core/prune.h decides when.  Each outcome is one of its "tables", because it is one range of
 * RS_INDEX_OUTCOME.  So no step reads the dead rows.  A step is a transaction of its own, and its
 * failure is only reported.
 *
 * An error or a timeout of a DELETE normally keeps only its own row.  If it ends the transaction,
 * or if a deferred foreign key refuses the commit, the next steps are smaller, until one of them
 * has only the row that is at fault.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Other clients end a row without an outcome. */
static const char *const expiring[] = {"completed", "discarded", "cancelled", NULL};

typedef struct pruning_step
{
	ruststream_worker *worker;
	rs_prune_step result;
	int tried;           /* the number of DELETEs that it has begun */
	const char *message; /* of its failure */
} pruning_step;

/*
 * Refuse to prune if a migration has given the name of the outcome column to a new one, in which
 * the dead tasks look completed.  The index reveals that, because it stays with the old column.
 */
static bool
check_outcome_column(rs_session *session, const ruststream_queue *queue)
{
	rs_plan current = {.queue = *queue};
	bool done = rs_bind_queue(session, &current);

	if (done && current.index[RS_INDEX_OUTCOME] == NULL)
		done = rs_refuse(session,
						 "If it has replaced a column, copy the outcomes, and drop the old index. "
						 "Then attach the queue with --create-index.",
						 "column \"%s\" has lost its index", queue->outcome_column);
	rs_arena_free(&current.arena);
	return done;
}

/*
 * Refuse to delete further rows without consent.  A foreign key can be added at any time, so each
 * step checks, after it has locked its rows against new references.
 */
static bool
check_cascade(rs_session *session, ruststream_worker *worker)
{
	const char *reason;

	if (!rs_explain_cascade(session, &worker->plan, &worker->arena, &reason))
		return false;
	if (reason != NULL)
		return rs_refuse(session, NULL, "%s", reason);
	return true;
}

/* Decide how to delete the locked rows, because check_cascade cannot see each foreign key. */
static bool
plan_deletion(ruststream_worker *worker, rs_binding *with, const rs_rows *expired, rs_deletion *how)
{
	const rs_driver *driver = with->session->driver;

	if (expired->count == 0 || driver->plan_deletion == NULL || worker->plan.queue.cascade)
		return true;
	with->value[RS_PARAM_ID] = expired->row[0][0];
	return driver->plan_deletion(with, &worker->arena, how);
}

static bool
delete_row(rs_binding *with, const rs_deletion *how, rs_value id)
{
	if (how->is_careful)
		return with->session->driver->delete_carefully(with->session, how, &id);
	with->value[RS_PARAM_ID] = id;
	return rs_run_one(with, RS_OP_PRUNE_OUTCOME, 1, NULL);
}

/* Find the expired rows of the next step.  The binding can then delete them. */
static bool
find_expired(const ruststream_worker *worker, rs_binding *with, rs_rows *expired)
{
	with->value[RS_PARAM_OUTCOME] = rs_text(expiring[worker->pruning.table]);
	with->value[RS_PARAM_LIMIT] = rs_integer(RS_PRUNE_ROWS);
	with->value[RS_PARAM_OFFSET] = rs_integer(worker->unprunable);
	return rs_bind_until(with, -rs_microseconds(worker->plan.queue.retention)) &&
		   rs_run_one(with, RS_OP_PRUNE_OUTCOME, 0, expired);
}

/* Return true if the step can spare SQLite's write lock, because it would find no row. */
static bool
has_nothing_to_delete(ruststream_worker *worker)
{
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);

	return with.session->driver->dialect == RS_DIALECT_SQLITE &&
		   find_expired(worker, &with, NULL) && with.session->found == 0;
}

/* Delete the rows one by one, so that a foreign key or a trigger keeps only its own row. */
static bool
delete_expired(rs_session *session, void *arg)
{
	pruning_step *step = arg;
	ruststream_worker *worker = step->worker;
	rs_binding with = rs_binding_of(session, &worker->plan);
	rs_rows expired = {.arena = &worker->arena};
	rs_deletion how = {0};
	int64_t until;

	if (!find_expired(worker, &with, &expired))
		return false;
	if (expired.count > 0 && with.value[RS_PARAM_OUTCOME].kind == RS_NULL &&
		!check_outcome_column(session, &worker->plan.queue))
		return false;
	if (expired.count > 0 && !check_cascade(session, worker))
		return false;
	if (!plan_deletion(worker, &with, &expired, &how))
		return false;
	step->result.found = expired.count;
	until = rs_monotonic() + RS_PRUNE_EACH_TIME;
	for (int i = 0; i < expired.count; i++)
	{
		if (i > 0 && (i == worker->step_rows || rs_monotonic() >= until))
		{
			step->result.found = i;
			step->result.is_cut = true;
			break;
		}
		step->tried++;
		if (delete_row(&with, &how, expired.row[i][0]))
			step->result.deleted += session->found > 0;
		else if (session->error->kind == RS_FAILED && session->driver->left_open(session) != NULL)
			step->result.has_failed = true;
		else
			return false; /* the remaining rows are no longer locked */
	}
	return true;
}

/*
 * Let status show a failure as last_error.  Replace the previous such record, because one per
 * minute would push the errors of tasks out of the history.
 */
static bool
record_failure(rs_session *session, void *arg)
{
	const pruning_step *step = arg;
	rs_binding with = rs_binding_of(session, &step->worker->plan);
	rs_value name = rs_text(step->worker->name);

	if (!rs_bind_now(&with) ||
		!rs_query(session, NULL,
				  "DELETE FROM ruststream_failure WHERE subscription = ? AND id IS NULL", &name, 1))
		return false;
	return rs_query(session, NULL,
					"INSERT INTO ruststream_failure (at, subscription, queue, `sqlstate`, message)"
					" VALUES (?, ?, ?, '01000', ?)",
					RS_VALUES(with.value[RS_PARAM_NOW], name, rs_text(with.plan->table.name),
							  rs_text(step->message)));
}

static void
report_failure(pruning_step *step)
{
	ruststream_worker *worker = step->worker;
	ruststream *handle = worker->handle;

	step->message =
		rs_print(&worker->arena, "expired rows of queue \"%s\" could not be deleted: %s",
				 worker->plan.table.name, rs_format_error(&handle->error).text);
	if (!rs_check_memory(handle->session, &worker->arena))
		return;
	rs_notice(&handle->notices, "warning: %s", step->message);
	(void) rs_transact(handle->session, 1, record_failure, step);
}

/* Fill in the result of a step whose transaction has failed. */
static void
conclude_failed_step(pruning_step *step)
{
	ruststream_worker *worker = step->worker;
	rs_prune_step *result = &step->result;

	result->deleted = 0;
	result->has_failed = true;
	worker->step_rows = 0;
	/* A cause that hits each row, such as a full disk, must not cost one transaction per row. */
	if (step->tried == 0 || worker->handle->error.kind == RS_TRANSIENT ||
		worker->unprunable >= RS_PRUNE_ROWS)
		return;
	worker->step_rows = MAX(step->tried / 2, 1);
	result->is_cut = true;
	result->has_failed = step->tried == 1;
	result->found = result->has_failed ? 1 : 0;
}

static void
take_step(ruststream_worker *worker)
{
	ruststream *handle = worker->handle;
	pruning_step step = {.worker = worker, .result.began = rs_monotonic()};
	rs_prune_step *result = &step.result;

	rs_arena_reset(&worker->arena);
	handle->session->pauses = true;
	if (!has_nothing_to_delete(worker) && !rs_transact(handle->session, 1, delete_expired, &step))
		conclude_failed_step(&step);
	else
		worker->step_rows = worker->step_rows < RS_PRUNE_ROWS ? 2 * worker->step_rows : 0;
	handle->session->pauses = false;
	result->ended = rs_monotonic();
	rs_rest_extend(&worker->rest, result);
	worker->unprunable += result->found - result->deleted;
	if (!rs_prune_is_full(result))
		worker->unprunable = 0;
	if (rs_prune_advance(&worker->pruning, result, RS_COUNT_OF(expiring),
						 rs_microseconds(worker->plan.queue.retention)))
		report_failure(&step);
}

/* Return the monotonic time of the next step without regard to a rest, or INT64_MAX. */
static int64_t
next_step_at(const ruststream_worker *worker)
{
	if (!worker->is_loaded || !worker->plan.queue.has_retention || worker->plan.is_paused ||
		atomic_load(&worker->stops))
		return INT64_MAX;
	return worker->pruning.due_at;
}

/* Return the monotonic time of the next step, or INT64_MAX. */
int64_t
rs_prune_due(const ruststream_worker *worker)
{
	return MAX(next_step_at(worker), worker->rest.until);
}

/* Take the steps that are due, but only one after "until". */
static void
take_steps(ruststream_worker *worker, int64_t until)
{
	while (next_step_at(worker) <= rs_monotonic())
	{
		take_step(worker);
		if (rs_monotonic() >= until)
			break;
	}
}

/* Prune after a delivery or an empty claim, unless the worker rests.  No transaction may be open.
 */
void
rs_prune(ruststream_worker *worker, int64_t until)
{
	rs_rest_count(&worker->rest, worker->delivered - worker->rest_counted);
	worker->rest_counted = worker->delivered;
	if (rs_prune_due(worker) <= rs_monotonic())
		take_steps(worker, until);
}

/* Make a whole pass.  A queue that only short drains serve would otherwise keep growing. */
void
rs_prune_all(ruststream_worker *worker)
{
	worker->pruning = (rs_pruning){.quiet_until = worker->pruning.quiet_until};
	worker->unprunable = 0;
	take_steps(worker, INT64_MAX);
}
