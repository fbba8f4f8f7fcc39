/*-------------------------------------------------------------------------
 *
 * source.c
 *	  The parts of on_change and unsubscribe that check their caller and the key query.
 *
 * on_change and unsubscribe are written in SQL, and run as their caller.  That role cannot write
 * our tables, so these functions check it and then write as the extension's owner.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/manage/manage.h"
#include "backend/catalog/hold.h"
#include "derive/api/member.h"
#include "backend/shmem/shmem.h"

#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/builtins.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_add_source);
RS_DERIVE_FUNCTION_INFO(rs_sql_remove_source);
RS_DERIVE_FUNCTION_INFO(rs_sql_subscribe_to_changes);
RS_DERIVE_FUNCTION_INFO(rs_sql_function_of);
RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_alter_table);
RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_wake_runs);
RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_stop_runs);

/* The arguments of add_source. */
enum
{
	ID,
	PATH,
	SOURCE,
	KEY,
	COLUMNS,
	KEY_QUERY,
	BACKFILL
};

/*
 * Check a key query with the settings of the runs.  Return the names of the columns that it reads.
 */
static Datum
check_key_query(const RsSubscription *subscription, RsKeyQuery *query, Datum settings)
{
	List *names = NIL;

	rs_enter_as_owner(subscription->owner);
	rs_use_settings(rs_settings_of(settings));
	rs_key_query_check(query);
	rs_leave_owner();
	for (int number = 0; (number = bms_next_member(query->columns, number)) >= 0;)
		names =
			lappend(names, makeString(NameStr(TupleDescAttr(query->changed, number - 1)->attname)));
	return rs_list_array(names, NAMEOID);
}

/* ruststream_internal.add_source(id, path, source, key, columns, key_query, backfill) */
RS_QUEUE_FUNCTION(rs_sql_add_source)
{
	const NullableDatum *arguments = fcinfo->args;
	NullableDatum recorded = arguments[KEY];
	NullableDatum key_query = arguments[KEY_QUERY];
	NullableDatum key_types = {.isnull = true};
	const RsSubscription *subscription;
	NullableDatum settings;
	TupleDesc key;

	if (PG_ARGISNULL(ID) || PG_ARGISNULL(PATH) || PG_ARGISNULL(SOURCE))
		PG_RETURN_NULL();
	rs_refuse_reentry();
	subscription = rs_load_as_member(PG_GETARG_INT32(ID));
	(void) rs_derive_call_as_extension("check_table", 3,
									   (NullableDatum[]){{ObjectIdGetDatum(subscription->owner)},
														 arguments[SOURCE],
														 {BoolGetDatum(true)}});
	settings = rs_derive_call_as_extension(
		"settings_for", 3,
		(NullableDatum[]){arguments[ID], arguments[SOURCE],
						  rs_derive_call("session_settings", 1, &arguments[PATH])});
	key = rs_key_of_function(subscription->handler.function)->columns;
	if (!key_query.isnull)
	{
		RsKeyQuery *query;

		query = rs_key_query_create(TextDatumGetCString(key_query.value),
									rs_changed_columns(PG_GETARG_OID(SOURCE)), key);
		recorded = (NullableDatum){check_key_query(subscription, query, settings.value)};
		key_types = (NullableDatum){query->types};
	}
	(void) rs_derive_call_as_extension("define_source", 8,
									   (NullableDatum[]){arguments[ID], arguments[SOURCE], recorded,
														 arguments[COLUMNS], key_query, key_types,
														 arguments[BACKFILL], settings});
	PG_RETURN_VOID();
}

/* ruststream_internal.remove_source(id, source) */
Datum
rs_sql_remove_source(PG_FUNCTION_ARGS)
{
	rs_refuse_reentry();
	(void) rs_check_member(PG_GETARG_INT32(0));
	(void) rs_catalog_execute(
		"DELETE FROM ruststream_internal.source WHERE subscription_id = $1 AND relation = $2", 2,
		(Oid[]){INT4OID, REGCLASSOID}, (Datum[]){PG_GETARG_DATUM(0), PG_GETARG_DATUM(1)}, NULL);
	PG_RETURN_VOID();
}

/*
 * ruststream_internal.subscribe_to_changes(name, handler, workers, min_interval, timeout,
 * retry_delay, max_retry_delay)
 */
RS_QUEUE_FUNCTION(rs_sql_subscribe_to_changes)
{
	RsRunOptions options = {.workers = fcinfo->args[2],
							.min_interval = fcinfo->args[3],
							.timeout = fcinfo->args[4],
							.retry_delay = fcinfo->args[5],
							.max_retry_delay = fcinfo->args[6]};

	if (PG_ARGISNULL(0) || PG_ARGISNULL(1))
		PG_RETURN_NULL();
	PG_RETURN_INT32(rs_subscribe_without_queue(text_to_cstring(PG_GETARG_TEXT_PP(0)), RS_FOR_CHANGE,
											   text_to_cstring(PG_GETARG_TEXT_PP(1)), &options));
}

/* ruststream_internal.function_of(id) */
RS_QUEUE_FUNCTION(rs_sql_function_of)
{
	PG_RETURN_OID(rs_load_as_member(PG_GETARG_INT32(0))->handler.function);
}

/*
 * ruststream_internal.alter_table(relation, statement): run a statement as the caller, but as the
 * table's owner if the caller is a superuser.
 */
Datum
rs_sql_alter_table(PG_FUNCTION_ARGS)
{
	Oid owner = rs_relation_owner(PG_GETARG_OID(0));
	RsIdentity caller;

	if (!OidIsValid(owner))
		ereport(ERROR, errcode(ERRCODE_UNDEFINED_TABLE),
				errmsg("table with OID %u does not exist", PG_GETARG_OID(0)));
	rs_become(superuser() ? owner : GetUserId(), &caller);
	rs_execute_as_caller(text_to_cstring(PG_GETARG_TEXT_PP(1)));
	rs_become_again(&caller);
	PG_RETURN_VOID();
}

/* ruststream_internal.wake_runs(id) */
Datum
rs_sql_wake_runs(PG_FUNCTION_ARGS)
{
	rs_require_own_call(fcinfo);
	rs_wake_subscription_at_commit(InvalidOid, PG_GETARG_INT32(0));
	PG_RETURN_VOID();
}

/* ruststream_internal.stop_runs(id) */
Datum
rs_sql_stop_runs(PG_FUNCTION_ARGS)
{
	rs_require_own_call(fcinfo);
	rs_stop_runs(PG_GETARG_INT32(0));
	PG_RETURN_VOID();
}
