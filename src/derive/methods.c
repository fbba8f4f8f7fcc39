/*-------------------------------------------------------------------------
 *
 * methods.c
 *	  _PG_init: connect the views to the queue.  backend/derive_methods.h describes each method.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/testing.h"
#include "derive/api/member.h"
#include "derive/change/change.h"
#include "derive/derive.h"
#include "backend/derive_methods.h"

#include "catalog/pg_inherits.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/datum.h"

#if PG_VERSION_NUM >= 180000
PG_MODULE_MAGIC_EXT(.name = RS_DERIVE_EXTENSION, .version = RUSTSTREAM_VERSION);
#else
PG_MODULE_MAGIC;
#endif

extern PGDLLEXPORT void _PG_init(void);

static void
end_backoffs(int32 subscription)
{
	(void) rs_call_for(subscription, "end_backoffs");
}

/* The log is our own table, so a query can count it.  That query also checks the sources. */
static Datum
count_log(const RsSubscription *subscription, Oid *locked)
{
	NullableDatum id = {.value = Int32GetDatum(subscription->id)};
	ListCell *source;
	ListCell *part;

	foreach (source, subscription->relations)
		foreach (part, find_all_inheritors(lfirst_oid(source), NoLock, NULL))
			if (!OidIsValid(*locked))
				*locked = rs_try_lock_table(lfirst_oid(part), AccessShareLock);
	/* Runs also wait for a REFRESH CONCURRENTLY, which admits readers. */
	if (!OidIsValid(*locked) && OidIsValid(subscription->in_place))
		*locked = rs_try_lock_table(subscription->in_place, RowExclusiveLock);
	if (OidIsValid(*locked))
		return (Datum) 0;
	return datumCopy(rs_derive_call_as_extension("log_depth", 1, &id).value, false, -1);
}

static Datum
why_key(FunctionCallInfo fcinfo)
{
	NullableDatum name = rs_resolve_name(fcinfo->args[2]);
	/* The id may have any type, and why_key only checks that it is NULL. */
	NullableDatum id = {CStringGetTextDatum(""), PG_ARGISNULL(1)};
	NullableDatum arguments[] = {fcinfo->args[0], id, name, fcinfo->args[3]};

	if (!name.isnull)
		(void) rs_check_member(rs_follower(TextDatumGetCString(name.value)));
	rs_require_derive();
	return rs_derive_call_as_extension("why_key", 4, arguments).value;
}

static NullableDatum
resolve_name(NullableDatum name)
{
	Datum schemas;
	Datum caller;

	if (name.isnull || !rs_hold_derive())
		return name;
	schemas = DirectFunctionCall1(current_schemas, BoolGetDatum(false));
	caller = DirectFunctionCall1(namein, CStringGetDatum(GetUserNameFromId(GetUserId(), false)));
	return rs_derive_call("resolve_name", 3, (NullableDatum[]){name, {schemas}, {caller}});
}

static const char *
unambiguous_name(const char *name)
{
	NullableDatum own = {CStringGetTextDatum(name)};

	if (!rs_hold_derive())
		return name;
	return TextDatumGetCString(rs_derive_call("unambiguous_name", 1, &own).value);
}

static const RsDeriveMethods methods = {
	.load = rs_bind_sources,
	.prepare = rs_prepare_runs,
	.run = rs_run,
	.recover = rs_recover_run,
	.stop = rs_stop_runs,
	.resume = end_backoffs,
	.depth = count_log,
	.why = why_key,
	.wait_for = rs_wait_for_runs,
	.resolve_name = resolve_name,
	.unambiguous_name = unambiguous_name,
	.is_target = rs_is_derived,
	.check_queue = rs_check_target_queue,
	.refuse_reentry = rs_refuse_reentry,
	.supervise = rs_supervise_derive,
	.reset_stats = rs_derive_stats_clear,
};

void
_PG_init(void)
{
	if (!rs_library_init())
		return;
	rs_register_derive(&methods);
	rs_derive_testing_init();
	rs_entrance_init();
	rs_query_init();
	rs_partial_init();
	rs_buffer_init();
	rs_reconcile_init();
	rs_ddl_guard_init();
	if (rs_derive_preloaded())
		rs_removal_init();
}
