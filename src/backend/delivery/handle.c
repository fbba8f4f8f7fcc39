/*-------------------------------------------------------------------------
 *
 * handle.c
 *	  Decode rows and call the handler: below a savepoint, in the delivery's transaction, or in
 *	  transactions of its own.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"

#include "access/xact.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

/* ------------------------------------------------------------------- errors */

static void
handler_error_context(void *arg)
{
	const RsWork *call = arg;

	if (call->delivery.rows > 1)
		errcontext("delivery of %d rows (first row %s) by subscription \"%s\"", call->delivery.rows,
				   call->delivery.id_text, call->engine->subscription->name);
	else
		errcontext("delivery of row %s (attempt " INT64_FORMAT ") by subscription \"%s\"",
				   call->delivery.id_text, call->delivery.attempt,
				   call->engine->subscription->name);
}

ErrorData *
rs_keep_error(RsEngine *engine, const ErrorData *earlier)
{
	ErrorData *error;

	MemoryContextSwitchTo(engine->claim_context);
	error = CopyErrorData();
	FlushErrorState();
	if (earlier != NULL)
		rs_add_detail(engine, error,
					  psprintf("The delivery had failed before: %s", earlier->message));
	MemoryContextSwitchTo(engine->delivery_context);
	return error;
}

bool
rs_is_callers_cancel(const RsEngine *engine, const ErrorData *error)
{
	return engine->session->rethrows_cancel && rs_is_session_cancel(error);
}

/* Keep the error that decoding or the handler has raised. */
static void
keep_handler_error(RsClaim *claim, RsWork *work)
{
	ErrorData *error = rs_keep_error(claim->engine, NULL);

	if (error->sqlerrcode == ERRCODE_INVALID_TRANSACTION_TERMINATION && error->hint == NULL)
		error->hint = "Return an outcome instead, because a handler must not end the transaction "
					  "of its delivery.";
	work->error = error;
	/* A cancel during decoding is not a decode error, because the row may be valid. */
	work->cause = claim->stage == RS_STAGE_DECODE && error->sqlerrcode != ERRCODE_QUERY_CANCELED
					  ? RS_CAUSE_DECODE_ERROR
					  : RS_CAUSE_ERROR;
}

/* Rethrow a transient error, or a cancel of drain's caller, to roll back the whole transaction. */
static void
raise_unless_failure(const RsWork *work)
{
	if (work->error != NULL &&
		(rs_is_transient(work->error) || rs_is_callers_cancel(work->engine, work->error)))
		ReThrowError(work->error);
}

/* ------------------------------------------------------------------ decoding */

/* Decode one row of a batch.  An error does not affect the other rows. */
static void
decode_row(RsClaim *claim, RsWork *row)
{
	RsEngine *engine = claim->engine;
	ResourceOwner owner = CurrentResourceOwner;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(engine->delivery_context);
	PG_TRY();
	{
		rs_handler_decode(engine->subscription, &row->delivery);
		ReleaseCurrentSubTransaction();
	}
	PG_CATCH();
	{
		keep_handler_error(claim, row);
		row->cause = RS_CAUSE_DECODE_ERROR;
		RollbackAndReleaseCurrentSubTransaction();
	}
	PG_END_TRY();
	MemoryContextSwitchTo(engine->delivery_context);
	CurrentResourceOwner = owner;
	raise_unless_failure(row);
}

void
rs_decode_batch(RsClaim *claim)
{
	RsDelivery *batch = &claim->batch.delivery;
	RsDelivery **rows = palloc(sizeof(RsDelivery *) * claim->count);
	int count = 0;

	claim->stage = RS_STAGE_DECODE;
	for (int i = 0; i < claim->count; i++)
	{
		RsWork *row = &claim->rows[i];

		/* The handler takes the rows as they are: only their headers are decoded. */
		if (claim->engine->subscription->handler.takes_delivery)
			decode_row(claim, row);
		if (row->error == NULL)
			rows[count++] = &row->delivery;
	}
	claim->stage = RS_STAGE_CLAIM;

	*batch = count > 0 ? *rows[0] : claim->rows[0].delivery;
	batch->rows = count;
	batch->row = rows;
}

/* ------------------------------------------------------------------- calling */

/* Return true if the handler's writes are kept, now that it has answered. */
static bool
keeps_writes(const RsWork *call)
{
	return call->answer.outcome == RS_OUTCOME_ACK ||
		   !call->engine->subscription->policy.transactional;
}

