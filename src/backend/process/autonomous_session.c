/*-------------------------------------------------------------------------
 *
 * autonomous_session.c
 *	  The helper process of a session that calls ruststream.autonomous.  It starts with
 *	  the first call, and is connected as the caller's user.
 *
 * Each call is one transaction.  The helper applies the caller's settings, executes the
 * statements, checks deferred constraints, and commits.  Then it removes all state that the
 * statements have left in the session, so that the next call finds a clean one.  It answers
 * with the number of rows or the error.
 *
 * Between calls, the helper waits on its latch, outside any transaction.  It exits when its
 * caller has exited, after some time without a call, or if its process is needed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/xact.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "postmaster/bgworker.h"
#include "storage/dsm.h"
#include "storage/ipc.h"
#include "storage/proc.h"
#include "tcop/dest.h"
#include "tcop/tcopprot.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/portal.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"

#include "backend/api/autonomous/autonomous.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/citus_commit.h"
#include "backend/text_form.h"
#include "backend/compat.h"
#include "backend/delivery/delivery.h"
#include "backend/process/process.h"
#include "backend/shmem/slots.h"

/* The process exits after this time without a call. */
#define IDLE_MSEC 10000

/*
 * Use a short deadlock_timeout, so that a deadlock with the caller fails this process and not the
 * caller.  The caller's own deadlock_timeout is usually longer.
 */
#define DEADLOCK_TIMEOUT "100ms"

static RsAutonomous *shared;
static shm_mq_handle *requests;
static shm_mq_handle *answers;

/* True while a call is running that can be cancelled. */
static volatile sig_atomic_t running = false;

static void
cancel_call(SIGNAL_ARGS)
{
	if (running)
		StatementCancelHandler(RS_SIGNAL_VALUES);
}

/* Clear our pid at exit, so that no other process signals it any more.  See RsAutonomous. */
static void
clear_pid_at_exit(int code, Datum arg)
{
	SpinLockAcquire(&shared->mutex);
	shared->pid = 0;
	shared->leaving = true;
	SpinLockRelease(&shared->mutex);
}

/* ------------------------------------------------------------------- executing */

/* Begin a call.  Return false if the caller has cancelled it already. */
static bool
begin_call(uint64 number)
{
	bool cancelled;

	/* Set running first.  If the caller sets cancelled after this check, it also sends a signal. */
	running = true;
	SpinLockAcquire(&shared->mutex);
	shared->begun = number;
	cancelled = shared->cancelled >= number;
	SpinLockRelease(&shared->mutex);
	return !cancelled;
}

/* Tell the caller which transaction to wait for, so that the deadlock detector sees the wait. */
static void
publish_transaction(uint64 number)
{
	VirtualTransactionId transaction;

	GET_VXID_FROM_PGPROC(transaction, *MyProc);
	SpinLockAcquire(&shared->mutex);
	shared->transaction = transaction;
	shared->transaction_of = number;
	SpinLockRelease(&shared->mutex);
}

/*
 * Read a value of a domain as its base type.  The domain has already checked it, perhaps with
 * functions that this search_path does not find.
 */
static void
read_argument(RsReader *reader, ParamExternData *parameter)
{
	Oid type = (Oid) rs_get_number(reader);
	const char *text = rs_get_text(reader);
	RsTextForm form;

	if (!SearchSysCacheExists1(TYPEOID, ObjectIdGetDatum(type)))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("the type of an argument does not exist in the autonomous session"),
				errdetail("An autonomous session does not see types that the caller's transaction "
						  "has created but not committed."));
	parameter->ptype = type;
	parameter->pflags = PARAM_FLAG_CONST;
	parameter->isnull = text == NULL;
	parameter->value = (Datum) 0;
	if (text == NULL)
		return;
	rs_text_form_for_input(&form, type);
	parameter->value = rs_value_from_text(&form, text);
}

static ParamListInfo
read_arguments(RsReader *reader)
{
	int count = (int) rs_get_number(reader);
	ParamListInfo parameters = makeParamList(count);
	int nest_level = rs_begin_transmission();

	for (int i = 0; i < count; i++)
		read_argument(reader, &parameters->params[i]);
	rs_end_transmission(nest_level);
	return parameters;
}

