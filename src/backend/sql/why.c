/*-------------------------------------------------------------------------
 *
 * why.c
 *	  ruststream.why: say why a task waits, and what to do about it.
 *
 * The end of this file lists the causes, in the order in which a user must fix them.  The first
 * cause that applies is the answer.  If several subscriptions could take the task, the
 * subscription whose cause is latest in the list provides the answer.
 *
 * The task is read directly through an index, because a query would run the code that users have
 * attached to the table.  Only the policies and the order of a group need a query.  It runs as
 * the subscription's owner, like a claim.  Queries about other sessions run as the caller, so
 * the server's views apply their usual visibility rules.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/compat.h"
#include "backend/delivery/delivery.h"
#include "backend/sql/holder.h"
#include "backend/sql/look.h"
#include "backend/sql/task.h"

#include "access/table.h"
#include "funcapi.h"
#include "storage/procarray.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rls.h"

PG_FUNCTION_INFO_V1(rs_sql_why);

typedef struct Why
{
	Oid relid;
	char *label;          /* of the table */
	const RsQueue *queue; /* NULL: another session has locked the table */
	bool sees_all;        /* the caller may read every row of the table */
	List *rows;           /* the subscriptions that the caller may see */
	Oid locked;           /* another session has locked this table or index */
	RsTask task;
	bool is_first; /* another task waits for this one */

	/* One of the subscriptions that could take it; NULL: there is none. */
	const RsRow *row;
	char *name;
	bool is_member; /* the caller is a member of its owner */
	RsSubscription *subscription;
	RsPlans *plans;
	ErrorData *problem;
	bool is_visible; /* its owner sees the task */
	Datum first;     /* the task of the same group or partition key that goes first */
	bool has_first;

	/* The answer. */
	int cause;
	char *sentence;
	char *remedy; /* SQL; NULL: there is nothing to do */
} Why;

static void explain(Why *why);

/* Fill in the answer; returns true. */
static bool
answer(Why *why, char *sentence, char *remedy)
{
	why->sentence = sentence;
	why->remedy = remedy;
	return true;
}

/* Return true if the caller may read every row of a table. */
static bool
reads_all(Oid relid)
{
	return rs_owns_table(relid) ||
		   (pg_class_aclcheck(relid, GetUserId(), ACL_SELECT) == ACLCHECK_OK &&
			check_enable_rls(relid, GetUserId(), true) != RLS_ENABLED);
}

/* Return a time in the caller's time zone, to the second. */
static char *
time_text(TimestampTz time)
{
	return OidOutputFunctionCall(F_TIMESTAMPTZ_OUT,
								 TimestampTzGetDatum(time - time % USECS_PER_SEC));
}

/* Return a statement that sets a column of the task. */
static char *
set_column(const Why *why, rs_role role, const char *value)
{
	return psprintf("UPDATE %s SET %s = %s WHERE %s = %s", why->label,
					quote_identifier(why->queue->table.column[role]), value,
					quote_identifier(why->queue->table.column[RS_ROLE_ID]),
					quote_literal_cstr(why->task.id_text));
}

/* Report that a session holds a lock.  The remedy is to end that session. */
static bool
answer_locked(Why *why, const RsHolder *holder, const char *what)
{
	if (holder->is_own != NULL)
		return answer(why, psprintf("Your own transaction has locked %s.", what), "COMMIT");
	if (holder->pid == NULL)
		return answer(why,
					  psprintf("The prepared transaction \"%s\" has locked %s.", holder->gid, what),
					  psprintf("ROLLBACK PREPARED %s", quote_literal_cstr(holder->gid)));
	return answer(why,
				  psprintf("Process %s has locked %s (it is a session%s).", holder->pid, what,
						   holder->details),
				  psprintf("SELECT pg_terminate_backend(%s)", holder->pid));
}

/* ------------------------------------------------- looking at it like a claim */

