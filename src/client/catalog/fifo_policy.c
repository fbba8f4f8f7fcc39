/*-------------------------------------------------------------------------
 *
 * fifo_policy.c
 *	  Require on_error for the subscriptions of a FIFO queue.
 *
 * The default would let later tasks overtake a failed one.  Version 0.3 has stored subscriptions
 * without on_error.  They keep that default.
 *
 * Twin: src/sql/shared/fifo_policy.sql
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#define CHOICES                                                                                    \
	" With retry, a failed task keeps its place, and its group waits. With retry_after, later "    \
	"tasks overtake it."

static bool
refuse_default_policy(rs_session *session, const rs_plan *plan, const char *name, const char *hint)
{
	return rs_refuse(session, hint, "subscription \"%s\" to FIFO queue \"%s\" needs on_error", name,
					 plan->table.name);
}

bool
rs_check_fifo_policy(rs_session *session, const rs_plan *plan)
{
	static const char is_stored[] =
		"SELECT 1 FROM ruststream_subscription WHERE name = ? AND on_error IS NULL";
	const char *name = plan->subscription.name;

	if (!plan->table.fifo || plan->subscription.on_error != NULL)
		return true;
	if (!rs_query(session, NULL, is_stored, RS_VALUES(rs_text(name))))
		return false;
	if (session->found > 0)
		return true;
	return refuse_default_policy(session, plan, name, "Pass --on-error." CHOICES);
}

bool
rs_check_new_fifo(rs_session *session, rs_plan *plan)
{
	static const char query[] =
		"SELECT s.name FROM ruststream_subscription AS s JOIN ruststream_queue AS q"
		" ON q.name = s.queue WHERE q.name = ? AND q.fifo = 0 AND s.on_error IS NULL"
		" ORDER BY s.name LIMIT 1";
	rs_rows lacking = {.arena = &plan->arena};

	if (!plan->table.fifo)
		return true;
	if (!rs_query(session, &lacking, query, RS_VALUES(rs_text(plan->table.name))))
		return false;
	if (lacking.count == 0)
		return true;
	return refuse_default_policy(session, plan, lacking.row[0][0].text,
								 "First repeat its subscribe with --on-error." CHOICES);
}
