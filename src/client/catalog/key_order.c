/*-------------------------------------------------------------------------
 *
 * key_order.c
 *	  Decide whether a failed task holds its partition key, and which indexes a queue should have.
 *
 * With on_error = retry, a failed task waits in retry_after, and no other task of its key starts
 * (rs_table.keeps_place).  Claims need the index of retries to find that task.  Without the index,
 * the task keeps its time, and only its worker knows the backoff (delivery/skip.c).
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

/* Return true if a subscription's settings ask for keeps_place. */
bool
rs_asks_for_order(const ruststream_subscription *subscription)
{
	return subscription->on_error != NULL && strcmp(subscription->on_error, "retry") == 0 &&
		   !subscription->coalescing;
}

/* List the groups of such subscriptions that are stored for a bound queue.  groups may be NULL. */
bool
rs_list_ordered_groups(rs_session *session, const rs_plan *plan, rs_rows *groups)
{
	static const char query[] = "SELECT COALESCE(group_name, name) FROM ruststream_subscription"
								" WHERE queue = ? AND on_error = 'retry' AND NOT coalescing";

	return rs_query(session, groups, query, RS_VALUES(rs_text(plan->table.name)));
}

/* Return true if a bound queue has the columns, the form and the index for keeps_place. */
bool
rs_can_keep_place(const rs_session *session, const rs_plan *plan)
{
	return plan->index[RS_INDEX_RETRY] != NULL &&
		   rs_index_is_needed(session->driver->dialect, &plan->table, RS_INDEX_RETRY);
}

/*
 * Return true if create-queue has made a queue's table, so that we may add indexes without asking.
 * Its columns are named after their roles.  attach stores a choice of the guard for other tables.
 */
bool
rs_is_created_queue(const rs_plan *plan)
{
	static const rs_role roles[] = {
		RS_ROLE_ID,      RS_ROLE_PARTITION_KEY, RS_ROLE_PRIORITY, RS_ROLE_RETRY_AFTER,
		RS_ROLE_ATTEMPT, RS_ROLE_PROCESSED_AT,  RS_ROLE_OUTCOME,  RS_ROLE_PUBLISHED_AT,
		RS_ROLE_HEADERS, RS_ROLE_PAYLOAD};

	for (int i = 0; i < RS_COUNT_OF(roles); i++)
	{
		const char *column = plan->table.column[roles[i]];

		if (column == NULL || strcmp(column, rs_role_word(roles[i])) != 0)
			return false;
	}
	return plan->queue.guard == NULL;
}

/* Return true if a queue should have an index.  No user is asked for one that only adds speed. */
bool
rs_wants_index(rs_dialect dialect, const rs_plan *plan, rs_index index)
{
	if (index == RS_INDEX_RETRY && !plan->wants_order)
		return false;
	if (index == RS_INDEX_HEAD && !plan->queue.create_index && !plan->subscription.create_index &&
		!rs_is_created_queue(plan))
		return false;
	return rs_index_is_needed(dialect, &plan->table, index);
}
