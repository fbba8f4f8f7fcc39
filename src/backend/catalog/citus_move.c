/*-------------------------------------------------------------------------
 *
 * citus_move.c
 *	  Refuse the moves of shards that a node's workers would not notice.
 *
 * A worker keeps away from a shard while Citus holds the shard's lock on that node (citus.c).  In
 * some situations, Citus copies a shard without that lock, and the tasks would run on both copies.
 * sql/extension/citus_move.sql recognizes these situations.  Citus fires no trigger before a move,
 * so this file watches the calls of its functions.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus_move.h"
#include "backend/catalog/version.h"

#include "access/htup_details.h"
#include "access/xact.h"
#include "catalog/pg_namespace_d.h"
#include "catalog/pg_proc.h"
#include "utils/array.h"
#include "utils/guc.h"
#include "utils/syscache.h"

typedef enum MoveKind
{
	NO_MOVE,
	MOVES_SHARD,
	PROMOTES_CLONE
} MoveKind;

static needs_fmgr_hook_type previous_needs_fmgr_hook;
static fmgr_hook_type previous_fmgr_hook;

/* The rebalancer is not listed, because it calls citus_move_shard_placement in another session. */
static MoveKind
move_kind(Oid function)
{
	static const struct
	{
		const char *name;
		MoveKind kind;
	} movers[] = {
		{"citus_move_shard_placement", MOVES_SHARD},
		{"master_move_shard_placement", MOVES_SHARD},
		{"citus_split_shard_by_split_points", MOVES_SHARD},
		{"isolate_tenant_to_new_shard", MOVES_SHARD},
		{"citus_promote_clone_and_rebalance", PROMOTES_CLONE},
	};
	HeapTuple tuple = SearchSysCache1(PROCOID, ObjectIdGetDatum(function));
	Form_pg_proc proc;
	MoveKind kind = NO_MOVE;

	if (!HeapTupleIsValid(tuple))
		return NO_MOVE;
	proc = (Form_pg_proc) GETSTRUCT(tuple);
	for (int i = 0; i < (int) lengthof(movers) && proc->pronamespace == PG_CATALOG_NAMESPACE; i++)
	{
		if (strcmp(NameStr(proc->proname), movers[i].name) == 0)
			kind = movers[i].kind;
	}
	ReleaseSysCache(tuple);
	return kind;
}

/* Return true if this transaction has split or colocated the shards of a subscription's queue. */
static bool
has_changed_shards(void)
{
	ArrayType *writers = DatumGetArrayTypeP(rs_call_as_extension("shard_writers", 0, NULL).value);
	ArrayIterator iterator = array_create_iterator(writers, /* slice_ndim */ 0, NULL);
	Datum xid;
	bool isnull;

	while (array_iterate(iterator, &xid, &isnull))
	{
		if (TransactionIdIsCurrentTransactionId(DatumGetTransactionId(xid)))
			return true;
	}
	return false;
}

static void
check_move(MoveKind kind)
{
	NullableDatum is_changed = {0};

	/* Another version may lack our functions, but starts no workers either. */
	if (rs_objects_if_installed() == NULL || rs_has_other_version("ruststream"))
		return;
	is_changed.value = BoolGetDatum(has_changed_shards());
	(void) rs_call_as_extension("check_move", 1, &is_changed);
	if (kind == PROMOTES_CLONE)
		(void) rs_call_as_extension("check_promotion", 0, NULL);
}

static bool
needs_check(Oid function)
{
	return (previous_needs_fmgr_hook != NULL && previous_needs_fmgr_hook(function)) ||
		   move_kind(function) != NO_MOVE;
}

/* The server also calls this hook for the functions that another hook has asked for. */
static void
check_call(FmgrHookEventType event, FmgrInfo *function, Datum *private_data)
{
	MoveKind kind = event == FHET_START ? move_kind(function->fn_oid) : NO_MOVE;

	if (kind != NO_MOVE)
		check_move(kind);
	if (previous_fmgr_hook != NULL)
		previous_fmgr_hook(event, function, private_data);
}

void
rs_citus_move_init(void)
{
	/* Citus insists on being the first preloaded library. */
	if (GetConfigOption("citus.version", /* missing_ok */ true, false) == NULL)
		return;
	previous_needs_fmgr_hook = needs_fmgr_hook;
	needs_fmgr_hook = needs_check;
	previous_fmgr_hook = fmgr_hook;
	fmgr_hook = check_call;
}