/* Called as the owner of the subscription. */
static void
look(RsSubscription *subscription, void *arg)
{
	Why *why = arg;
	RsTask *task = &why->task;
	MemoryContext context = CurrentMemoryContext;
	RsValues values;

	why->subscription = subscription;
	why->plans = rs_plans_create(&subscription->queue, NULL, context);
	SPI_connect();
	MemoryContextSwitchTo(context);
	rs_values_init(&values);
	rs_value_set(&values, RS_PARAM_ID, task->id);
	rs_value_set(&values, RS_PARAM_NOW, TimestampTzGetDatum(GetCurrentTimestamp()));
	if (task->group != NULL)
		rs_value_set(&values, RS_PARAM_GROUP, CStringGetTextDatum(task->group));
	if (subscription->set_aside_count > 0)
		rs_value_set(&values, RS_PARAM_ASIDE, subscription->set_aside_array);
	why->is_visible = rs_execute(why->plans, RS_OP_VISIBLE, &values) > 0;
	if (task->series_text != NULL)
	{
		bool isnull;

		rs_value_set(&values, rs_series_parameter(&subscription->queue.table), task->series);
		if (rs_query(why->plans, RS_OP_SERIES_FIRST, &values) > 0)
		{
			why->first = rs_fetch(0, 1, subscription->queue.type[RS_ROLE_ID], &isnull);
			why->has_first = !isnull;
		}
	}
	SPI_finish();
}

/* Fill in the members that depend on the subscription. */
static void
choose_subscription(Why *why, const RsRow *row)
{
	why->row = row;
	why->name = TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_NAME));
	why->is_member = has_privs_of_role(GetUserId(), rs_subscription_owner(row));
	if (!rs_subscription_is_copied(row))
		why->problem = rs_look(row, look, why, &why->locked);
	if (why->plans != NULL)
		rs_plans_free(why->plans);
}

/* ---------------------------------------------------------- causes: the task itself */

static bool
is_table_locked(Why *why)
{
	Oid relid = OidIsValid(why->locked) ? why->locked : why->relid;
	RsHolder holder;

	if (rs_find_holder(RS_LOCK_RELATION, relid, &holder))
		return answer_locked(why, &holder, rs_relation_label(relid));
	return (why->queue == NULL || OidIsValid(why->locked)) &&
		   answer(why, "Another session had locked the table. Ask again.", NULL);
}

static bool
is_uncommitted(Why *why)
{
	RsHolder holder;

	/* Policies cannot be checked for an uncommitted row. */
	if (!why->sees_all || !why->task.found || !TransactionIdIsInProgress(why->task.writer) ||
		!rs_find_holder(RS_LOCK_TRANSACTION, why->task.writer, &holder))
		return false;
	if (holder.is_own != NULL)
		return answer(why, psprintf("Your own transaction has written task %s.", why->task.id_text),
					  "COMMIT");
	if (holder.pid == NULL)
		return answer(why,
					  psprintf("The prepared transaction \"%s\" has inserted task %s.", holder.gid,
							   why->task.id_text),
					  psprintf("COMMIT PREPARED %s", quote_literal_cstr(holder.gid)));
	return answer(why,
				  psprintf("Process %s has inserted task %s and has not committed. It is a "
						   "session%s. Run the remedy in that session.",
						   holder.pid, why->task.id_text, holder.details),
				  "COMMIT");
}

/* Report when and why the task became a dead letter, according to its headers. */
static bool
answer_dead_letter(Why *why, const char *place, const char *source)
{
	char *answers[RS_MAX_ANSWERS] = {NULL};

	if (why->task.headers != NULL)
		(void) rs_ask("SELECT ' since ' || ($2::json ->> 'ruststream-dead-lettered-at'),"
					  " ': ' || ($2::json ->> 'ruststream-reason')",
					  0, why->task.headers, answers);
	return answer(why,
				  psprintf("Task %s has been a dead letter in %s%s%s.", why->task.id_text, place,
						   answers[0] != NULL ? answers[0] : "",
						   answers[1] != NULL ? answers[1] : ""),
				  psprintf("SELECT ruststream.redrive(%s, id => %s)", quote_literal_cstr(source),
						   quote_literal_cstr(why->task.id_text)));
}

