/*-------------------------------------------------------------------------
 *
 * refusals.c
 *	  Store, find and delete the entries of rows that cannot be claimed (delivery/refuse.c).
 *
 * Such a row may refuse every write, so its backoff is in ruststream_refusal.  A claim that
 * succeeds does not look at that table, and so leaves an entry behind.  Therefore an entry counts
 * only while its row is a task without a lease, and still has the entry's attempt.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#define FIND_ENTRIES                                                                               \
	"SELECT id, attempt, failures, waits_until, message FROM ruststream_refusal"                   \
	" WHERE subscription = ?"

/* The columns of FIND_ENTRIES. */
enum
{
	ENTRY_ID,
	ENTRY_ATTEMPT,
	ENTRY_FAILURES,
	ENTRY_WAITS_UNTIL,
	ENTRY_MESSAGE
};

/* An inspection checks at most this many entries, because each one costs two queries. */
#define MAX_INSPECTED 100

/* Return the key of an entry.  An id can be too long for an index of MySQL. */
static rs_value
hash_of(const rs_plan *plan, const char *id)
{
	return rs_integer(rs_mark_hash(plan->subscription.queue, id, ""));
}

/*
 * Return a copy of a bound plan, with an arena and statements of its own.  The caller may change
 * its table, and frees its arena.
 */
rs_plan
rs_scratch_plan(const rs_plan *plan)
{
	rs_plan scratch = *plan;

	scratch.arena = (rs_arena){0};
	memset(scratch.commands, 0, sizeof(scratch.commands));
	return scratch;
}

/* Read the entry of a task that has this attempt.  If there is none, into->failures is 0. */
bool
rs_read_refusal(rs_session *session, const rs_plan *plan, const char *id, int64_t attempt,
				rs_refusal *into)
{
	rs_arena arena = {0};
	rs_rows found = {.arena = &arena};
	bool done = rs_execute(
		session, &found, FIND_ENTRIES " AND hash = ? AND attempt = ?",
		RS_VALUES(rs_text(plan->subscription.name), hash_of(plan, id), rs_integer(attempt)));

	*into = (rs_refusal){.attempt = attempt};
	if (done && found.count > 0)
	{
		into->failures = found.row[0][ENTRY_FAILURES].integer;
		into->waits_until = found.row[0][ENTRY_WAITS_UNTIL].integer;
		(void) snprintf(into->message, sizeof(into->message), "%s",
						found.row[0][ENTRY_MESSAGE].text);
	}
	rs_arena_free(&arena);
	return done;
}

bool
rs_write_refusal(rs_session *session, const rs_plan *plan, const char *id, const rs_refusal *entry)
{
	return rs_execute(session, NULL,
					  "REPLACE INTO ruststream_refusal"
					  " (subscription, hash, id, attempt, failures, waits_until, message)"
					  " VALUES (?, ?, ?, ?, ?, ?, ?)",
					  RS_VALUES(rs_text(plan->subscription.name), hash_of(plan, id), rs_text(id),
								rs_integer(entry->attempt), rs_integer(entry->failures),
								rs_integer(entry->waits_until), rs_text(entry->message)));
}

/* Delete a task's entry, unless another worker has changed it since we have read "failures". */
bool
rs_delete_refusal(rs_session *session, const rs_plan *plan, const char *id, int64_t failures)
{
	return rs_execute(
		session, NULL,
		"DELETE FROM ruststream_refusal WHERE subscription = ? AND hash = ? AND failures = ?",
		RS_VALUES(rs_text(plan->subscription.name), hash_of(plan, id), rs_integer(failures)));
}

/*
 * Set the session's "found" if the subscription's newest failure is the refusal of another task
 * with this error, between two times of the database's clock.  With a NULL message, only the states
 * must be equal.  A refusal has no duration, because no handler has run.
 */
