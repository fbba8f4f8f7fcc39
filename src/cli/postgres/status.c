/*-------------------------------------------------------------------------
 *
 * status.c
 *	  The command status on PostgreSQL.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

#include <libpq-fe.h>

#define ISO_TIME(value)                                                                            \
	"pg_catalog.to_char(" value " AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.MS\"Z\"')"

/* clang-format off */
/* This ends inside the subquery "s".  A task at the earliest possible time must not make it fail. */
#define STATUS_OF_SUBSCRIPTIONS \
	"SELECT *, capped::integer AS is_capped, " ISO_TIME("last_error_at") " AS failed_at, " \
	ISO_TIME("(CASE WHEN oldest OPERATOR(pg_catalog.<) '6000 years'" \
			 " THEN pg_catalog.now() OPERATOR(pg_catalog.-) oldest END)") " AS due_since" \
	" FROM (SELECT subscription, queue, state, explanation, workers, workers_wanted, ready, waiting," \
	" running, dead, capped, oldest, delivered, failed, last_error, last_error_at" \
	" FROM ruststream_internal.full_status"

const char status_by_name_sql[] =
	STATUS_OF_SUBSCRIPTIONS
	/* Only a whole subquery passes the view's security barrier, so that no other queue is counted. */
	" WHERE subscription OPERATOR(pg_catalog.=) (SELECT coalesce(" LISTED_NAME ", $1))) AS s";

const char status_of_all_sql[] =
	/* With many queues, JIT compilation would take several times as long as the query. */
	"SET LOCAL jit = off; " STATUS_OF_SUBSCRIPTIONS
	/* The counts of stat_queue would read the other queues again. */
	" UNION ALL SELECT NULL, q.queue, 'no_subscription', pg_catalog.format("
	"'no subscription reads this queue: subscribe to it, or run SELECT * FROM ruststream.why(%L)',"
	" q.queue), 0, 0, t.ready, t.waiting, 0, t.dead, t.capped, t.oldest, 0, 0, NULL, NULL"
	" FROM ruststream.stat_queue AS q, ruststream_internal.unsubscribed_tasks(q.queue) AS t"
	" WHERE t.capped OR GREATEST(t.ready, t.waiting) OPERATOR(pg_catalog.>) 0) AS s"
	" ORDER BY subscription, queue::pg_catalog.text";
/* clang-format on */

/* Return a value, or NULL for a null. */
static const char *
text_at(const PGresult *result, int row, const char *column)
{
	int number = PQfnumber(result, column);

	if (PQgetisnull(result, row, number))
		return NULL;
	return PQgetvalue(result, row, number);
}

/* Return a number, or -1 for a null. */
static int64_t
count_at(const PGresult *result, int row, const char *column)
{
	const char *text = text_at(result, row, column);

	if (text == NULL)
		return -1;
	return atoll(text);
}

int
show_postgres_status(const request *asked, const PGresult *result)
{
	status_output output = {.asked = asked};

	if (asked->word_count > 0 && PQntuples(result) == 0)
		return fail_with(asked, EXIT_NOT_FOUND, "there is no subscription \"%s\"", asked->words[0]);
	for (int i = 0; i < PQntuples(result); i++)
	{
		const ruststream_status row = {
			.subscription = text_at(result, i, "subscription"),
			.queue = PQgetvalue(result, i, PQfnumber(result, "queue")),
			.state = text_at(result, i, "state"),
			.explanation = text_at(result, i, "explanation"),
			.workers = count_at(result, i, "workers"),
			.workers_wanted = count_at(result, i, "workers_wanted"),
			.ready = count_at(result, i, "ready"),
			.waiting = count_at(result, i, "waiting"),
			.running = count_at(result, i, "running"),
			.dead = count_at(result, i, "dead"),
			.capped = count_at(result, i, "is_capped") == 1,
			.oldest = text_at(result, i, "due_since"),
			.delivered = count_at(result, i, "delivered"),
			.failed = count_at(result, i, "failed"),
			.last_error = text_at(result, i, "last_error"),
			.last_error_at = text_at(result, i, "failed_at"),
		};

		show_status_row(&output, &row);
	}
	end_status(&output);
	return EXIT_DONE;
}