static bool
is_dead_letter(Why *why)
{
	ListCell *cell;

	/* A subscription may read the dead letters of another one. */
	if (why->row != NULL)
		return false;
	foreach (cell, why->rows)
	{
		const RsRow *row = lfirst(cell);

		if (!rs_row_isnull(row, RS_SUBSCRIPTION_DEAD_LETTER_GROUP) && why->sees_all &&
			why->task.group != NULL)
		{
			char *group = TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_DEAD_LETTER_GROUP));

			if (strcmp(group, why->task.group) == 0)
				return answer_dead_letter(why, psprintf("group \"%s\"", group), group);
		}
		if (!rs_row_isnull(row, RS_SUBSCRIPTION_DEAD_LETTER_TABLE) && !why->task.found)
		{
			Oid table = DatumGetObjectId(rs_row_get(row, RS_SUBSCRIPTION_DEAD_LETTER_TABLE));

			if (reads_all(table) && rs_task_find_dead(why->queue, table, &why->task, &why->locked))
				return answer_dead_letter(why, psprintf("table %s", rs_relation_label(table)),
										  rs_relation_label(table));
		}
	}
	return false;
}

static bool
is_gone(Why *why)
{
	if (why->task.found && (why->sees_all || why->is_visible))
		return false;
	return answer(why,
				  psprintf("There is no task %s. It has finished and was deleted, or it was "
						   "never committed%s.",
						   why->task.id_text, why->sees_all ? "" : ", or you may not see it"),
				  NULL);
}

static bool
is_finished(Why *why)
{
	return why->task.processed_at != 0 &&
		   answer(why,
				  psprintf("Task %s finished at %s. The remedy runs it again.", why->task.id_text,
						   time_text(why->task.processed_at)),
				  set_column(why, RS_ROLE_PROCESSED_AT, "NULL"));
}

static bool
has_no_subscription(Why *why)
{
	const char *group = why->task.group;

	if (why->row != NULL)
		return false;
	if (group == NULL && why->queue->table.column[RS_ROLE_GROUP] != NULL && why->rows != NIL)
		return answer(
			why, psprintf("Task %s has no group, so no subscription reads it.", why->task.id_text),
			set_column(why, RS_ROLE_GROUP,
					   quote_literal_cstr(rs_subscription_group(linitial(why->rows)))));
	return answer(why,
				  psprintf("No subscription reads %s%s. Write your function in place of "
						   "\"handler\".",
						   group != NULL ? "group " : "", group != NULL ? group : why->label),
				  psprintf("SELECT ruststream.subscribe(%s, %s, 'handler')",
						   quote_literal_cstr(group != NULL ? group : why->queue->table.name),
						   quote_literal_cstr(why->label)));
}

static bool
is_running(Why *why)
{
	char *answers[RS_MAX_ANSWERS];
	RsHolder holder;

	if (rs_ask("SELECT w.pid, date_trunc('second', w.delivery_since) FROM "
			   "ruststream.internal_workers() AS w"
			   " WHERE w.subscription_id = $1 AND w.row_id = $2",
			   DatumGetInt32(rs_row_get(why->row, RS_SUBSCRIPTION_ID)), why->task.id_text, answers))
		return answer(why,
					  psprintf("Task %s has been running in process %s since %s.",
							   why->task.id_text, answers[0], answers[1]),
					  NULL);
	return TransactionIdIsValid(why->task.locker) &&
		   rs_find_holder(RS_LOCK_TRANSACTION, why->task.locker, &holder) &&
		   holder.is_worker != NULL &&
		   answer(why,
				  psprintf("Process %s has claimed task %s together with others, and runs "
						   "them now.",
						   holder.pid, why->task.id_text),
				  NULL);
}

/* ---------------------------------------------------------- causes: the subscription */

static char *
resume(const Why *why)
{
	return psprintf("SELECT ruststream.resume(%s)", quote_literal_cstr(why->name));
}

static bool
is_copied(Why *why)
{
	return rs_subscription_is_copied(why->row) &&
		   answer(why,
				  psprintf("Subscription %s was made in another database, of which this is a "
						   "copy.",
						   why->name),
				  resume(why));
}