bool
rs_find_last_refusal(rs_session *session, const rs_plan *plan, const char *id, const char *state,
					 const char *message, int64_t after, int64_t before)
{
	static const char select[] =
		"SELECT 1 FROM ruststream_failure"
		" WHERE number = (SELECT MAX(number) FROM ruststream_failure WHERE subscription = ?)"
		" AND id <> ? AND `sqlstate` = ? AND message = COALESCE(?, message)"
		" AND duration_ms IS NULL AND at > ? AND at <= ?";
	rs_time_text from = session->driver->format_time(after, false);
	rs_time_text to = session->driver->format_time(before, false);

	return rs_query(session, NULL, select,
					RS_VALUES(rs_text(plan->subscription.name), rs_text(id), rs_text(state),
							  rs_text(message), rs_text(from.text), rs_text(to.text)));
}

/* Set *attempt to that of a task, or to 0 if the task is leased, finished or gone. */
static bool
find_attempt(rs_session *session, rs_plan *plan, const char *id, int64_t *attempt)
{
	rs_binding with = rs_binding_of(session, plan);
	int last = rs_count_statements(&with, RS_OP_LOCK_SUSPECT) - 1; /* it takes no lock */

	if (!rs_bind_task(&with, id) || !rs_run_one(&with, RS_OP_LOCK_SUSPECT, last, NULL))
		return false;
	*attempt = session->number;
	return true;
}

/* Like rs_read_refusal, but look up the task's attempt.  This allocates in the plan's arena. */
bool
rs_find_refusal(rs_session *session, rs_plan *plan, const char *id, rs_refusal *into)
{
	int64_t attempt;

	return find_attempt(session, plan, id, &attempt) &&
		   rs_read_refusal(session, plan, id, attempt, into);
}

/* Set *problem to a text in the plan if some tasks cannot be claimed, otherwise to NULL. */
bool
rs_explain_refusals(rs_session *session, rs_plan *plan, const char **problem)
{
	rs_rows entries = {.arena = &plan->arena};
	const rs_value *named = NULL;
	int count = 0;

	*problem = NULL;
	if (!rs_query(session, &entries, FIND_ENTRIES " ORDER BY waits_until DESC, id LIMIT ?",
				  RS_VALUES(rs_text(plan->subscription.name), rs_integer(MAX_INSPECTED))))
		return false;
	for (int i = 0; i < entries.count; i++)
	{
		int64_t attempt;

		if (!find_attempt(session, plan, entries.row[i][ENTRY_ID].text, &attempt))
			return false;
		if (attempt == entries.row[i][ENTRY_ATTEMPT].integer && count++ == 0)
			named = entries.row[i];
	}
	if (count == 1)
		*problem = rs_print(&plan->arena, "task %s cannot be claimed: %s", named[ENTRY_ID].text,
							named[ENTRY_MESSAGE].text);
	else if (count > 1)
		*problem = rs_print(&plan->arena, "%d%s tasks cannot be claimed, such as task %s: %s",
							count, entries.count == MAX_INSPECTED ? " or more" : "",
							named[ENTRY_ID].text, named[ENTRY_MESSAGE].text);
	return rs_check_memory(session, &plan->arena);
}

/*
 * Delete the entries that no longer count.  Return true if there may be entries left.
 *
 * Ignore errors and keep the session's error, because a worker tries again within a minute.  No
 * transaction may be open.
 */
bool
rs_sweep_refusals(rs_session *session, const rs_plan *plan)
{
	rs_error kept = *session->error;
	rs_plan scratch = rs_scratch_plan(plan);
	rs_rows entries = {.arena = &scratch.arena};
	bool done =
		rs_query(session, &entries, FIND_ENTRIES, RS_VALUES(rs_text(plan->subscription.name)));

	for (int i = 0; done && i < entries.count; i++)
	{
		const rs_value *entry = entries.row[i];
		int64_t attempt;

		done = find_attempt(session, &scratch, entry[ENTRY_ID].text, &attempt);
		if (done && attempt != entry[ENTRY_ATTEMPT].integer)
			done = rs_delete_refusal(session, plan, entry[ENTRY_ID].text,
									 entry[ENTRY_FAILURES].integer);
	}
	rs_arena_free(&scratch.arena);
	*session->error = kept;
	return !done || entries.count > 0;
}
