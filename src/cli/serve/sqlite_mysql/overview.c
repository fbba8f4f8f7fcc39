/*-------------------------------------------------------------------------
 *
 * overview.c
 *	  The status of all subscriptions on SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/overview.h"

/* Return the seconds since a time of the database, or null. */
static json_t *
seconds_since(const sqlite_mysql *me, const char *text)
{
	int64_t time;

	if (text == NULL || !rs_time_parse(text, strlen(text), &time))
		return json_null();
	return json_real((double) (me->now - time) / RS_SECOND);
}

/* Return true if a state needs no operator's attention.  On PostgreSQL, the view says that. */
static bool
is_healthy(const char *state)
{
	static const char *const healthy[] = {"ok", "degraded", "behind", "paused", "no_workers"};

	for (size_t i = 0; i < sizeof(healthy) / sizeof(healthy[0]); i++)
	{
		if (is_equal(state, healthy[i]))
			return true;
	}
	return false;
}

static void
add_status(void *arg, const ruststream_status *row)
{
	json_array_append_new(
		json_object_get(arg, row->subscription != NULL ? "subscriptions" : "unsubscribed"),
		json_pack(
			"{s:s?, s:s, s:s, s:b, s:o?, s:I, s:I, s:o, s:o, s:o, s:o, s:b, s:o?, s:I, s:I, s:o?}",
			"subscription", row->subscription, "queue", row->queue, "state", row->state, "healthy",
			is_healthy(row->state), "explanation", text_json(row->explanation), "workers",
			(json_int_t) row->workers, "workers_wanted", (json_int_t) row->workers_wanted, "ready",
			count_json(row->ready), "waiting", count_json(row->waiting), "running",
			count_json(row->running), "dead", count_json(row->dead), "capped", row->capped, "since",
			text_json(row->oldest), "delivered", (json_int_t) row->delivered, "failed",
			(json_int_t) row->failed, "last_error", text_json(row->last_error)));
}

#define COUNTERS "subscription,acked,retried,delayed,discarded,dead_lettered,lease_lost,transient"

/* Return the number of failures that each subscription has recorded in the last hour. */
static const json_t *
count_recent_failures(sqlite_mysql *me)
{
	const char *query = "SELECT subscription, COUNT(*) FROM ruststream_failure"
						" WHERE at > UTC_TIMESTAMP() - INTERVAL 1 HOUR GROUP BY subscription";

	if (me->db->driver->dialect == RS_DIALECT_SQLITE)
		query = "SELECT subscription, COUNT(*) FROM ruststream_failure"
				" WHERE julianday(at) > julianday('now', '-1 hour') GROUP BY subscription";
	return sqlite_mysql_query(me, "subscription,failed_in_hour", query, NULL, NULL);
}

json_t *
sqlite_mysql_overview(sqlite_mysql *me)
{
	json_t *overview =
		json_pack("{s:s, s:s, s:[], s:[]}", "database", me->db->url.database, "server",
				  me->db->driver->dialect == RS_DIALECT_SQLITE ? "SQLite" : "MySQL or MariaDB",
				  "subscriptions", "unsubscribed");
	const json_t *counters =
		sqlite_mysql_query(me, COUNTERS,
						   "SELECT subscription, acked, retried, `delayed`, discarded, "
						   "dead_lettered, lease_lost, transient FROM ruststream_counter",
						   NULL, NULL);
	const json_t *settings = sqlite_mysql_query(
		me, "subscription,max_wait,schedule,next_time",
		"SELECT s.name, s.max_wait_ms / 1e3, s.schedule, CASE WHEN NOT s.paused THEN r.due END"
		" FROM ruststream_subscription AS s LEFT JOIN ruststream_schedule AS r ON r.id = s.name",
		NULL, NULL);
	const json_t *failures = count_recent_failures(me);
	json_t *row;
	size_t i;

	if (ruststream_each_status(me->db, NULL, add_status, overview) != RUSTSTREAM_OK)
		(void) sqlite_mysql_fail(me);
	json_array_foreach(json_object_get(overview, "unsubscribed"), i, row)
	{
		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "since")));
	}
	json_array_foreach(json_object_get(overview, "subscriptions"), i, row)
	{
		const char *name = text_of(row, "subscription");

		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "since")));
		json_object_update_missing(row, find_member(counters, "subscription", name));
		json_object_update_missing(row, find_member(settings, "subscription", name));
		json_object_update_missing(row, find_member(failures, "subscription", name));
	}
	return overview;
}
