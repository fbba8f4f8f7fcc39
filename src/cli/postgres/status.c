/*-------------------------------------------------------------------------
 *
 * status.c
 *	  The command status on PostgreSQL.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

#include <jansson.h>
#include <libpq-fe.h>

#define ISO_TIME(value)                                                                            \
	"pg_catalog.to_char(" value " AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')"

/* clang-format off */
/*
 * Select two JSON objects for each row of a query of full_status: the row, and the members that we print in another
 * form.  Unlike jsonb, json keeps the order of the columns.  As on SQLite and MySQL, "oldest" is a time.  A task at the
 * earliest possible time must not make this fail.
 */
#define AS_JSON(query) \
	"SELECT pg_catalog.to_json(s.*), pg_catalog.json_build_object('capped', capped IS TRUE," \
	" 'queue', pg_catalog.concat(queue), 'last_error_at', " ISO_TIME("last_error_at") ", 'oldest', " \
	ISO_TIME("(CASE WHEN oldest OPERATOR(pg_catalog.<) '6000 years'" \
			 " THEN pg_catalog.now() OPERATOR(pg_catalog.-) oldest END)") ")" \
	" FROM (" query ") AS s ORDER BY subscription, queue::pg_catalog.text"

const char status_by_name_sql[] = AS_JSON(
	"SELECT * FROM ruststream_internal.full_status"
	/* Only a whole subquery passes the view's security barrier, so that no other queue is counted. */
	" WHERE subscription OPERATOR(pg_catalog.=) (SELECT coalesce(" LISTED_NAME ", $1))");

/* With many queues, JIT compilation would take several times as long as the query. */
const char status_of_all_sql[] = "SET LOCAL jit = off; " AS_JSON(
	"TABLE ruststream_internal.full_status UNION ALL SELECT r.*"
	/* The counts of stat_queue would read the other queues again. */
	" FROM ruststream.stat_queue AS q, ruststream_internal.unsubscribed_tasks(q.queue) AS t,"
	" pg_catalog.jsonb_populate_record(NULL::ruststream_internal.full_status,"
	" pg_catalog.to_jsonb(t.*) OPERATOR(pg_catalog.||) pg_catalog.jsonb_build_object("
	"'queue', q.queue::pg_catalog.oid, 'state', 'no_subscription', 'explanation', pg_catalog.format("
	"'no subscription reads this queue: subscribe to it, or run SELECT * FROM ruststream.why(%L)', q.queue),"
	" 'workers', 0, 'workers_wanted', 0, 'running', 0, 'delivered', 0, 'failed', 0, 'healthy', false)) AS r"
	" WHERE t.capped OR GREATEST(t.ready, t.waiting) OPERATOR(pg_catalog.>) 0");
/* clang-format on */

int
show_postgres_status(const request *asked, const PGresult *result)
{
	json_t *rows;

	if (asked->word_count > 0 && PQntuples(result) == 0)
		return fail_with(asked, EXIT_NOT_FOUND, "there is no subscription \"%s\"", asked->words[0]);
	rows = json_array();
	for (int i = 0; i < PQntuples(result); i++)
	{
		json_t *row = parse_server_json(PQgetvalue(result, i, 0));

		if (json_array_append_new(rows, row) != 0 ||
			json_object_update_new(row, parse_server_json(PQgetvalue(result, i, 1))) != 0)
		{
			json_decref(rows);
			return fail_with(asked, EXIT_FAILED, "cannot read a row of the status");
		}
		/* Only our programs need these columns. */
		json_object_del(row, "rest");
		json_object_del(row, "uncounted");
	}
	show_status(asked, rows);
	return EXIT_DONE;
}