static bool
is_paused(Why *why)
{
	return DatumGetBool(rs_row_get(why->row, RS_SUBSCRIPTION_PAUSED)) &&
		   answer(why, psprintf("Subscription %s is paused.", why->name), resume(why));
}

/* Return the statement of a hint such as "Run CREATE INDEX ..", or else the hint. */
static char *
remedy_of(const char *hint)
{
	char *remedy;

	if (hint == NULL)
		return NULL;
	remedy = pstrdup(strncmp(hint, "Run ", 4) == 0 ? hint + 4 : hint);
	if (!isupper((unsigned char) remedy[0]) || !isupper((unsigned char) remedy[1]))
		return pstrdup(hint);
	if (remedy[strlen(remedy) - 1] == '.')
		remedy[strlen(remedy) - 1] = '\0';
	return remedy;
}

static bool
is_broken(Why *why)
{
	const ErrorData *problem = why->problem;
	/* After the load, errors can come from users' code.  Never offer its hints as a remedy. */
	bool is_ours = problem != NULL && why->subscription == NULL;
	char *answers[RS_MAX_ANSWERS];

	if (problem == NULL &&
		!rs_ask(
			"SELECT c.broken FROM ruststream.internal_counters() AS c WHERE c.subscription_id = $1"
			" AND c.broken NOT LIKE 'waiting for a worker slot%'",
			DatumGetInt32(rs_row_get(why->row, RS_SUBSCRIPTION_ID)), NULL, answers))
		return false;
	if (!why->is_member)
		return answer(
			why,
			psprintf("Subscription %s cannot deliver. Its owner can see the reason.", why->name),
			NULL);
	return answer(why,
				  psprintf("Subscription %s cannot deliver: %s.", why->name,
						   problem != NULL ? problem->message : answers[0]),
				  is_ours ? remedy_of(problem->hint) : NULL);
}

static bool
is_hidden(Why *why)
{
	char *owner;

	if (why->is_visible)
		return false;
	owner = GetUserNameFromId(why->subscription->owner, false);
	return answer(why,
				  psprintf("A row-level security policy of %s hides task %s from %s, the owner "
						   "of subscription %s.",
						   why->label, why->task.id_text, owner, why->name),
				  psprintf("CREATE POLICY %s ON %s TO %s USING (true)", quote_identifier(why->name),
						   why->label, quote_identifier(owner)));
}

static bool
is_set_aside(Why *why)
{
	const RsSubscription *subscription = why->subscription;

	for (int i = 0; i < subscription->set_aside_count; i++)
	{
		if (strcmp(rs_datum_text(subscription->set_aside[i], subscription->queue.type[RS_ROLE_ID]),
				   why->task.id_text) == 0)
			return answer(why,
						  psprintf("Task %s was set aside, because its deliveries kept ending "
								   "their process. Fix the handler first.",
								   why->task.id_text),
						  resume(why));
	}
	return false;
}

/* Return true if workers outside the server claim the tasks. */
static bool
is_claimed(const Why *why)
{
	return !OidIsValid(why->subscription->handler.function);
}

static bool
has_no_workers(Why *why)
{
	if (RecoveryInProgress())
		return answer(why, "This server is a standby. The primary runs the tasks.", NULL);
	if (is_claimed(why))
		return false;
	if (why->subscription->workers == 0)
		return answer(why, psprintf("Subscription %s has no workers.", why->name),
					  psprintf("CALL ruststream.drain(%s)", quote_literal_cstr(why->name)));
	if (!rs_preloaded())
	{
		const char *libraries = GetConfigOption("shared_preload_libraries", true, false);

		return answer(why,
					  "The server has no workers, because it has not loaded the library. "
					  "Restart it after the remedy.",
					  psprintf("ALTER SYSTEM SET shared_preload_libraries = %s%sruststream",
							   libraries != NULL ? libraries : "",
							   libraries != NULL && libraries[0] != '\0' ? ", " : ""));
	}
	return !rs_workers_enabled &&
		   answer(why, "The setting ruststream.workers is off.",
				  "ALTER SYSTEM SET ruststream.workers = on; SELECT pg_reload_conf()");
}

