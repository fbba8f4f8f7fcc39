/*-------------------------------------------------------------------------
 *
 * load.c
 *	  The views' part of loading a subscription.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/catalog.h"

#include "catalog/pg_inherits.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"

/* Refuse the settings that runs do not have.  A key that is given up would be wrong data. */
static void
check_run_settings(const RsRow *row)
{
	static const char *const absent[] = {"group_name", "batch_size", "max_attempts", "on_error",
										 "on_decode_error"};
	bool fits = rs_row_isnull(row, RS_SUBSCRIPTION_DEAD_LETTER_GROUP) &&
				rs_option_boolean(row, "transactional") &&
				strcmp(rs_option_text(row, "backoff"), "exponential") == 0 &&
				rs_option_integer(row, "deliveries_per_commit") == 1;

	for (int i = 0; i < (int) lengthof(absent); i++)
		fits &= !rs_option_is_set(row, absent[i]);
	if (!fits)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("a subscription of ruststream.on_change does not have this setting"),
				errhint("Set only handler, workers, min_interval, timeout, retry_delay, "
						"max_retry_delay and poll_interval."));
	if (rs_option_integer(row, "workers") > 1)
		ereport(
			ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
			errmsg("a subscription of derive or on_change cannot have several workers"),
			errdetail("It has one run at a time."),
			errhint("Set workers to 0 or 1. To do slow work in parallel, put it into a queue."));
}

/* Add a relation that runs use.  Watch it and its partitions, without a lock. */
static void
bind_relation(RsSubscription *subscription, const RsRow *row, AttrNumber column)
{
	Oid relid = DatumGetObjectId(rs_row_get(row, column));
	ListCell *part;

	foreach (part, find_all_inheritors(relid, NoLock, NULL))
		rs_watch_relation(lfirst_oid(part));
	rs_check_superuser(subscription->owner, relid);
	subscription->relations = lappend_oid(subscription->relations, relid);
}

void
rs_bind_sources(const RsRow *row, RsSubscription *subscription)
{
	const RsRow *derived = rs_derived_row(subscription->id);
	ListCell *cell;

	rs_require_derive();
	rs_require_preloaded();
	check_run_settings(row);
	subscription->relations = list_make1_oid(get_relname_relid("change", rs_objects()->schema));
	foreach (cell, rs_source_rows(subscription->id))
		bind_relation(subscription, lfirst(cell), RS_SOURCE_RELATION);
	if (derived != NULL && rs_option_is_set(row, "min_interval"))
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("only a subscription of ruststream.on_change has min_interval"),
				errhint("Pass target_lag to ruststream.derive instead."));
	if (derived != NULL && DatumGetBool(rs_row_get(derived, RS_DERIVED_CONSISTENT)) &&
		rs_option_is_set(row, "timeout"))
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("a consistent derived table cannot have a timeout"),
				errdetail("Its runs are never split."),
				errhint("Leave out either consistent or timeout. Reset an earlier timeout with "
						"ruststream.alter_subscription."));
	if (derived == NULL || rs_row_isnull(derived, RS_DERIVED_TARGET))
		return;
	bind_relation(subscription, derived, RS_DERIVED_TARGET);
	if (rs_row_isnull(derived, RS_DERIVED_VIEW))
		return;
	if (rs_row_get(derived, RS_DERIVED_VIEW) == rs_row_get(derived, RS_DERIVED_TARGET))
		subscription->in_place = DatumGetObjectId(rs_row_get(derived, RS_DERIVED_TARGET));
	else
		bind_relation(subscription, derived, RS_DERIVED_VIEW);
}

void
rs_check_target_queue(const RsSubscription *subscription)
{
	NullableDatum arguments[] = {{ObjectIdGetDatum(subscription->queue.relid), false},
								 {BoolGetDatum(subscription->policy.transactional), false},
								 {BoolGetDatum(subscription->dead_letter_group != NULL), false}};

	if (rs_is_derived(subscription->queue.relid) && rs_hold_derive())
		(void) rs_derive_call_as_extension("check_target_queue", lengthof(arguments), arguments);
}