/* Raise an error for a statement that SPI refuses, because SPI only returns a code. */
static void
refuse(int code)
{
	if (code == SPI_ERROR_TRANSACTION)
		ereport(ERROR, errcode(ERRCODE_INVALID_TRANSACTION_TERMINATION),
				errmsg("an autonomous statement cannot begin or end transactions"),
				errhint("Leave out such commands. Each call is one transaction, which commits at "
						"its end."));
	if (code == SPI_ERROR_COPY)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("an autonomous statement cannot COPY from or to the client"));
	elog(ERROR, "could not execute an autonomous statement: %s", SPI_result_code_string(code));
}

static uint64
execute(RsReader *reader, uint64 number)
{
	SPIExecuteOptions options = {.dest = None_Receiver};
	const char *settings[16];
	const char *sql;
	uint64 rows;
	int nest_level;
	int code;

	SetCurrentStatementStartTimestamp();
	rs_start_user_transaction();
	publish_transaction(number);
	/* All settings and roles that are SET from here on end with the call. */
	nest_level = NewGUCNestLevel();
	PushActiveSnapshot(GetTransactionSnapshot());

	for (int i = 0; rs_autonomous_settings[i] != NULL; i++)
	{
		Assert(i < (int) lengthof(settings));
		settings[i] = rs_get_text(reader);
	}
	sql = rs_get_text(reader);
	debug_query_string = sql;
	pgstat_report_activity(STATE_RUNNING, sql);
	options.params = read_arguments(reader);
	/* Citus crashes on an empty list. */
	if (options.params->numParams == 0)
		options.params = NULL;
	for (int i = 0; rs_autonomous_settings[i] != NULL; i++)
		(void) set_config_option(rs_autonomous_settings[i], settings[i], PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SET, true, 0, false);

	SPI_connect();
	code = SPI_execute_extended(sql, &options);
	if (code < 0)
		refuse(code);
	rows = SPI_processed;
	SPI_finish();

	/*
	 * Fire deferred triggers now, while the caller's settings are still active.  Drop all cursors,
	 * because the commit would otherwise run the queries of those declared WITH HOLD.
	 */
	rs_fire_deferred_constraints();
	PortalHashTableDeleteAll();
	PopActiveSnapshot();
	rs_undo_user_settings(nest_level);
	rs_commit_user_transaction();
	return rows;
}

/* Execute one request, and write the answer in the current memory context. */
static void
answer_request(RsReader *reader, StringInfo answer)
{
	MemoryContext context = CurrentMemoryContext;
	uint64 number = rs_get_number(reader);
	ErrorData *error;
	uint64 rows;

	rs_put_number(answer, number);
	rs_crashes_register_helper(shared->caller);
	PG_TRY();
	{
		if (!begin_call(number))
			ereport(ERROR, errcode(ERRCODE_QUERY_CANCELED),
					errmsg("canceling an autonomous statement that had not begun"));
		rows = execute(reader, number);
		running = false;
		rs_put_number(answer, RS_ANSWER_ROWS);
		rs_put_number(answer, rows);
	}
	PG_CATCH();
	{
		running = false;
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		AbortOutOfAnyTransaction();
		MemoryContextSwitchTo(context);
		rs_put_number(answer, RS_ANSWER_ERROR);
		rs_put_error(answer, error);
	}
	PG_END_TRY();
	rs_crashes_unregister_helper();
	MemoryContextSwitchTo(context);
	rs_end_query();
	/* A late cancel must not affect the next call. */
	QueryCancelPending = false;
}

/* --------------------------------------------------------------------- waiting */

/* Return true if this process may exit.  It must stay if the caller is about to send a request. */
static bool
retire(uint64 answered)
{
	bool leave;

	SpinLockAcquire(&shared->mutex);
	leave = shared->announced <= answered;
	shared->leaving |= leave;
	SpinLockRelease(&shared->mutex);
	return leave;
}

/*
 * Return true if this idle helper should exit, because another caller or the launcher needs its
 * process.  Otherwise, the next such request sets our latch.
 */
static bool
yields(void)
{
	uint32 role;

	if (rs_shared == NULL)
		return false;
	ConditionVariablePrepareToSleep(&rs_shared->helper_wanted);
	role = pg_atomic_read_u32(&rs_shared->lacks_helper);
	return (role == RS_ANY_ROLE || role == shared->user) &&
		   pg_atomic_compare_exchange_u32(&rs_shared->lacks_helper, &role, InvalidOid);
}

