/*-------------------------------------------------------------------------
 *
 * trial.c
 *	  The driver for MySQL and MariaDB: decide whether a session pipelines its requests (request.c).
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#include <stdatomic.h>

/*
 * Return true if a harmless pipeline gets the right answers.  The library's manual does not promise
 * that, and some proxies drop a client that pipelines.  A failure gives up the connection.
 */
static bool
passes_trial(rs_session *base)
{
	rs_arena arena = {0};
	rs_rows rows = {.arena = &arena};
	const rs_mysql_command trial[] = {
		{"DO 'ruststream tries pipelining'", .is_prompt = true},
		{"SELECT 1 LIMIT 1", rs_mysql_read_texts, &rows, .is_prompt = true},
		{"SELECT 2 LIMIT 1", rs_mysql_read_texts, &rows, .is_prompt = true},
	};
	bool is_right;

	rs_mysql_of(base)->pipelines = true;
	is_right = rs_mysql_request(base, trial, RS_COUNT_OF(trial)) == RS_COUNT_OF(trial) &&
			   rows.count == 2 && rs_same_text(rows.row[0][0].text, "1") &&
			   rs_same_text(rows.row[1][0].text, "2");
	rs_arena_free(&arena);
	return is_right || rs_mysql_fail_as_lost(base);
}

/* Return the reason why the handle's session must not pipeline, or NULL. */
static const char *
find_obstacle(const ruststream *handle)
{
	if (!rs_mysql_of(handle->session)->may_pipeline)
		return "the URL has pipeline=off";
	/* Such a proxy interprets the protocol, and may fail only with certain statements. */
	if (rs_mysql_of(handle->session)->has_foreign_id)
		return "a proxy numbers the connections itself";
	if (handle->pipelining == RS_PIPELINING_UNTRIED && !passes_trial(handle->session))
		return "a trial has failed (add pipeline=off to the URL to skip the trial)";
	return NULL;
}

/*
 * Decide whether the handle's session pipelines.  The handle remembers the trial for its later
 * sessions.  Return false if the session is lost.
 */
bool
rs_mysql_choose_pipelining(ruststream *handle)
{
	/* A process can have many workers. */
	static atomic_flag has_reported = ATOMIC_FLAG_INIT;
	rs_mysql_session *session = rs_mysql_of(handle->session);
	const char *obstacle;

	if (session->pipelines || handle->pipelining == RS_PIPELINING_OFF)
		return true;
	obstacle = find_obstacle(handle);
	session->pipelines = obstacle == NULL;
	handle->pipelining = session->pipelines ? RS_PIPELINING_ON : RS_PIPELINING_OFF;
	if (obstacle != NULL && !atomic_flag_test_and_set(&has_reported))
		rs_notice(&handle->notices,
				  "SQL handlers run without pipelining, which is slower, because %s", obstacle);
	return !session->is_lost;
}