/* ------------------------------------------------------------- causes: other tasks */

static bool
is_locked(Why *why)
{
	RsHolder holder;

	return TransactionIdIsValid(why->task.locker) &&
		   rs_find_holder(RS_LOCK_TRANSACTION, why->task.locker, &holder) &&
		   answer_locked(why, &holder, psprintf("task %s", why->task.id_text));
}

static bool
is_leased(Why *why)
{
	return why->task.locked_until > GetCurrentTimestamp() &&
		   answer(why,
				  psprintf("A worker or another client has leased task %s until %s. If it is "
						   "gone, the remedy ends the lease.",
						   why->task.id_text, time_text(why->task.locked_until)),
				  set_column(why, RS_ROLE_LOCKED_UNTIL, "NULL"));
}

/* Explain the task that goes first, whose end or remedy lets this one start. */
static bool
answer_behind(Why *why, Datum id, const char *what)
{
	Why first = *why;

	first.is_first = true;
	rs_task_find(first.queue, id, &first.task, &first.locked);
	explain(&first);
	return answer(why,
				  psprintf("Task %s waits for task %s, which has the same %s. %s",
						   why->task.id_text, first.task.id_text, what, first.sentence),
				  first.remedy);
}

/* Report the session that has locked this name, if any.  For a worker, explain its task instead. */
static bool
is_name_locked(Why *why, const RsGuard *guard, const char *what)
{
	uint64 hash = (uint64) guard->tags[0].locktag_field2 << 32 | guard->tags[0].locktag_field3;
	RsHolder holder;

	if (!rs_find_holder(RS_LOCK_NAME, (int64) hash, &holder))
		return false;
	if (holder.is_worker == NULL)
		return answer_locked(why, &holder, psprintf("the %s of task %s", what, why->task.id_text));
	if (holder.task != NULL && atooid(holder.queue) == why->relid)
		return answer_behind(why, rs_task_id(why->queue, holder.task), what);
	if (holder.task != NULL)
		return answer(why,
					  psprintf("Task %s waits for task %s of %s, which has the same %s and runs in "
							   "process %s.",
							   why->task.id_text, holder.task,
							   rs_relation_label(atooid(holder.queue)), what, holder.pid),
					  NULL);
	return answer(why, psprintf("Process %s runs another task with the same %s.", holder.pid, what),
				  NULL);
}

static bool
is_behind(Why *why, rs_series series, const char *what)
{
	RsGuard guard = {0};

	if (why->is_first || why->task.series_text == NULL ||
		rs_table_series(&why->queue->table) != series)
		return false;
	rs_guard_add_series(&guard, why->queue, why->task.series_text);
	if (is_name_locked(why, &guard, what))
		return true;
	return why->has_first && !why->subscription->coalesce &&
		   strcmp(rs_datum_text(why->first, why->queue->type[RS_ROLE_ID]), why->task.id_text) !=
			   0 &&
		   answer_behind(why, why->first, what);
}

static bool
is_behind_in_group(Why *why)
{
	return is_behind(why, RS_SERIES_GROUP, "FIFO group");
}

static bool
is_behind_in_key(Why *why)
{
	return is_behind(why, RS_SERIES_PARTITION_KEY, "partition key");
}

static bool
is_key_locked(Why *why)
{
	RsGuard guard = {0};

	if (why->is_first || why->task.lock_key == NULL)
		return false;
	rs_guard_add(&guard, why->task.lock_key);
	return is_name_locked(why, &guard, "lock key");
}

/* ------------------------------------------------------------------ causes: time */

/* Say when and why the last delivery failed, if that is known. */
static const char *
last_failure(const Why *why)
{
	char *answers[RS_MAX_ANSWERS];

	return rs_ask(
			   "SELECT concat(' It failed at ', date_trunc('second', f.at), ': ', f.message) FROM "
			   "ruststream.failure AS f"
			   " WHERE f.queue = $1::oid AND f.id = $2 ORDER BY f.at DESC LIMIT 1",
			   why->relid, why->task.id_text, answers)
			   ? answers[0]
			   : "";
}

