/*-------------------------------------------------------------------------
 *
 * rehearse.c
 *	  ruststream.rehearse: run a subscription's handler on a task, and roll back.
 *
 * The handler runs in a subtransaction of the caller's transaction, as the caller, who is the
 * subscription's owner.  The subtransaction is always rolled back.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"
#include "backend/api/observe/look.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"

#include "access/xact.h"
#include "catalog/pg_type_d.h"
#include "funcapi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgrprotos.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

PG_FUNCTION_INFO_V1(rs_sql_rehearse);

typedef struct Rehearsal
{
	RsEngine engine;
	RsDelivery delivery;
	RsAnswer answer;
	bool is_decoded;
	TimestampTz begun;
	TimestampTz ended;
	ErrorData *error;
	char *changes; /* a JSON object with a member for each changed table; NULL: none */
} Rehearsal;

/* ------------------------------------------------------------------------ notices */

static MemoryContext notices_context;
static List *notices;
static emit_log_hook_type previous_hook;

/* Keep the handler's notices, instead of sending them to the log and the client. */
static void
keep_notice(ErrorData *report)
{
	if (report->elevel == INFO || report->elevel == NOTICE || report->elevel == WARNING)
	{
		MemoryContext save = MemoryContextSwitchTo(notices_context);

		notices = lappend(notices, cstring_to_text(report->message));
		MemoryContextSwitchTo(save);
		report->output_to_server = report->output_to_client = false;
	}
	else if (previous_hook != NULL)
		previous_hook(report);
}

static Datum
notices_array(void)
{
	Datum *texts = palloc(sizeof(Datum) * (list_length(notices) + 1));
	int count = 0;
	ListCell *cell;

	foreach (cell, notices)
		texts[count++] = PointerGetDatum(lfirst(cell));
	return rs_array(TEXTOID, texts, count);
}

/* ------------------------------------------------------------------------ changes */

#define COUNTS                                                                                     \
	"SELECT s.relid, s.n_tup_ins, s.n_tup_upd, s.n_tup_del FROM pg_stat_xact_user_tables AS s"     \
	" WHERE s.n_tup_ins + s.n_tup_upd + s.n_tup_del > 0"

/* The numbers of rows that this transaction has changed so far, by table. */
static const char counts[] =
	"SELECT json_object_agg(c.relid, json_build_array(c.n_tup_ins, c.n_tup_upd, c.n_tup_del))"
	" FROM (" COUNTS ") AS c";

/* The numbers of rows changed after the query "counts" ran.  $2 is the result of that query. */
static const char changes[] =
	"SELECT json_object_agg(d.name, json_build_object('inserted', d.i, 'updated', d.u, 'deleted', "
	"d.d) ORDER BY d.name) FROM (SELECT c.relid::regclass::text AS name,"
	" c.n_tup_ins - coalesce((b.counts ->> 0)::int8, 0) AS i,"
	" c.n_tup_upd - coalesce((b.counts ->> 1)::int8, 0) AS u,"
	" c.n_tup_del - coalesce((b.counts ->> 2)::int8, 0) AS d"
	" FROM (" COUNTS ") AS c CROSS JOIN LATERAL"
	" (SELECT $2::json -> c.relid::text AS counts) AS b) AS d WHERE d.i + d.u + d.d > 0";

/* ------------------------------------------------------------------------ the run */

/* Read the task like a claim, and lock it until the rehearsal is over. */
static void
read_row(Rehearsal *rehearsal, char *id)
{
	RsEngine *engine = &rehearsal->engine;
	RsSubscription *subscription = engine->subscription;
	const RsQueue *queue = &subscription->queue;
	RsDelivery *delivery = &rehearsal->delivery;
	Oid locked = InvalidOid;
	RsTask task;
	RsValues values;
	bool is_hidden;

	rs_task_find(queue, rs_task_id(queue, id), &task, &locked);
	/* The statement would run as the extension's owner, and could lock any role's schedule. */
	is_hidden =
		queue->schedule != 0 && (!task.found || strcmp(task.group, subscription->name) != 0);
	SPI_connect();
	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_ID, task.id);
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(GetCurrentTimestamp()));
	if (is_hidden || rs_query(engine->plans,
							  subscription->handler.input == RS_INPUT_PAYLOAD ? RS_OP_READ_PAYLOAD
																			  : RS_OP_READ_ROW,
							  &values) == 0)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("task %s does not exist, or another session has locked it", task.id_text),
				errhint("Run SELECT * FROM ruststream.why(%s, %s).",
						quote_literal_cstr(rs_relation_label(queue->relid)),
						quote_literal_cstr(task.id_text)));
	rs_read_delivery(engine, &values, 0, delivery);
	SPI_finish();
	delivery->row.has_series = task.series_text != NULL;
	delivery->row.series = task.series;
}

