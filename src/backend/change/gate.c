/*-------------------------------------------------------------------------
 *
 * gate.c
 *	  Let the members of a subscription's owner call the SQL functions that use its part of the log.
 *
 * See src/sql/extension/change_gate.sql.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/change/change.h"
#include "backend/shmem/shmem.h"

#include "executor/spi.h"
#include "miscadmin.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

PG_FUNCTION_INFO_V1(rs_sql_gate);
PG_FUNCTION_INFO_V1(rs_sql_alter_table);
PG_FUNCTION_INFO_V1(rs_sql_derive_as);
PG_FUNCTION_INFO_V1(rs_sql_wake_runs);
PG_FUNCTION_INFO_V1(rs_sql_function_of);

/*
 * Raise an error unless the caller is a member of the owner of a subscription of on_change.  A run
 * passes the gate several times, so remember the last answer until the catalog changes.
 */
static void
check_member(int32 id)
{
	static int32 known_id;
	static Oid known_user;
	static uint64 known_generation = 0;
	uint64 generation = rs_catalog_generation();
	const RsRow *row;

	if ((known_generation == generation && known_id == id && known_user == GetUserId()) ||
		GetUserId() == rs_objects(false)->owner)
		return;
	row = rs_subscription_row_by_id(id);
	if (row == NULL ||
		DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_QUEUE)) != rs_objects(false)->change)
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_OBJECT),
				errmsg("subscription %d of ruststream.on_change does not exist", id),
				errhint("Look up the name in the view ruststream.status."));
	if (!has_privs_of_role(GetUserId(), rs_subscription_owner(row)))
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("must be a member of the owner of subscription \"%s\"",
					   TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME))),
				errhint("Use a role that is a member of %s.",
						NameStr(*DatumGetName(rs_row_get(row, RS_SUBSCRIPTION_OWNER_NAME)))));
	known_id = id;
	known_user = GetUserId();
	known_generation = generation;
}

/* ruststream_internal.log_*(subscription_id, ..): call the unchecked function of the same name. */
Datum
rs_sql_gate(PG_FUNCTION_ARGS)
{
	FmgrInfo *gate = fcinfo->flinfo;
	FunctionCallInfo call = palloc(SizeForFunctionCallInfo(fcinfo->nargs));
	RsIdentity caller;
	Datum result;

	if (PG_ARGISNULL(0))
		PG_RETURN_NULL();
	check_member(PG_GETARG_INT32(0));
	if (gate->fn_extra == NULL)
	{
		FmgrInfo *target = MemoryContextAlloc(gate->fn_mcxt, sizeof(FmgrInfo));

		fmgr_info_cxt(rs_own_function(psprintf("%s_unchecked", get_func_name(gate->fn_oid))),
					  target, gate->fn_mcxt);
		gate->fn_extra = target;
	}
	memcpy(call, fcinfo, SizeForFunctionCallInfo(fcinfo->nargs));
	call->flinfo = gate->fn_extra;
	if (!gate->fn_retset)
		call->resultinfo = NULL;

	rs_become(rs_objects(false)->owner, &caller);
	result = FunctionCallInvoke(call);
	rs_become_again(&caller);
	fcinfo->isnull = call->isnull;
	return result;
}

/* ruststream_internal.alter_table(relation, statement) */
Datum
rs_sql_alter_table(PG_FUNCTION_ARGS)
{
	Oid owner = rs_relation_owner(PG_GETARG_OID(0));
	RsIdentity caller;

	if (!OidIsValid(owner))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("table with OID %u does not exist", PG_GETARG_OID(0)));
	rs_become(superuser() ? owner : GetUserId(), &caller);
	SPI_connect();
	if (SPI_execute(text_to_cstring(PG_GETARG_TEXT_PP(1)), false, 0) != SPI_OK_UTILITY)
		elog(ERROR, "could not alter the table with OID %u", PG_GETARG_OID(0));
	SPI_finish();
	rs_become_again(&caller);
	PG_RETURN_VOID();
}

/* ruststream_internal.derive_as(owner, ..): call start_derived with the other arguments. */
Datum
rs_sql_derive_as(PG_FUNCTION_ARGS)
{
	Oid owner = PG_GETARG_OID(0);
	char reason[2 * NAMEDATALEN];
	RsIdentity caller;

	if (!superuser())
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("must be superuser to derive a table for another role"));
	if (rs_owner_refusal(owner, reason, sizeof(reason)) != RS_REFUSAL_NONE)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE), errmsg("%s", reason),
				errdetail("If a superuser calls derive, workers connect as the view's owner."),
				errhint("Allow that role to connect, or give the view to a member that can."));
	rs_become(owner, &caller);
	(void) rs_call_own("start_derived", PG_NARGS() - 1, &fcinfo->args[1]);
	rs_become_again(&caller);
	PG_RETURN_VOID();
}

Datum
rs_sql_wake_runs(PG_FUNCTION_ARGS)
{
	rs_wake_subscription_at_commit(rs_objects(false)->change, PG_GETARG_INT32(0));
	PG_RETURN_VOID();
}

Datum
rs_sql_function_of(PG_FUNCTION_ARGS)
{
	RsSubscription *subscription;
	Oid function;

	check_member(PG_GETARG_INT32(0));
	subscription = rs_subscription_load(PG_GETARG_INT32(0), false, CurrentMemoryContext);
	if (subscription->copied)
		rs_refuse_copied(subscription->name);
	function = subscription->handler.function;
	MemoryContextDelete(subscription->context);
	PG_RETURN_OID(function);
}
