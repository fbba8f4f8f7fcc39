/*-------------------------------------------------------------------------
 *
 * actions.c
 *	  Change the tasks of SQLite, MySQL and MariaDB.
 *
 * Each action is one transaction.  Its statements check again that a row is the subscription's
 * task, because the row may have changed since the page has listed it.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/actions.h"
#include "cli/serve/sqlite_mysql/rows.h"

#include <string.h>

typedef struct action
{
	sqlite_mysql *me;
	rs_plan *plan;
	const json_t *ids; /* the chosen tasks, as texts */
	bool only_dead;
	bool only_retry; /* only retry or repeat the failed run of a schedule */
	json_t *keys;    /* the texts of RS_CANCEL_LOCK that the session holds */
	int64_t changed;
} action;

/* --------------------------------------------------------------------- cancel */

/*
 * Ask the workers that have locked some of these rows to release them, as ruststream_cancel does.
 * A key for each of thousands of rows would be slow, so first lock the rows that are free.
 */
static bool
announce_cancel(action *work, rs_binding *with, rs_ids ids, const char *lock)
{
	rs_session *session = with->session;
	rs_arena *arena = &work->me->arena;
	const char *template = rs_print(arena, "%s SKIP LOCKED", lock);
	rs_rows free_rows = {.arena = arena};
	json_t *is_free;
	bool done = true;

	if (!rs_check_memory(session, arena) || !rs_run_template(with, template, ids, &free_rows))
		return false;
	is_free = json_object();
	for (int i = 0; i < free_rows.count; i++)
		json_object_set_nocheck(is_free, rs_text_of_id(arena, free_rows.row[i]), json_true());
	for (int i = 0; i < ids.count && done; i++)
	{
		const char *id = rs_text_of_id(arena, &ids.id[i]);
		bool has_key = false;
		const char *key;

		if (json_object_get(is_free, id) != NULL)
			continue;
		key = rs_print(arena, RS_CANCEL_LOCK, work->plan->table.name, id);
		done = rs_check_memory(session, arena) && session->driver->lock_key(session, key, &has_key);
		if (done && has_key)
			json_array_append_new(work->keys, json_string_nocheck(key));
	}
	json_decref(is_free);
	return done;
}

/* MySQL: lock the rows, and keep those for which the condition is still true. */
static bool
lock_rows(action *work, rs_binding *with, const char *condition, rs_ids *ids)
{
	rs_arena *arena = &work->me->arena;
	const char *lock =
		rs_print(arena, "SELECT {id} FROM {table}{id_index} WHERE {id} IN (:ids) AND %s FOR UPDATE",
				 condition);
	rs_rows locked = {.arena = arena};

	if (!rs_check_memory(with->session, arena) || !announce_cancel(work, with, *ids, lock) ||
		!rs_run_template(with, lock, *ids, &locked))
		return false;
	*ids = rs_ids_of(&locked);
	return rs_check_memory(with->session, arena);
}

static bool
cancel(rs_session *session, void *arg)
{
	action *work = arg;
	rs_binding with = rs_binding_of(session, work->plan);
	const char *condition = work->only_dead ? IS_DEAD : IS_LISTED;
	char reason[] = CANCEL_REASON;
	rs_ids ids;

	if (work->plan->subscription.schedule != NULL)
		return rs_refuse(session, "Pause the schedule, or interrupt its run.",
						 "a schedule cannot be cancelled");
	if (rs_why_only_interrupt(work->plan) != NULL)
		return rs_refuse(session, "Attach the queue with --outcome.",
						 "queue \"%s\" cannot mark a task as cancelled", work->plan->table.name);
	if (!rs_check_cancel(session, work->plan) ||
		!sqlite_mysql_find_ids(work->me, work->plan, work->ids, condition, &ids))
		return false;
	/* On SQLite, the transaction has locked the whole database. */
	if (session->driver->dialect == RS_DIALECT_MYSQL && !lock_rows(work, &with, condition, &ids))
		return false;
	return rs_cancel_tasks(&with, ids, reason, &work->changed);
}

static bool
interrupt(rs_session *session, void *arg)
{
	action *work = arg;
	rs_binding with = rs_binding_of(session, work->plan);
	rs_value id = rs_text(json_string_value(json_array_get(work->ids, 0)));

	if (!rs_query(session, NULL,
				  "SELECT 1 FROM ruststream_worker WHERE subscription = ? AND task = ?",
				  RS_VALUES(rs_text(work->plan->subscription.name), id)))
		return false;
	if (session->found > 0 && !rs_interrupt_tasks(&with, (rs_ids){&id, 1}))
		return false;
	work->changed = MIN(session->found, 1);
	return true;
}

/* ------------------------------------------------------------- making tasks due */

static bool
redrive(rs_session *session, void *arg)
{
	action *work = arg;
	rs_ids ids;

	return sqlite_mysql_find_ids(work->me, work->plan, work->ids, IS_DEAD, &ids) &&
		   rs_redrive_own(session, work->plan, &ids, &work->changed);
}

static bool
redrive_all(rs_session *session, void *arg)
{
	action *work = arg;

	return rs_redrive_own(session, work->plan, NULL, &work->changed);
}

#define IF_NOT_DUE                                                                                 \
	" WHERE id IN (:ids) AND due > :now"                                                           \
	" AND id IN (SELECT s.name FROM ruststream_subscription AS s WHERE NOT s.paused)"