/* Wait for a request.  Exit if no more requests can come. */
static void
receive(RsReader *reader, uint64 answered)
{
	TimestampTz deadline = TimestampTzPlusMilliseconds(rs_steady_now(), IDLE_MSEC);

	Assert(!IsTransactionState());

	pgstat_report_activity(STATE_IDLE, NULL);
	for (;;)
	{
		void *data;
		long timeout;

		rs_process_interrupts();
		switch (shm_mq_receive(requests, &reader->left, &data, true))
		{
			case SHM_MQ_SUCCESS:
				(void) ConditionVariableCancelSleep();
				reader->data = data;
				return;
			case SHM_MQ_DETACHED:
				proc_exit(0);
			case SHM_MQ_WOULD_BLOCK:
				break;
		}
		timeout = TimestampDifferenceMilliseconds(rs_steady_now(), deadline);
		/* A new helper stays for its first call, even if that is not announced yet. */
		if ((timeout <= 0 || (answered > 0 && yields())) && retire(answered))
			proc_exit(0);
		/* If the timeout is over, the caller has announced a request, which arrives soon. */
		(void) WaitLatch(MyLatch, WL_LATCH_SET | WL_TIMEOUT | WL_EXIT_ON_PM_DEATH, Max(timeout, 10),
						 rs_wait_event_idle());
		ResetLatch(MyLatch);
	}
}

/* ------------------------------------------------------------------------ main */

static void
leave_entry(int code, Datum arg)
{
	RsEntry *entry = (RsEntry *) DatumGetPointer(arg);

	rs_entry_leave(entry, entry->cookie);
}

/* Attach to the entry that counts this process.  Return false if the caller has freed it. */
static bool
attach_entry(void)
{
	RsEntry *entry = &rs_shared->autonomous[shared->entry];
	bool attached;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	attached = shared->cookie != 0 && entry->cookie == shared->cookie;
	if (attached)
		rs_entry_attach(entry);
	LWLockRelease(rs_shared->lock);
	if (attached)
		on_shmem_exit(leave_entry, PointerGetDatum(entry));
	return attached;
}

/* Attach to the queues.  Return false if the caller has exited. */
static bool
attach(dsm_handle handle)
{
	dsm_segment *segment = dsm_attach(handle);
	shm_mq *queue;

	if (segment == NULL)
		return false;
	shared = dsm_segment_address(segment);
	if (rs_shared != NULL && !attach_entry())
		return false;
	rs_autonomous_depth = shared->depth;
	before_shmem_exit(clear_pid_at_exit, (Datum) 0);
	SpinLockAcquire(&shared->mutex);
	shared->pid = MyProcPid;
	SpinLockRelease(&shared->mutex);

	queue = (shm_mq *) RS_AUTONOMOUS_REQUESTS(shared);
	shm_mq_set_receiver(queue, MyProc);
	requests = shm_mq_attach(queue, segment, NULL);
	queue = (shm_mq *) RS_AUTONOMOUS_ANSWERS(shared);
	shm_mq_set_sender(queue, MyProc);
	answers = shm_mq_attach(queue, segment, NULL);
	return true;
}

static void
connect_as_caller(void)
{
	char name[NAMEDATALEN];

	rs_connect_as_owner(shared->database, shared->user);
	snprintf(name, sizeof(name), "ruststream autonomous: for process %d", (int) shared->caller);
	rs_process_name(name);
	SetConfigOption("deadlock_timeout", DEADLOCK_TIMEOUT, PGC_SUSET, PGC_S_OVERRIDE);

	SpinLockAcquire(&shared->mutex);
	shared->connected = true;
	SpinLockRelease(&shared->mutex);
}

void
rs_autonomous_main(Datum arg)
{
	MemoryContext context;
	uint64 answered = 0;

	rs_process_signals(cancel_call);

	MemoryContextSwitchTo(TopMemoryContext);
	if (!attach((dsm_handle) DatumGetUInt32(arg)))
		proc_exit(0);
	connect_as_caller();

	context =
		AllocSetContextCreate(TopMemoryContext, "ruststream autonomous", ALLOCSET_DEFAULT_SIZES);
	for (;;)
	{
		RsReader reader;
		StringInfoData answer;

		MemoryContextSwitchTo(context);
		MemoryContextReset(context);
		receive(&reader, answered);
		initStringInfo(&answer);
		answer_request(&reader, &answer);
		rs_session_clean();
		pgstat_report_stat(false);
		/* An answer begins with the number of its call. */
		memcpy(&answered, answer.data, sizeof(answered));
		if (shm_mq_send(answers, answer.len, answer.data, false, true) != SHM_MQ_SUCCESS)
			proc_exit(0);
	}
}