static bool
is_not_due(Why *why)
{
	bool is_schedule = why->relid == rs_objects(false)->schedule;

	return why->task.retry_after > GetCurrentTimestamp() &&
		   answer(why,
				  psprintf("Task %s is not due until %s.%s", why->task.id_text,
						   time_text(why->task.retry_after), last_failure(why)),
				  is_schedule
					  ? psprintf("SELECT ruststream.run_now(%s)", quote_literal_cstr(why->name))
					  : set_column(why, RS_ROLE_RETRY_AFTER, "now()"));
}

/* The worker skips the failed row for a while, but another session can claim it. */
static bool
has_failed(Why *why)
{
	const char *failure =
		why->queue->table.column[RS_ROLE_RETRY_AFTER] == NULL ? last_failure(why) : "";

	return failure[0] != '\0' &&
		   answer(why,
				  psprintf("Its worker tries task %s again after the retry delay of "
						   "subscription %s.%s",
						   why->task.id_text, why->name, failure),
				  psprintf("CALL ruststream.drain(%s)", quote_literal_cstr(why->name)));
}

static bool
waits_for_slot(Why *why)
{
	char *answers[RS_MAX_ANSWERS];

	return rs_ask("SELECT c.broken FROM ruststream.internal_counters() AS c"
				  " WHERE c.subscription_id = $1 AND c.broken LIKE 'waiting for a worker slot%'",
				  why->subscription->id, NULL, answers) &&
		   answer(
			   why,
			   psprintf("All worker processes of the server are busy. Raise max_worker_processes "
						"or ruststream.max_workers, or run the tasks of subscription %s in a "
						"session.",
						why->name),
			   psprintf("CALL ruststream.drain(%s)", quote_literal_cstr(why->name)));
}

static bool
has_busy_workers(Why *why)
{
	int workers = why->subscription->workers;
	char *answers[RS_MAX_ANSWERS];

	if (is_claimed(why) ||
		!rs_ask("SELECT count(*), min(date_trunc('second', w.delivery_since))"
				" FROM ruststream.internal_workers() AS w"
				" WHERE w.subscription_id = $1 AND w.delivery_since IS NOT NULL",
				why->subscription->id, NULL, answers) ||
		atoi(answers[0]) < workers)
		return false;
	return answer(
		why,
		psprintf("All %d workers of subscription %s are busy with other tasks, one of them "
				 "since %s.",
				 workers, why->name, answers[1]),
		psprintf("SELECT ruststream.alter_subscription(%s, workers => %d)",
				 quote_literal_cstr(why->name), workers + 1));
}

static bool
is_ready(Why *why)
{
	return answer(why,
				  psprintf("Task %s is due. A worker%s takes it after the tasks ahead of it.",
						   why->task.id_text,
						   is_claimed(why) ? " that calls ruststream.claim" : ""),
				  NULL);
}

/* --------------------------------------------------------------------------- why */

/* The causes, in the order in which to fix them.  From is_running on, they need a subscription. */
static const struct
{
	const char *word;
	bool (*applies)(Why *why);
} causes[] = {
	{"table_locked", is_table_locked},
	{"uncommitted", is_uncommitted},
	{"dead_letter", is_dead_letter},
	{"gone", is_gone},
	{"finished", is_finished},
	{"no_subscription", has_no_subscription},
	{"running", is_running},
	{"copied", is_copied},
	{"paused", is_paused},
	{"broken", is_broken},
	{"hidden", is_hidden},
	{"set_aside", is_set_aside},
	{"no_workers", has_no_workers},
	{"locked", is_locked},
	{"leased", is_leased},
	{"group", is_behind_in_group},
	{"not_due", is_not_due},
	{"partition_key", is_behind_in_key},
	{"lock_key", is_key_locked},
	{"failed", has_failed},
	{"no_slot", waits_for_slot},
	{"busy", has_busy_workers},
	{"ready", is_ready},
};

