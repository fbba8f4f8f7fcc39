/*-------------------------------------------------------------------------
 *
 * marks.c
 *	  Find and delete the marks of tasks whose handlers have committed (delivery/mark.c).
 *
 * Each running handler can have a mark that is not committed.  A DELETE that meets such a mark
 * waits for the handler.  So we first find the committed marks, and then delete them by their keys.
 *
 * Only MySQL has marks.  On SQLite, these functions do nothing.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#define FIND_MARKS "SELECT hash, id FROM ruststream_mark WHERE "

/* The columns of FIND_MARKS. */
enum
{
	MARK_HASH,
	MARK_ID
};

/* Continue a hash with a text and its terminator.  This is FNV-1a. */
static uint64_t
add_to_hash(uint64_t hash, const char *text)
{
	size_t size = strlen(text) + 1;

	for (size_t i = 0; i < size; i++)
		hash = (hash ^ (unsigned char) text[i]) * UINT64_C(0x100000001b3);
	return hash;
}

/*
 * Return the key of a task's mark.  The runs of a schedule share their id, so "run" is the time of
 * the run, or "" for another task.  Stored marks and idempotency keys depend on this function.
 */
int64_t
rs_mark_hash(const char *queue, const char *id, const char *run)
{
	uint64_t hash = add_to_hash(UINT64_C(0xcbf29ce484222325), queue);

	return (int64_t) (add_to_hash(add_to_hash(hash, id), run) >> 1);
}

static bool
find_marks(rs_session *session, rs_rows *marks, const char *query, rs_value value)
{
	return session->driver->mark == NULL || rs_query(session, marks, query, &value, 1);
}

/* Delete one mark.  Without the hint, the server could scan the table, which is nearly empty. */
static bool
delete_found(rs_session *session, const rs_value *mark)
{
	return rs_query(session, NULL, RS_DELETE_MARK "?", &mark[MARK_HASH], 1);
}

static bool
delete_all(rs_session *session, const char *query, rs_value value)
{
	rs_arena arena = {0};
	rs_rows marks = {.arena = &arena};
	bool done = find_marks(session, &marks, query, value);

	for (int i = 0; done && i < marks.count; i++)
		done = delete_found(session, marks.row[i]);
	rs_arena_free(&arena);
	return done;
}

/* Delete a task's mark, if it has one. */
bool
rs_delete_mark(rs_session *session, int64_t hash)
{
	return delete_all(session, FIND_MARKS "hash = ?", rs_integer(hash));
}

/* Delete the marks of all tasks of a queue. */
bool
rs_delete_queue_marks(rs_session *session, const char *queue)
{
	return delete_all(session, FIND_MARKS "queue = ?", rs_text(queue));
}

/* Delete the marks of all runs of a schedule. */
bool
rs_delete_schedule_marks(rs_session *session, const char *name)
{
	return delete_all(session, FIND_MARKS "queue = 'ruststream_schedule' AND subscription = ?",
					  rs_text(name));
}

/*
 * Let a subscription's tasks start again that have failed for their marks.  Keep its other marks,
 * because no failure has told the user about those commits yet.
 */
bool
rs_delete_failed_marks(rs_session *session, const char *name)
{
	return delete_all(session, FIND_MARKS "failed_attempt IS NOT NULL AND subscription = ?",
					  rs_text(name));
}

/* Delete those of a queue's marks whose rows are finished or gone.  Return false on error. */
static bool
delete_stale(rs_session *session, rs_plan *plan, const char *queue, const rs_rows *marks)
{
	const char *unfinished;
	rs_binding with;

	if (!rs_load_queue(session, plan, queue) || !rs_bind_queue(session, plan))
		return false;
	with = rs_binding_of(session, plan);
	unfinished =
		rs_render(session->driver->dialect, plan,
				  "SELECT 1 FROM {table} WHERE {id} = ?[processed_at: AND {processed_at} IS NULL]");
	for (int i = 0; i < marks->count; i++)
	{
		if (!rs_bind_task(&with, marks->row[i][MARK_ID].text) ||
			!rs_query(session, NULL, unfinished, &with.value[RS_PARAM_ID], 1))
			return false;
		if (session->found == 0 && !delete_found(session, marks->row[i]))
			return false;
	}
	return true;
}

/*
 * Delete the marks whose tasks were finished or deleted without a worker, because a new task can
 * get such an id.  Consider only one task unless id is NULL.  Return true if there was any mark.
 *
 * Ignore errors and keep the session's error, because a worker tries again within a minute.  So the
 * caller must have no transaction open that an error could end.
 */
bool
rs_sweep_marks(rs_session *session, const char *queue, const char *id)
{
	rs_error kept = *session->error;
	rs_plan plan = {0};
	rs_rows marks = {.arena = &plan.arena};
	bool has_marks;

	if (id != NULL)
		(void) find_marks(session, &marks, FIND_MARKS "hash = ?",
						  rs_integer(rs_mark_hash(queue, id, "")));
	else
		(void) find_marks(session, &marks, FIND_MARKS "queue = ?", rs_text(queue));
	has_marks = marks.count > 0;
	/* A schedule's marks go when one of its runs finishes. */
	if (has_marks && strcmp(queue, rs_schedule_queue.table) != 0)
		(void) delete_stale(session, &plan, queue, &marks);
	rs_arena_free(&plan.arena);
	*session->error = kept;
	return has_marks;
}
