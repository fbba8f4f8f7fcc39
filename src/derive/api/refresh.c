/*-------------------------------------------------------------------------
 *
 * refresh.c
 *	  ruststream.refresh: handle all keys again, or those of a query.
 *
 * This only appends entries to the log.  Later runs do the work.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/hold.h"
#include "derive/api/member.h"
#include "derive/change/change.h"

#include "miscadmin.h"
#include "utils/builtins.h"

RS_DERIVE_FUNCTION_INFO(rs_sql_refresh);

static TupleDesc
key_of(const RsSubscription *subscription)
{
	const RsDefinition *derived = rs_definition_read(subscription->id);

	if (derived != NULL)
		return rs_key_columns(derived->view, derived->run_key);
	return rs_key_of_function(subscription->handler.function)->columns;
}

/* The caller may expect that its query runs with its own privileges. */
static void
name_the_role(void *role)
{
	if (geterrcode() == ERRCODE_INSUFFICIENT_PRIVILEGE)
		errcontext("key_query, which runs as role %s", (char *) role);
}

/* Run a query as the owner, and append its keys to the log. */
static void
refresh_keys(const RsSubscription *subscription, const char *text)
{
	TupleDesc key = key_of(subscription);
	ErrorContextCallback context = {.previous = error_context_stack,
									.callback = name_the_role,
									.arg = (void *) rs_role_label(subscription->owner)};
	RsKeyQuery *query;
	RsScope scope;
	RsRows *keys;

	rs_refuse_reassigned(subscription->id);
	rs_enter_as_owner(subscription->owner);
	rs_scope_begin(&scope);
	query = rs_key_query_create(text, NULL, key);
	rs_key_query_check(query);
	keys = rs_rows_create(&scope, key);
	error_context_stack = &context;
	rs_key_query_run(&scope, query, NULL, keys);
	error_context_stack = context.previous;
	/* A derived table can have a key with NULL, but a function is not called for one. */
	if (rs_derived_row(subscription->id) != NULL)
		keys = rs_rows_distinct(&scope, key, list_make1(keys));
	else
		keys = rs_rows_distinct_complete(&scope, key, list_make1(keys));
	rs_log_keys(subscription->id, keys);
	rs_scope_end(&scope);
	rs_leave_owner();
}

/* ruststream.refresh(subscription, key_query) */
RS_QUEUE_FUNCTION(rs_sql_refresh)
{
	int32 id = rs_follower(
		PG_ARGISNULL(0) ? "" : TextDatumGetCString(rs_resolve_name(fcinfo->args[0]).value));
	const RsSubscription *subscription = rs_load_as_member(id);

	PreventCommandIfReadOnly("ruststream.refresh");
	rs_refuse_reentry();
	rs_flush_changes();
	rs_follow(id, true);
	(void) rs_call_for(id, "check_sources");
	if (!PG_ARGISNULL(1))
		refresh_keys(subscription, text_to_cstring(PG_GETARG_TEXT_PP(1)));
	else
	{
		/* refresh_all deletes waiting keys, perhaps beside a run: see change/waiting.c. */
		(void) rs_lock_run(id, RS_LOCK_SET, true);
		(void) rs_call_for(id, "refresh_all");
		rs_unlock_run(id, RS_LOCK_SET);
	}
	PG_RETURN_VOID();
}