/* Decode the row and call the handler. */
static void
run(void *arg)
{
	RsClaim *claim = arg;
	RsWork *call = claim->call;
	const RsSubscription *subscription = claim->engine->subscription;

	/* Decode only after rs_give_up's check, because decoding a large payload may crash, too. */
	claim->stage = RS_STAGE_DECODE;
	rs_handler_decode(subscription, &call->delivery);
	claim->stage = RS_STAGE_HANDLER;
	rs_trace_step(claim->engine, RS_STEP_HANDLER, "");

	if (subscription->handler.is_procedure)
	{
		call->answer = rs_procedure_call(subscription, &call->delivery);
		return;
	}
	call->answer = rs_handler_call(subscription, &call->delivery);
	if (keeps_writes(call))
		rs_fire_deferred_constraints();
}

/* Run the handler, in the current transaction.  It can be cancelled here and nowhere else. */
static void
run_handler(RsClaim *claim)
{
	ErrorContextCallback callback = {
		.previous = error_context_stack, .callback = handler_error_context, .arg = claim->call};

	if (rs_give_up(claim->call))
		return;
	error_context_stack = &callback;
	rs_run_handler(claim->engine->subscription, run, claim);
	error_context_stack = callback.previous;
}

/* Call a function, and then restore all settings, including the role and search_path. */
static void
call_function(RsClaim *claim)
{
	int nest_level = NewGUCNestLevel();

	PushActiveSnapshot(GetTransactionSnapshot());
	run_handler(claim);
	PopActiveSnapshot();
	AtEOXact_GUC(false, nest_level);
	RS_FAILPOINT("after_handler");
}

/* Call the handler in transactions of its own, which are not steps of the form. */
static void
call_apart(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsSession *session = engine->session;
	bool is_procedure = engine->subscription->handler.is_procedure;

	/* A procedure may commit, so it runs outside the delivery's transaction and without SPI. */
	if (is_procedure)
		session->begin_procedure();
	else
		session->begin(RS_ISOLATION_DEFAULT);
	MemoryContextSwitchTo(engine->delivery_context);
	rs_lock_queue(engine);
	if (is_procedure)
	{
		run_handler(claim);
		session->commit_procedure();
		RS_FAILPOINT("after_handler");
		return;
	}
	call_function(claim);
	session->drop_cursors();
	session->commit();
}

/* Copy the handler's outcome or error to each row of a batch. */
static void
distribute_answers(RsClaim *claim)
{
	const RsWork *batch = &claim->batch;
	int number = 0;

	for (int i = 0; i < claim->count; i++)
	{
		RsWork *row = &claim->rows[i];

		if (row->error != NULL)
			continue;
		row->error = batch->error;
		row->is_reported = batch->error != NULL;
		row->is_given_up = batch->is_given_up;
		row->is_set_aside = batch->is_set_aside;
		row->cause = batch->error != NULL ? RS_CAUSE_ERROR : RS_CAUSE_ANSWER;
		row->answer = batch->answer.each != NULL ? batch->answer.each[number] : batch->answer;
		number++;
	}
}

void
rs_handle(RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsSession *session = engine->session;
	TimestampTz begun = rs_stats_call_begins(&claim->call->delivery);

	if (engine->form->one_transaction)
	{
		rs_trace_step(engine, RS_STEP_SAVEPOINT, "");
		BeginInternalSubTransaction("ruststream_claim");
		claim->below_savepoint = true;
		MemoryContextSwitchTo(engine->delivery_context);
		RS_FAILPOINT("after_savepoint");
	}
	else if (!engine->handler_apart)
	{
		rs_engine_begin(engine, engine->subscription->queue.table.isolation);
		RS_FAILPOINT("after_begin_delivery");
	}

	PG_TRY();
	{
		if (engine->handler_apart)
			call_apart(claim);
		else
		{
			rs_lock_queue(engine);
			call_function(claim);
		}
	}
	PG_CATCH();
	{
		/* The settlement begins by rolling back to the savepoint, or the delivery's transaction. */
		keep_handler_error(claim, claim->call);
		if (engine->subscription->handler.is_procedure)
			session->rollback_procedure();
		else if (engine->handler_apart)
			session->rollback();
	}
	PG_END_TRY();

	if (claim->below_savepoint && claim->call->error == NULL && keeps_writes(claim->call))
	{
		ReleaseCurrentSubTransaction();
		CurrentResourceOwner = claim->outer_owner;
		claim->below_savepoint = false;
	}
	MemoryContextSwitchTo(engine->delivery_context);
	rs_stats_ran(begun);
	raise_unless_failure(claim->call);
	if (claim->is_batch)
		distribute_answers(claim);
}