/*
 * Run a schedule now.  Its next time is computed from run_at, so move run_at back to now.
 * Otherwise this run would replace the next regular run.  If a regular run waits for a retry, only
 * bring that retry forward.  If a run has failed for good, a repair leaves run_at to the worker.
 */
static bool
advance_schedule(action *work, rs_ids ids)
{
	static const char advance[] =
		"UPDATE ruststream_schedule"
		" SET planned_by = CASE WHEN run_at > :now THEN '" RS_EXTRA_RUN "' ELSE planned_by END,"
		" due = :now, run_at = CASE WHEN run_at > :now THEN :now ELSE run_at END" IF_NOT_DUE;
	static const char repair[] = "UPDATE ruststream_schedule SET due = :now" IF_NOT_DUE
								 " AND (run_at <= :now OR " RS_FAILED_TIME " IS NOT NULL)";
	const char *template = work->only_retry ? repair : advance;
	const sqlite_mysql *me = work->me;
	rs_binding with = rs_binding_of(me->db->session, work->plan);
	rs_time_text now = me->db->driver->format_time(me->now - me->now % RS_SECOND, false);

	with.value[RS_PARAM_NOW] = rs_text(now.text);
	if (!rs_run_template(&with, template, ids, NULL))
		return false;
	work->changed = with.session->found;
	return true;
}

static bool
run_now(rs_session *session, void *arg)
{
	action *work = arg;
	rs_value id = rs_text(work->plan->subscription.name);

	if (work->plan->subscription.schedule == NULL)
		return rs_refuse(session, NULL, "this subscription has no schedule");
	if (!advance_schedule(work, (rs_ids){&id, 1}))
		return false;
	return work->changed > 0 ||
		   rs_refuse(session, NULL, "the schedule is paused, or its run is already due%s",
					 work->only_retry ? " or has finished" : "");
}

#define IS_WAITING IN_GROUP " AND " IS_OPEN " AND " IS_DELAYED

static bool
retry(rs_session *session, void *arg)
{
	static const char template[] =
		"UPDATE {table}{id_index} SET {retry_after} = {retry_after:until}"
		" WHERE {id} IN (:ids) AND " IS_WAITING;
	action *work = arg;
	rs_binding with = rs_binding_of(session, work->plan);
	rs_ids ids;

	if (work->plan->table.column[RS_ROLE_RETRY_AFTER] == NULL)
		return true;
	if (!sqlite_mysql_find_ids(work->me, work->plan, work->ids, IS_WAITING, &ids))
		return false;
	if (work->plan->subscription.schedule != NULL)
		return advance_schedule(work, ids);
	if (!rs_bind_due(&with, 0) || !rs_run_template(&with, template, ids, NULL))
		return false;
	work->changed = session->found;
	return true;
}

/* ----------------------------------------------------------------- the answer */

static json_t *
report_failure(sqlite_mysql *me)
{
	(void) sqlite_mysql_fail(me);
	if (me->db->session->is_in_doubt)
		json_object_set_new(me->error, "in_doubt", json_true());
	return NULL;
}

static json_t *
transact(action *work, bool (*apply)(rs_session *session, void *arg))
{
	rs_session *session = work->me->db->session;
	json_t *answer;

	work->keys = json_array();
	if (rs_transact(session, RS_TRIES, apply, work))
		answer = json_pack("{s:I}", "changed", (json_int_t) work->changed);
	else
		answer = report_failure(work->me);
	for (size_t i = 0; i < json_array_size(work->keys); i++)
		session->driver->unlock_key(session, json_string_value(json_array_get(work->keys, i)));
	json_decref(work->keys);
	if (apply == cancel && answer != NULL)
		(void) rs_sweep_marks(session, work->plan->table.name, NULL);
	return answer;
}

json_t *
sqlite_mysql_act(sqlite_mysql *me, question asked, const char *name, const char *text)
{
	static bool (*const steps[QUESTION_COUNT])(rs_session * session, void *arg) = {
		[DO_RUN] = run_now, [DO_CANCEL] = cancel,   [DO_INTERRUPT] = interrupt,
		[DO_RETRY] = retry, [DO_REDRIVE] = redrive, [DO_REDRIVE_ALL] = redrive_all};
	action work = {.me = me};
	json_t *choice = NULL;
	json_t *answer;

	me->db->session->is_in_doubt = false;
	if (asked == DO_PAUSE || asked == DO_RESUME)
	{
		if ((asked == DO_PAUSE ? ruststream_pause : ruststream_resume)(me->db, name) !=
			RUSTSTREAM_OK)
			return report_failure(me);
		return json_object();
	}
	if (steps[asked] == NULL)
		return source_error(ONLY_POSTGRES, NULL);
	work.plan = sqlite_mysql_subscription(me, name);
	if (work.plan == NULL)
		return sqlite_mysql_fail(me);
	if (asked == DO_INTERRUPT)
		choice = json_pack("{s:[o]}", "ids", text_json(text));
	else if (asked == DO_RUN)
		work.only_retry = text != NULL;
	else if (text != NULL)
		choice = json_loads(text, 0, NULL);
	work.ids = json_object_get(choice, "ids");
	work.only_dead = json_is_true(json_object_get(choice, "only_dead"));
	answer = transact(&work, steps[asked]);
	json_decref(choice);
	return answer;
}