static void
run(void *arg)
{
	Rehearsal *rehearsal = arg;
	const RsSubscription *subscription = rehearsal->engine.subscription;
	RsDelivery *delivery = &rehearsal->delivery;
	RsCall call = {.deliveries = &delivery, .count = 1};

	rs_handler_decode(subscription, delivery);
	rehearsal->is_decoded = true;
	rehearsal->answer = rs_handler_call(subscription, &call);
	if (rehearsal->answer.each != NULL)
		rehearsal->answer = rehearsal->answer.each[0];
	rs_fire_deferred_constraints();
}

/* Run the handler.  If it succeeds, store how many rows it has changed in each table. */
static void
rehearse(Rehearsal *rehearsal)
{
	char *before[RS_MAX_ANSWERS] = {NULL};
	char *after[RS_MAX_ANSWERS] = {NULL};

	(void) rs_ask(counts, 0, NULL, before);
	(void) set_config_option("log_min_messages", "info", PGC_SUSET, PGC_S_SESSION, GUC_ACTION_SAVE,
							 true, 0, false);
	PushActiveSnapshot(GetTransactionSnapshot());
	rehearsal->begun = GetCurrentTimestamp();
	rs_run_handler(rehearsal->engine.subscription, run, rehearsal);
	rehearsal->ended = GetCurrentTimestamp();
	PopActiveSnapshot();
	(void) rs_ask(changes, 0, before[0] != NULL ? before[0] : "{}", after);
	rehearsal->changes = after[0];
}

/* Run the handler in a subtransaction that is rolled back.  Return its error, or NULL. */
static ErrorData *
rehearse_and_undo(Rehearsal *rehearsal, char *id)
{
	MemoryContext save_context = CurrentMemoryContext;
	ResourceOwner save_owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;
	volatile bool has_begun = false;

	notices = NIL;
	notices_context = save_context;
	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(save_context);
	previous_hook = emit_log_hook;
	PG_TRY();
	{
		read_row(rehearsal, id);
		has_begun = true;
		emit_log_hook = keep_notice;
		rehearse(rehearsal);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(save_context);
		error = CopyErrorData();
		FlushErrorState();
		rehearsal->ended = GetCurrentTimestamp();
	}
	PG_END_TRY();
	emit_log_hook = previous_hook;
	RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(save_context);
	CurrentResourceOwner = save_owner;

	/* An error before the handler began, and a cancel of the session, are errors of the call. */
	if (error != NULL && (!has_begun || rs_is_session_cancel(error)))
		ReThrowError(error);
	return error;
}

/*
 * Require that the owner itself has connected, as in drain.c.  In a session that has become the
 * owner by SET ROLE, the handler could switch back to the session's login role.
 *
 * Check this before loading the subscription, because only its owner may see errors of the load.
 */
static void
check_owner(const char *name, int32 id)
{
	Oid owner = rs_subscription_owner(rs_subscription_row_by_id(id));

	if (GetAuthenticatedUserId() != owner || GetSessionUserId() != owner || GetUserId() != owner)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied to rehearse subscription \"%s\"", name),
				errdetail("Handlers run as the owner of their subscription."),
				errhint("Connect as the role that owns the subscription, without SET ROLE or SET "
						"SESSION AUTHORIZATION."));
}

