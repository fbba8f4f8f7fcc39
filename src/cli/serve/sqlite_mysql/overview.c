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
	return state != NULL && rs_is_among(state, "ok degraded behind paused no_workers");
}

/* Select what the console shows beside the status.  "is_recent" selects the last hour's failures.
 */
#define DETAILS(is_recent)                                                                         \
	"SELECT s.name AS subscription, s.max_wait_ms / 1e3 AS max_wait, s.schedule,"                  \
	" CASE WHEN NOT s.paused THEN r.due END AS next_time, c.acked, c.retried, c.`delayed`,"        \
	" c.discarded, c.dead_lettered, c.lease_lost, c.transient, (SELECT COUNT(*)"                   \
	" FROM ruststream_failure WHERE subscription = s.name AND " is_recent ") AS failed_in_hour"    \
	" FROM ruststream_subscription AS s LEFT JOIN ruststream_schedule AS r ON r.id = s.name"       \
	" LEFT JOIN ruststream_counter AS c ON c.subscription = s.name"

json_t *
sqlite_mysql_overview(sqlite_mysql *me)
{
	bool is_sqlite = me->db->driver->dialect == RS_DIALECT_SQLITE;
	json_t *overview =
		json_pack("{s:s, s:s, s:[], s:[]}", "database", me->db->url.database, "server",
				  is_sqlite ? "SQLite" : "MySQL or MariaDB", "subscriptions", "unsubscribed");
	const char *query = is_sqlite ? DETAILS("julianday(at) > julianday('now', '-1 hour')")
								  : DETAILS("at > UTC_TIMESTAMP() - INTERVAL 1 HOUR");
	const json_t *details = sqlite_mysql_query(me, NULL, query, NULL, NULL);
	json_t *rows = json_array();
	json_t *row;
	size_t i;

	if (ruststream_each_status(me->db, NULL, add_status_row, rows) != RUSTSTREAM_OK)
		(void) sqlite_mysql_fail(me);
	json_array_foreach(rows, i, row)
	{
		const char *name = text_of(row, "subscription");

		json_object_set_new(row, "healthy", json_boolean(is_healthy(text_of(row, "state"))));
		json_object_set_new(row, "oldest", seconds_since(me, text_of(row, "oldest")));
		json_object_update_missing(row, find_member(details, "subscription", name));
		json_array_append(
			json_object_get(overview, name != NULL ? "subscriptions" : "unsubscribed"), row);
	}
	json_decref(rows);
	return overview;
}
