/*-------------------------------------------------------------------------
 *
 * shared_rows.c
 *	  Refuse a second handler for the same rows, unless its subscription has shares_rows.
 *
 * Each row goes to only one handler.  The subscription that joins another one needs the option.
 * The other one may be repeated as it was, and so may a pair that was stored without the option.
 * But a pair cannot lose its last confirmation.
 *
 * attach cannot create such a pair, because a queue with subscriptions keeps its group column.
 *
 * Twin: src/sql/shared/shared_rows.sql
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

/* The values that describe a subscription here. */
enum
{
	READER_NAME,
	READER_GROUP,
	READER_HANDLER,
	READER_PROGRAM,
	READER_SHARES_ROWS
};

bool
rs_is_same_handler(const char *a, const char *b)
{
	size_t a_length = rs_text(a).length;
	size_t b_length = rs_text(b).length;
	rs_error ignored;

	if (a == NULL || b == NULL || !rs_trim(&a, &a_length, "", &ignored) ||
		!rs_trim(&b, &b_length, "", &ignored))
		return false;
	return a_length == b_length && memcmp(a, b, a_length) == 0;
}

/* Two callbacks count as different, because the workers of one program need one subscription. */
static bool
have_same_handler(const rs_value *a, const rs_value *b)
{
	return rs_is_same_handler(a[READER_HANDLER].text, b[READER_HANDLER].text) ||
		   rs_is_same_handler(a[READER_PROGRAM].text, b[READER_PROGRAM].text);
}

/* Set *shares if two subscriptions can get the same row, but have different handlers. */
static bool
share_rows(rs_session *session, rs_plan *plan, const rs_value *a, const rs_value *b, bool *shares)
{
	const char *distinct_groups;

	*shares = !have_same_handler(a, b);
	if (!*shares || plan->queue.group_column == NULL ||
		rs_value_equal(&a[READER_GROUP], &b[READER_GROUP]))
		return true;
	/* Claims compare groups in the column's collation, which may ignore case.  So does UNION. */
	distinct_groups = rs_render(session->driver->dialect, plan,
								"SELECT {group} FROM {table} WHERE 1 = 0"
								" UNION SELECT ? UNION SELECT ?");
	if (!rs_check_memory(session, &plan->arena) ||
		!rs_query(session, NULL, distinct_groups, RS_VALUES(a[READER_GROUP], b[READER_GROUP])))
		return false;
	*shares = session->found == 1;
	return true;
}

/* Check the given subscription against another one.  stored is its earlier form, or NULL. */
static bool
check_pair(rs_session *session, rs_plan *plan, const rs_value *given, const rs_value *stored,
		   const rs_value *other)
{
	bool shares;
	bool has_shared = false;

	if (!share_rows(session, plan, given, other, &shares))
		return false;
	if (!shares)
		return true;
	if (stored != NULL && !share_rows(session, plan, stored, other, &has_shared))
		return false;
	if (has_shared &&
		(stored[READER_SHARES_ROWS].integer == 0 || other[READER_SHARES_ROWS].integer != 0))
		return true;
	return rs_refuse(session,
					 "Give each job its own queue or group, as \"Two jobs for one table\" in the "
					 "manual shows, because each row goes to only one handler. If either "
					 "handler may take any row, pass --shares-rows.",
					 "subscriptions \"%s\" and \"%s\" would share the rows of queue \"%s\"",
					 other[READER_NAME].text, given[READER_NAME].text, plan->table.name);
}

bool
rs_check_shared_rows(rs_session *session, rs_plan *plan)
{
	static const char lock[] = "SELECT 1 FROM ruststream_queue WHERE name = ? FOR UPDATE";
	static const char query[] =
		"SELECT name, COALESCE(group_name, name), handler, program, shares_rows"
		" FROM ruststream_subscription WHERE queue = ? ORDER BY name = ? DESC, name";
	const ruststream_subscription *from = &plan->subscription;
	const rs_value given[] = {rs_text(from->name), rs_text(plan->group), rs_text(from->handler),
							  rs_text(from->program), rs_integer(from->shares_rows)};
	rs_rows readers = {.arena = &plan->arena};
	const rs_value *stored = NULL;

	/* Wait for other calls of subscribe, so that the query sees them.  SQLite has its lock. */
	if (session->driver->dialect == RS_DIALECT_MYSQL &&
		!rs_query(session, NULL, lock, RS_VALUES(rs_text(from->queue))))
		return false;
	if (from->shares_rows)
		return true;
	if (!rs_query(session, &readers, query, RS_VALUES(rs_text(from->queue), given[READER_NAME])))
		return false;
	if (readers.count > 0 && rs_value_equal(&readers.row[0][READER_NAME], &given[READER_NAME]))
		stored = readers.row[0];
	for (int i = stored != NULL ? 1 : 0; i < readers.count; i++)
	{
		if (!check_pair(session, plan, given, stored, readers.row[i]))
			return false;
	}
	return true;
}
