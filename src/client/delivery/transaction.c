/*-------------------------------------------------------------------------
 *
 * transaction.c
 *	  Begin and end a worker's transactions, and trace the steps of a delivery.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Report a step to the handle's trace.  suffix may be NULL. */
void
rs_trace(const ruststream_worker *worker, rs_step step, const char *suffix)
{
	ruststream *handle = worker->handle;
	char text[96];

	if (handle->trace == NULL)
		return;
	if (suffix != NULL)
		(void) snprintf(text, sizeof(text), "%s %s", rs_step_word(step), suffix);
	else
		(void) snprintf(text, sizeof(text), "%s", rs_step_word(step));
	handle->trace(handle->trace_arg, text);
}

bool
rs_begin(ruststream_worker *worker, rs_purpose purpose)
{
	rs_trace(worker, RS_STEP_BEGIN, NULL);
	return worker->handle->driver->begin(worker->handle->session, purpose, &worker->plan.table);
}

bool
rs_commit(ruststream_worker *worker)
{
	rs_trace(worker, RS_STEP_COMMIT, NULL);
	return worker->handle->driver->commit(worker->handle->session);
}

/* Roll back, and keep the session's error.  If that fails, mark the error as RS_LOST. */
bool
rs_undo(ruststream_worker *worker)
{
	rs_trace(worker, RS_STEP_ROLLBACK, NULL);
	if (rs_roll_back(worker->handle->session))
		return true;
	worker->is_loaded = false;
	worker->handle->error.kind = RS_LOST;
	return false;
}

/* Return true if each call of the worker's handler needs a session like a new one. */
bool
rs_resets_session(const ruststream_worker *worker)
{
	return worker->sql != NULL && worker->handle->driver->reset != NULL;
}

/*
 * Reset or replace the session if the handler needs that.  The worker must hold no key, because
 * the key would be lost unnoticed.  Return false if the worker is left without a session.
 */
bool
rs_reset_session(ruststream_worker *worker)
{
	ruststream *handle = worker->handle;

	if (!rs_resets_session(worker))
		return true;
	worker->has_handled = false;
	if ((handle->session != NULL && handle->driver->reset(handle)) || rs_connect(handle))
		return true;
	worker->is_loaded = false;
	return false;
}

/* Return true if the worker's handlers run in a transaction of ours. */
bool
rs_handles_in_transaction(const ruststream_worker *worker)
{
	return rs_has_handler_transaction(&worker->plan);
}

/* Return true if a rollback cannot undo the handler's work, so a second call would repeat it. */
bool
rs_is_beyond_rollback(const ruststream_worker *worker)
{
	return worker->program != NULL || !rs_handles_in_transaction(worker);
}

/* Return true if even a shutdown or a transient failure must not repeat the row's handler. */
bool
rs_starts_once(const rs_row *row)
{
	const rs_plan *plan = &row->worker->plan;

	return plan->policy.max_attempts == 1 && plan->form != RS_FORM_ROW_LOCK &&
		   rs_is_beyond_rollback(row->worker);
}
