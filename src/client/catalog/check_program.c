/*-------------------------------------------------------------------------
 *
 * check_program.c
 *	  Keep programs and URLs away from queues that cannot serve them safely.
 *
 * A program needs a claim that commits.  With row locks, the transaction stays open while the
 * program runs, so a dump or a migration waits for it, and blocks the application meanwhile.  And
 * if a task crashes its worker, nothing counts that attempt.
 *
 * A URL needs ids that are never reused, or its receiver takes a new task for a repetition.
 *
 * Workers do not run these checks, so a subscription that is already stored keeps running.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"
#include "client/handler/handler.h"

static bool
refuse_row_locks(rs_session *session, rs_plan *plan, const char *name)
{
	const char *add_column = "";
	const char *hint;

	if (rs_find_column(&plan->columns, "locked_until") == NULL)
		add_column = rs_render(RS_DIALECT_MYSQL, plan,
							   " Run: ALTER TABLE {bare} ADD locked_until DATETIME(6);");
	hint = rs_print(&plan->arena,
					"Give the queue leases. Stop its workers and unsubscribe its subscriptions, if "
					"it has any.%s Then repeat its create-queue with --form lease, or its attach "
					"with --locked-until locked_until --create-index.",
					add_column);
	if (!rs_check_memory(session, &plan->arena))
		return false;
	return rs_refuse(session, hint,
					 "subscription \"%s\" runs a program, but queue \"%s\" has row locks, with "
					 "which a dump or a migration waits for the program and blocks the application",
					 name, plan->table.name);
}

static bool
refuse_reused_ids(rs_session *session, const rs_plan *plan, const char *name)
{
	return rs_refuse(
		session,
		"Declare the id as INTEGER PRIMARY KEY AUTOINCREMENT, as create-queue does. Or "
		"never delete rows: attach the queue with --processed-at and without "
		"--retention.",
		"SQLite reuses the ids of deleted rows of \"%s\", so the URL of subscription "
		"\"%s\" could get a new task with the Idempotency-Key of an old one",
		plan->table.name, name);
}

static bool
deletes_rows(const ruststream_queue *queue)
{
	return queue->processed_at_column == NULL || queue->has_retention;
}

/* Return true if a CREATE TABLE has the keyword, and not only a name or a comment with it. */
static bool
has_autoincrement(const char *definition)
{
	rs_token token;

	do
		token = rs_scan(RS_DIALECT_SQLITE, &definition);
	while (token.kind != RS_TOKEN_END && !rs_is_keyword(token, "autoincrement"));
	return token.kind != RS_TOKEN_END;
}

/* Set *reuses if a bound queue deletes rows, and SQLite can give their ids to new rows. */
static bool
find_reused_ids(rs_session *session, rs_plan *plan, bool *reuses)
{
	/* A primary key without an index of its own is the rowid. */
	static const char query[] =
		"SELECT t.sql FROM sqlite_schema AS t, pragma_table_xinfo(?1) AS c"
		" WHERE t.type = 'table' AND t.name = ?1 AND c.name = ?2 COLLATE NOCASE AND c.pk"
		" AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk')";
	rs_rows with_rowid = {.arena = &plan->arena};

	*reuses = false;
	if (session->driver->dialect != RS_DIALECT_SQLITE || !deletes_rows(&plan->queue))
		return true;
	if (!rs_query(session, &with_rowid, query,
				  RS_VALUES(rs_text(plan->table.name), rs_text(plan->queue.id_column))))
		return false;
	*reuses = with_rowid.count > 0 && !has_autoincrement(with_rowid.row[0][0].text);
	return true;
}

/* Check that a queue can serve the program or URL of the subscription with this name. */
static bool
check_program(rs_session *session, rs_plan *plan, const char *name, const char *program)
{
	bool reuses = false;

	if (plan->form == RS_FORM_ROW_LOCK)
		return refuse_row_locks(session, plan, name);
	if (rs_is_http(program) && !find_reused_ids(session, plan, &reuses))
		return false;
	return !reuses || refuse_reused_ids(session, plan, name);
}

bool
rs_check_new_program(ruststream *handle, rs_plan *plan)
{
	static const char query[] = "SELECT program FROM ruststream_subscription WHERE name = ?";
	const ruststream_subscription *given = &plan->subscription;
	rs_session *session = handle->session;
	rs_rows stored = {.arena = &plan->arena};
	rs_error earlier = handle->error;
	rs_error refusal;

	if (given->program == NULL || check_program(session, plan, given->name, given->program))
		return true;
	refusal = handle->error;
	if (refusal.code != RUSTSTREAM_REFUSED ||
		!rs_query(session, &stored, query, RS_VALUES(rs_text(given->name))))
		return false;
	if (stored.count == 0 || !rs_is_same_handler(stored.row[0][0].text, given->program))
		return false;
	rs_notice(&handle->notices, "warning: %s", rs_format_error(&refusal).text);
	handle->error = earlier;
	return true;
}

/* Return true if the new description has a hazard for programs or URLs that the old one lacks. */
static bool
adds_hazard(const rs_plan *plan, const ruststream_queue *old)
{
	const ruststream_queue *new = &plan->queue;

	if (plan->form == RS_FORM_ROW_LOCK)
		return old->locked_until_column != NULL || old->lock_key != NULL;
	/* Without the time, the id is the whole key of a request. */
	return !deletes_rows(old) || strcmp(old->id_column, new->id_column) != 0 ||
		   (old->published_at_column != NULL && new->published_at_column == NULL);
}

bool
rs_check_stored_programs(rs_session *session, rs_plan *plan)
{
	static const char query[] = "SELECT name, program FROM ruststream_subscription"
								" WHERE queue = ? AND program IS NOT NULL ORDER BY name";
	rs_rows stored = {.arena = &plan->arena};
	rs_plan old = {0};
	bool done;

	if (!rs_query(session, &stored, query, RS_VALUES(rs_text(plan->table.name))))
		return false;
	if (stored.count == 0)
		return true;
	done = rs_load_queue(session, &old, plan->table.name);
	for (int i = 0; done && i < stored.count && adds_hazard(plan, &old.queue); i++)
		done = check_program(session, plan, stored.row[i][0].text, stored.row[i][1].text);
	rs_arena_free(&old.arena);
	return done;
}
