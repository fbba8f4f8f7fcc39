/*-------------------------------------------------------------------------
 *
 * citus_commit.c
 *	  Keep a transaction atomic if user code writes to other nodes of Citus.
 *
 * Citus does not count writes to ordinary tables, or directly to shards.  If it sees only one
 * remote writer, it commits there first, in one phase.  A crash would then keep the handler's
 * write, but not the settlement.  The fence sets the flag that makes Citus prepare all remote
 * writers.  The flag has no effect on a transaction without them.
 *
 * Citus has a function for that, but PostgreSQL 16 and later hide its symbol.  citus_fence()
 * then runs a statement that sets the flag.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <dlfcn.h>

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus_commit.h"
#include "backend/compat.h"

#include "access/xact.h"
#include "catalog/pg_namespace_d.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "parser/parse_func.h"
#include "parser/parser.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"

/* The library of Citus.  A function is NULL if its symbol is missing or hidden. */
typedef struct Citus
{
	bool is_loaded;
	PGFunction uses_two_phases;
	void (*use_two_phases)(void);
} Citus;

static bool wants_fence = false;
static bool was_two_phase = false;

/* During a fenced commit, the table in which Citus records its prepared transactions. */
static Oid prepared_log = InvalidOid;

/* Return NULL if Citus is not loaded.  It can only be preloaded, so the result never changes. */
static const Citus *
find_citus(void)
{
	static Citus citus;
	static bool has_searched = false;

	if (!has_searched)
	{
		citus.is_loaded = dlsym(RTLD_DEFAULT, "citus_version") != NULL;
		citus.uses_two_phases =
			(PGFunction) dlsym(RTLD_DEFAULT, "coordinated_transaction_should_use_2PC");
		citus.use_two_phases =
			(void (*)(void)) dlsym(RTLD_DEFAULT, "Use2PCForCoordinatedTransaction");
#ifdef RUSTSTREAM_FAILPOINTS
		if (GetConfigOption("ruststream_test.hides_symbols", /* missing_ok */ true,
							/* restrict_privileged */ false) != NULL)
			citus.use_two_phases = NULL;
#endif
		has_searched = true;
	}
	return citus.is_loaded ? &citus : NULL;
}

void
rs_start_user_transaction(void)
{
	StartTransactionCommand();
	if (find_citus() == NULL)
		return;
	BeginTransactionBlock();
	CommitTransactionCommand();
}

void
rs_commit_user_transaction(void)
{
	if (find_citus() != NULL)
		(void) EndTransactionBlock(/* chain */ false);
	CommitTransactionCommand();
}

/* Return true if Citus has given this transaction a distributed id. */
static bool
is_distributed_transaction(void)
{
	List *name = SystemFuncName("get_current_transaction_id");
	Oid function = LookupFuncName(name, 0, NULL, /* missing_ok */ false);
	HeapTupleHeader id = DatumGetHeapTupleHeader(OidFunctionCall0(function));
	bool isnull;

	return DatumGetInt64(GetAttributeByName(id, "transaction_number", &isnull)) != 0;
}

/*
 * Return true if this worker's transaction certainly needs no statement as its fence, because it is
 * not distributed, or has the flag already.  One of these holds for every delivery that stays on
 * its shard.  The statement would make such a delivery wait for the move of any other shard.
 *
 * In a session, the transaction may belong to another node, and uses_two_phases would then fail.
 */
static bool
is_safe_already(const Citus *citus)
{
	if (MyBackendType != B_BG_WORKER || citus->uses_two_phases == NULL)
		return false;
	return !is_distributed_transaction() ||
		   DatumGetBool(DirectFunctionCall1(citus->uses_two_phases, (Datum) 0));
}

static void
fence(void)
{
	const Citus *citus = find_citus();

	/* Without a write here, one remote writer is atomic in one phase. */
	if (!TransactionIdIsValid(GetTopTransactionIdIfAny()))
		return;
	prepared_log = get_relname_relid("pg_dist_transaction", PG_CATALOG_NAMESPACE);
	if (!OidIsValid(prepared_log))
		return;
	if (citus->use_two_phases != NULL)
		citus->use_two_phases();
	else if (!is_safe_already(citus) && rs_objects_if_installed() != NULL)
		(void) rs_call_own("citus_fence", 0, NULL);
}

/* Return true if Citus has recorded a prepared transaction during this fenced commit. */
static bool
has_prepared(void)
{
	LOCKTAG tag;

	SET_LOCKTAG_RELATION(tag, MyDatabaseId, prepared_log);
	return OidIsValid(prepared_log) && rs_lock_held_by_me(&tag, RowExclusiveLock);
}

static void
end_transaction(XactEvent event, void *arg)
{
	if (event == XACT_EVENT_PRE_COMMIT)
	{
		was_two_phase = false;
		if (wants_fence)
			fence();
		return;
	}
	was_two_phase = event == XACT_EVENT_COMMIT && has_prepared();
	wants_fence = false;
	prepared_log = InvalidOid;
}

void
rs_fence_commit(void)
{
	static bool is_registered = false;

	if (find_citus() == NULL)
		return;
	/* The latest callback runs first, so ours runs before Citus commits on other nodes. */
	if (!is_registered)
		RegisterXactCallback(end_transaction, NULL);
	is_registered = true;
	wants_fence = true;
}

bool
rs_was_two_phase(void)
{
	/* Another callback of the commit may ask before ours has run. */
	return was_two_phase || has_prepared();
}

/* Citus reveals the cause only to the log: its hook changes the SQLSTATE of the report. */
bool
rs_is_citus_deadlock(void)
{
	ErrorData report = {.elevel = ERROR,
						.sqlerrcode = ERRCODE_QUERY_CANCELED,
						.message = pstrdup("a handler was cancelled")};

	if (find_citus() != NULL && emit_log_hook != NULL)
		emit_log_hook(&report);
	return report.sqlerrcode == ERRCODE_T_R_DEADLOCK_DETECTED;
}
