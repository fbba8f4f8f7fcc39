/*-------------------------------------------------------------------------
 *
 * process.c
 *	  Functions that all our processes use: connecting as a role, settings, signals
 *	  and waiting.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/xact.h"
#include "catalog/pg_proc.h"
#include "common/string.h"
#include "fmgr.h"
#include "libpq/pqsignal.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#include "storage/ipc.h"
#include "storage/latch.h"
#include "storage/sinval.h"
#include "tcop/tcopprot.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

#include "backend/compat.h"
#include "backend/process/process.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/shmem.h"

/* ----------------------------------------------------------- function hooks */

static needs_fmgr_hook_type previous_needs_fmgr_hook;
static fmgr_hook_type previous_fmgr_hook;

/* The libraries whose functions need our attention. */
typedef enum Library
{
	OTHER_LIBRARY,
	CONNECTING_LIBRARY, /* dblink or postgres_fdw */
	SSLINFO_LIBRARY
} Library;

static Library
library_of(Oid function)
{
	HeapTuple tuple = SearchSysCache1(PROCOID, ObjectIdGetDatum(function));
	bool isnull;
	Datum value;
	Library result = OTHER_LIBRARY;

	if (!HeapTupleIsValid(tuple))
		return OTHER_LIBRARY;
	value = SysCacheGetAttr(PROCOID, tuple, Anum_pg_proc_probin, &isnull);
	if (!isnull)
	{
		char *path = TextDatumGetCString(value);

		if (pg_str_endswith(path, "/dblink") || pg_str_endswith(path, "/postgres_fdw"))
			result = CONNECTING_LIBRARY;
		else if (pg_str_endswith(path, "/sslinfo"))
			result = SSLINFO_LIBRARY;
		pfree(path);
	}
	ReleaseSysCache(tuple);
	return result;
}

/* Record that this process may connect to its own database.  database.c needs to know that. */
static void
report_connections(void)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(MyDatabaseId);
	if (database != NULL)
		database->opens_connections = true;
	LWLockRelease(rs_shared->lock);
}

/* Return true if a function needs fmgr_hook.  The server asks this before it calls the function. */
static bool
inspect_function(Oid function)
{
	Library library = library_of(function);

	if (rs_shared != NULL && library == CONNECTING_LIBRARY)
		report_connections();
	return library == SSLINFO_LIBRARY ||
		   (previous_needs_fmgr_hook != NULL && previous_needs_fmgr_hook(function));
}

/*
 * Provide a connection without TLS while a function of sslinfo runs.  These functions do not check
 * MyProcPort for NULL, so they would crash the server.  All other code must still find NULL there,
 * or it would expect a client.
 */
static void
lend_port(FmgrHookEventType event, FmgrInfo *function, Datum *private_data)
{
	/*
	 * These zeroes are many more than a Port has.  We cannot use that type, because libpq-be.h
	 * needs the headers of Kerberos and OpenSSL.
	 */
	static PGAlignedBlock no_client;

	if (MyProcPort == (struct Port *) &no_client)
		MyProcPort = NULL;
	if (previous_fmgr_hook != NULL)
		previous_fmgr_hook(event, function, private_data);
	if (event == FHET_START && MyProcPort == NULL &&
		library_of(function->fn_oid) == SSLINFO_LIBRARY)
		MyProcPort = (struct Port *) &no_client;
}

/* ---------------------------------------------------------------- beginning */

void
rs_process_signals(pqsigfunc on_cancel)
{
	pqsignal(SIGTERM, die);
	pqsignal(SIGINT, on_cancel);
	pqsignal(SIGHUP, SignalHandlerForConfigReload);
	BackgroundWorkerUnblockSignals();

	/* The process may have ignored a reload before it set its signal handlers. */
	ConfigReloadPending = true;
}

void
rs_connect_as_owner(Oid database, Oid owner)
{
	uint32 flags = 0;

#if PG_VERSION_NUM >= 170000
	flags |= BGWORKER_BYPASS_ROLELOGINCHECK;
#endif
	BackgroundWorkerInitializeConnectionByOid(database, owner, flags);
	if (GetSessionUserId() != owner)
	{
		StartTransactionCommand();
		SetConfigOption("session_authorization", GetUserNameFromId(owner, false), PGC_SUSET,
						PGC_S_OVERRIDE);
		CommitTransactionCommand();
	}
	SetConfigOption("role", "none", PGC_SUSET, PGC_S_OVERRIDE);
	StartTransactionCommand();
	rs_complete_session();
	CommitTransactionCommand();
}

void
rs_complete_session(void)
{
	/* A library may read the catalogs while it loads. */
	Assert(IsTransactionState());

	MessageContext =
		AllocSetContextCreate(TopMemoryContext, "MessageContext", ALLOCSET_DEFAULT_SIZES);
	process_session_preload_libraries();

	previous_needs_fmgr_hook = needs_fmgr_hook;
	needs_fmgr_hook = inspect_function;
	previous_fmgr_hook = fmgr_hook;
	fmgr_hook = lend_port;
}

void
rs_end_query(void)
{
	Assert(!IsTransactionState());

	debug_query_string = NULL;
	MemoryContextReset(MessageContext);
}

void
rs_process_name(const char *name)
{
	SetConfigOption("application_name", name, PGC_USERSET, PGC_S_OVERRIDE);
}

void
rs_process_settings(void)
{
	static const char *const settings[][2] = {
		{"default_transaction_isolation", "read committed"},
		{"default_transaction_read_only", "off"},
		{"default_transaction_deferrable", "off"},
		{"statement_timeout", "0"},
		{"lock_timeout", "0"},
		{"idle_in_transaction_session_timeout", "0"},
#if PG_VERSION_NUM >= 170000
		{"transaction_timeout", "0"},
#endif
	};

	for (int i = 0; i < (int) lengthof(settings); i++)
		SetConfigOption(settings[i][0], settings[i][1], PGC_SUSET, PGC_S_OVERRIDE);
}

/* ------------------------------------------------------------------ waiting */

void
rs_process_interrupts(void)
{
	CHECK_FOR_INTERRUPTS();
	if (ConfigReloadPending)
	{
		ConfigReloadPending = false;
		ProcessConfigFile(PGC_SIGHUP);
	}
	if (catchupInterruptPending)
		ProcessCatchupInterrupt();
}

void
rs_process_interrupts_or_exit(int exit_code)
{
	/* Exit without an error message, because no statement is interrupted. */
	if (ProcDiePending)
		proc_exit(exit_code);
	rs_process_interrupts();
}

void
rs_process_wait(TimestampTz until)
{
	int events = WL_LATCH_SET | WL_EXIT_ON_PM_DEATH;
	long timeout = -1;

	if (until != DT_NOEND)
	{
		timeout = TimestampDifferenceMilliseconds(rs_steady_now(), until);
		events |= WL_TIMEOUT;
	}
	Assert(!IsTransactionState());

	/* A wait for a lock resets the latch, so handle the signals that came in the meantime. */
	if (InterruptPending || ConfigReloadPending)
		return;
	pgstat_report_activity(STATE_IDLE, NULL);
	(void) WaitLatch(MyLatch, events, timeout, rs_wait_event_idle());
	ResetLatch(MyLatch);
}