static void
check_subscription(const RsSubscription *subscription)
{
	rs_refuse_log(subscription->queue.relid);
	if (subscription->copied)
		rs_refuse_copied(subscription->name);
	rs_require_handler(subscription);
	if (subscription->handler.is_procedure)
		ereport(
			ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
			errmsg("the handler of subscription \"%s\" cannot be rehearsed", subscription->name),
			errdetail("It is a procedure, which can commit."));
	if (rs_is_delivering)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("ruststream.rehearse cannot be called by a handler"),
				errhint("Remove the call from the handler, and from the triggers and policies that "
						"its delivery runs."));
}

static void
prepare_engine(RsEngine *engine, RsSubscription *subscription)
{
	rs_engine_init(engine, NULL, subscription->id, CurrentMemoryContext);
	rs_engine_take_subscription(engine, subscription);
}

/*
 * ruststream.rehearse(subscription text, id text) returns (outcome, error, context, duration,
 * notices, changes).  Errors: 42704 no such subscription; 42501 not its owner; 0A000 its handler is
 * a procedure; 55000 the task does not exist or is locked; 22P02 the id is not valid for its type.
 */
Datum
rs_sql_rehearse(PG_FUNCTION_ARGS)
{
	enum
	{
		OUTCOME,
		ERROR_MESSAGE,
		CONTEXT,
		DURATION,
		NOTICES,
		CHANGES,
		COLUMNS
	};
	char *name = text_to_cstring(PG_GETARG_TEXT_PP(0));
	int32 id = rs_subscription_id(name, false);
	Rehearsal *rehearsal = palloc0(sizeof(Rehearsal));
	RsSubscription *subscription;
	const ErrorData *error;
	rs_settlement settlement;
	TupleDesc descriptor;
	Datum values[COLUMNS] = {0};
	bool nulls[COLUMNS] = {false};

	if (get_call_result_type(fcinfo, NULL, &descriptor) != TYPEFUNC_COMPOSITE)
		elog(ERROR, "return type must be a row type");
	check_owner(name, id);
	subscription = rs_subscription_load(id, false, CurrentMemoryContext);
	check_subscription(subscription);
	prepare_engine(&rehearsal->engine, subscription);
	rs_signals_take();
	rs_is_delivering = true;
	PG_TRY();
	{
		rehearsal->error = rehearse_and_undo(rehearsal, text_to_cstring(PG_GETARG_TEXT_PP(1)));
	}
	PG_FINALLY();
	{
		rs_is_delivering = false;
		rs_signals_give_back();
		rs_plans_free(rehearsal->engine.plans);
	}
	PG_END_TRY();

	error = rehearsal->error;
	settlement = rs_settle(&subscription->queue.table, &subscription->policy,
						   error == NULL           ? RS_CAUSE_ANSWER
						   : rehearsal->is_decoded ? RS_CAUSE_ERROR
												   : RS_CAUSE_DECODE_ERROR,
						   rehearsal->answer.outcome, rehearsal->answer.has_delay,
						   rehearsal->delivery.row.attempt);
	values[OUTCOME] = CStringGetTextDatum(rs_outcome_word(settlement.outcome));
	nulls[ERROR_MESSAGE] = error == NULL;
	nulls[CONTEXT] = error == NULL || error->context == NULL;
	if (!nulls[ERROR_MESSAGE])
		values[ERROR_MESSAGE] = CStringGetTextDatum(error->message);
	if (!nulls[CONTEXT])
		values[CONTEXT] = CStringGetTextDatum(error->context);
	values[DURATION] = DirectFunctionCall2(timestamp_mi, TimestampTzGetDatum(rehearsal->ended),
										   TimestampTzGetDatum(rehearsal->begun));
	values[NOTICES] = notices_array();
	nulls[CHANGES] = error != NULL;
	if (!nulls[CHANGES])
		values[CHANGES] = DirectFunctionCall1(
			jsonb_in, CStringGetDatum(rehearsal->changes != NULL ? rehearsal->changes : "{}"));
	PG_RETURN_DATUM(HeapTupleGetDatum(heap_form_tuple(BlessTupleDesc(descriptor), values, nulls)));
}