static void
explain(Why *why)
{
	why->cause = 0;
	while (!causes[why->cause].applies(why))
		why->cause++;
}

/*
 * Return the queue's subscriptions that the caller may see.  A caller that may read the whole
 * table sees all of them.  Other callers must be members of the subscription's owner.
 */
static List *
known_subscriptions(const Why *why)
{
	List *rows = rs_catalog_find(rs_objects(false)->subscription, RS_SUBSCRIPTION_QUEUE, F_OIDEQ,
								 ObjectIdGetDatum(why->relid));
	List *result = NIL;
	ListCell *cell;

	foreach (cell, rows)
	{
		if (why->sees_all || has_privs_of_role(GetUserId(), rs_subscription_owner(lfirst(cell))))
			result = lappend(result, lfirst(cell));
	}
	if (!why->sees_all && result == NIL)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("permission denied for table %s", why->label),
				errhint("Use a role that is a member of the owner of the table or of one of its "
						"subscriptions."));
	return result;
}

static bool
reads_task(const RsRow *row, const Why *why)
{
	const char *group = rs_subscription_group(row);

	if (!why->task.found)
		return false;
	if (why->queue->table.column[RS_ROLE_GROUP] == NULL)
		return true;
	if (why->task.group == NULL)
		return false;
	if (strcmp(group, "*") != 0)
		return strcmp(group, why->task.group) == 0;
	return rs_row_isnull(row, RS_SUBSCRIPTION_DEAD_LETTER_GROUP) ||
		   strcmp(TextDatumGetCString(rs_row_get(row, RS_SUBSCRIPTION_DEAD_LETTER_GROUP)),
				  why->task.group) != 0;
}

/* Explain the task for each subscription that reads it, and keep the one closest to running it. */
static void
find_cause(Why *why)
{
	Why task = *why;
	ListCell *cell;

	why->cause = -1;
	foreach (cell, task.rows)
	{
		Why each = task;

		if (!reads_task(lfirst(cell), &task))
			continue;
		choose_subscription(&each, lfirst(cell));
		explain(&each);
		if (each.cause > why->cause)
			*why = each;
	}
	if (why->cause < 0)
		explain(why);
}

/*
 * ruststream.why(queue regclass, id text) returns (explanation, cause, remedy).  Errors: 42704 not
 * a queue; 42501 the caller may not read the table, and is not a member of its owner or of a
 * subscription's owner; 22P02 the id is not valid for its type; any error of a table that no
 * longer fits its description.
 */
Datum
rs_sql_why(PG_FUNCTION_ARGS)
{
	Why why = {.relid = PG_GETARG_OID(0)};
	RsQueue queue;
	Relation relation;
	TupleDesc descriptor;
	Datum values[3];
	bool nulls[3] = {false};

	if (get_call_result_type(fcinfo, NULL, &descriptor) != TYPEFUNC_COMPOSITE)
		elog(ERROR, "return type must be a row type");
	(void) rs_queue_row_of(why.relid);
	why.label = rs_relation_label(why.relid);
	why.sees_all = reads_all(why.relid);
	why.rows = known_subscriptions(&why);

	relation = rs_open_without_waiting(why.relid, &why.locked);
	if (relation != NULL)
	{
		table_close(relation, NoLock);
		rs_queue_load(why.relid, &queue);
		why.queue = &queue;
		rs_task_find(&queue, rs_task_id(&queue, text_to_cstring(PG_GETARG_TEXT_PP(1))), &why.task,
					 &why.locked);
		find_cause(&why);
	}
	else
		explain(&why);

	values[0] = CStringGetTextDatum(why.sentence);
	values[1] = CStringGetTextDatum(causes[why.cause].word);
	nulls[2] = why.remedy == NULL;
	values[2] = nulls[2] ? (Datum) 0 : CStringGetTextDatum(why.remedy);
	PG_RETURN_DATUM(HeapTupleGetDatum(heap_form_tuple(BlessTupleDesc(descriptor), values, nulls)));
}
