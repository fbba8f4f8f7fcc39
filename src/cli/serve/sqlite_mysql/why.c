/*-------------------------------------------------------------------------
 *
 * why.c
 *	  Say why a task of SQLite, MySQL or MariaDB waits or how it ended, and what to do about it.
 *
 * The causes have the same names as in ruststream.why.  The array "causes" lists them in the order
 * in which a user must fix them.  If several subscriptions could take the task, each has its own
 * cause.  We report the cause that comes latest in the array, because that subscription is closest
 * to delivering the task.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/inquiry.h"
#include "cli/serve/sqlite_mysql/rows.h"
#include "cli/serve/sqlite_mysql/why.h"
#include "core/holder_client.h"
#include "core/template.h"

#include <string.h>

#define IF_LATER(role, value)                                                                      \
	"[" role ":CASE WHEN {" value "} > {" value ":now} THEN CAST({" role "} AS CHAR) END][!" role  \
	":NULL]"

/* The unfinished tasks of the subscription, in claim order. */
#define UNFINISHED                                                                                 \
	"FROM {table}{index} WHERE TRUE[group: AND {group} = :group][processed_at: AND "               \
	"{processed_at} IS NULL]"
#define SAME_KEY "{partition_key} = (SELECT {partition_key} FROM {table} WHERE {id} = :id)"

static void explain(inquiry *why);

/* Store the answer.  Return true, which a function of causes[] passes on. */
static bool
answer(inquiry *why, const char *sentence, const char *remedy)
{
	why->sentence = sentence;
	why->remedy = remedy;
	return true;
}

static json_t *
find_row(inquiry *why, const char *names, const char *template)
{
	return first_row(sqlite_mysql_find(why->me, why->plan, names, template, why->key));
}

/* Take the id of the row that the console lists under this text.  Return false if there is none. */
static bool
take_listed_id(inquiry *why, const char *id)
{
	json_t *texts = json_pack("[o]", text_json(id));
	rs_ids found = {0};

	if (!sqlite_mysql_find_ids(why->me, why->plan, texts, "TRUE", &found))
		(void) sqlite_mysql_fail(why->me);
	json_decref(texts);
	if (found.count == 0)
		return false;
	why->key = found.id[0];
	why->id = sqlite_mysql_id_text(why->me, &why->key);
	return true;
}

/* Return the task's id as the workers write it into our tables. */
static const char *
recorded_id(inquiry *why)
{
	return sqlite_mysql_recorded_id(why->me, why->plan, why->id);
}

static void
read_task(inquiry *why, const char *id)
{
	/* clang-format off */
	static const char template[] =
		"SELECT " ID_TEXT ", " COLUMN("group") ", " COLUMN("partition_key") ", "
		HEADERS ", " COLUMN("processed_at") ", " IF_LATER("retry_after", "due") ", "
		IF_LATER("locked_until", "lease") ", " COLUMN("attempt")
		", [processed_at:CASE WHEN {processed_at} IS NOT NULL THEN " OUTCOME " END][!processed_at:NULL]"
		", [advisory_lock:CAST({key} AS CHAR)][!advisory_lock:NULL], {id}"
		" FROM {table} AS ruststream_row WHERE {id} = :id";
	/* clang-format on */
	bool fits = true;
	bool is_listed;

	why->id = id;
	why->key = rs_text(id);
	if (!sqlite_mysql_check_id(why->me, why->plan, id, &fits))
		(void) sqlite_mysql_fail(why->me);
	why->has_invalid_id = !fits;
	if (!fits)
		return;
	is_listed = take_listed_id(why, id);
	why->task = find_row(
		why, "id,group,partition_key,headers,ended,due,lease,attempt,state,lock_key,stored_id",
		template);
	if (is_listed)
		return;
	/* For MySQL, the text "12x" equals the number 12. */
	why->has_invalid_id = json_is_integer(json_object_get(why->task, "stored_id")) &&
						  !is_equal(text_of(why->task, "id"), id);
	if (why->has_invalid_id)
		why->task = NULL;
	/* The row has an id that is not UTF-8 with escapes, so further queries would not find that. */
	if (text_of(why->task, "id") != NULL && rs_is_utf8(id, strlen(id)))
		why->id = text_of(why->task, "id");
}

/* --------------------------------------------------------- the task itself */

static bool
is_uncommitted(inquiry *why)
{
	const char *who;

	if (why->task != NULL || why->has_invalid_id)
		return false;
	who = sqlite_mysql_inserter(why->me, why->plan, why->key).who;
	if (who == NULL)
		return false;
	return answer(
		why,
		PRINT("%s has inserted task %s and has not committed. Run the remedy in that session.", who,
			  why->id),
		"COMMIT");
}

/* Return the time in a row's JSON member, or NULL.  --json prints the sentences that it is for. */
static const char *
time_of(inquiry *why, const json_t *row, const char *name)
{
	return rs_time_for_programs(why->me->db->session, &why->me->arena, text_of(row, name));
}

/* Return the prefix followed by the text, or "" if the text is NULL. */
static const char *
if_known(inquiry *why, const char *prefix, const char *text)
{
	if (text == NULL)
		return "";
	return PRINT("%s%s", prefix, text);
}

static bool
is_gone(inquiry *why)
{
	const char *deletion = "It was deleted";
	const json_t *row;

	if (why->task != NULL)
		return false;
	row = first_row(sqlite_mysql_query(why->me, "ms",
									   "SELECT retention_ms FROM ruststream_queue WHERE name = ?",
									   why->queue, NULL));
	if (!rs_table_keeps_ended(&why->plan->table))
		deletion = "It was deleted when it ended";
	else if (json_is_integer(json_object_get(row, "ms")))
		deletion = PRINT("It has ended and was deleted after the retention of %.10g s",
						 json_number_value(json_object_get(row, "ms")) / 1000);
	return answer(
		why, PRINT("There is no task %s. %s, or it was never committed.", why->id, deletion), NULL);
}

/* Return a failure's message, with the failed statement of an SQL handler. */
static const char *
error_of(inquiry *why, const json_t *failure)
{
	if (text_of(failure, "context") == NULL)
		return text_of(failure, "message");
	return PRINT("%s (in %s)", text_of(failure, "message"), text_of(failure, "context"));
}

/* Answer with the story of an ended task: its time, attempts, reason and last error. */
static bool
answer_ended(inquiry *why, const char *state, const char *verb, const char *advice,
			 const char *remedy)
{
	const json_t *failure =
		first_row(sqlite_mysql_last_failure(why->me, why->queue, recorded_id(why)));
	json_t *task = json_copy(why->task); /* the next subscription needs the original */
	const char *attempts = "";
	const char *reason = "";
	const char *error = "";
	long long count;

	json_object_set_new(task, "state", json_string(state));
	sqlite_mysql_describe(why->plan, task, failure);
	count = json_integer_value(json_object_get(task, "attempts"));
	if (count > 0)
		attempts = PRINT(", after %lld attempt%s", count, count == 1 ? "" : "s");
	if (text_of(task, "reason") != NULL &&
		!is_equal(text_of(task, "reason"), text_of(failure, "message")))
		reason = PRINT(" Reason: %s.", text_of(task, "reason"));
	if (failure != NULL)
		error =
			PRINT(" Last error, at %s: %s.", time_of(why, failure, "at"), error_of(why, failure));
	(void) answer(why,
				  PRINT("Task %s %s%s%s.%s%s%s", why->id, verb,
						if_known(why, " at ", time_of(why, task, "ended")), attempts, reason, error,
						advice),
				  remedy);
	json_decref(task);
	return true;
}

static bool
answer_dead(inquiry *why, const char *verb)
{
	return answer_ended(why, "dead", verb, " Fix the cause and redrive it, or cancel it.",
						sqlite_mysql_command(why->me, "redrive", why->queue, why->id));
}

static bool
is_dead(inquiry *why)
{
	return is_equal(text_of(why->task, "state"), "dead") && answer_dead(why, "died");
}

static bool
is_dead_letter(inquiry *why)
{
	const char *group = text_of(why->task, "group");

	/* If a subscription reads the dead-letter group, its rows are ordinary tasks. */
	if (why->subscription != NULL || find_member(why->subscriptions, "dead_letter", group) == NULL)
		return false;
	return answer_dead(why, PRINT("moved to the dead-letter group %s", group));
}

static bool
answer_finished(inquiry *why, const char *state)
{
	return answer_ended(why, state, PRINT("was %s", state), " The remedy runs it again.",
						remedy_reopen(why));
}

static bool
is_cancelled(inquiry *why)
{
	return is_equal(text_of(why->task, "state"), "cancelled") && answer_finished(why, "cancelled");
}

static bool
is_discarded(inquiry *why)
{
	return is_equal(text_of(why->task, "state"), "discarded") && answer_finished(why, "discarded");
}

/* The column has no CHECK, so any other outcome counts as completed. */
static bool
is_completed(inquiry *why)
{
	return text_of(why->task, "state") != NULL &&
		   answer_ended(why, "completed", "was completed", "", NULL);
}

static bool
has_no_subscription(inquiry *why)
{
	const char *group = text_of(why->task, "group");
	const char *known = text_of(first_row(why->subscriptions), "group");
	const char *unread = why->queue;
	const char *placeholder = "program in place of \"./handler\"";

	if (why->subscription != NULL)
		return false;
	if (group == NULL && known != NULL)
		return answer(why, PRINT("Task %s has no group, so no subscription reads it.", why->id),
					  remedy_set_group(why, known));
	if (group != NULL)
		unread = PRINT("group %s", group);
	if (why->plan->form == RS_FORM_ROW_LOCK)
		placeholder = "procedure in place of \"handle\"";
	return answer(why, PRINT("No subscription reads %s. Write your %s.", unread, placeholder),
				  remedy_subscribe(why, group));
}

/*
 * If a lock may block a handler, name its holder after this sentence.  We do not know the
 * connections of handlers, so the waiting session may be another one, and the answer has no remedy
 * that kills.
 */
static bool
answer_blocked(inquiry *why, const char *sentence)
{
	const char *who = sqlite_mysql_blocker(why->me).who;

	if (who == NULL)
		return false;
	return answer(why,
				  PRINT("%s %s holds a lock that blocks another session, which may be the handler. "
						"If so, end the holder's transaction.",
						sentence, who),
				  NULL);
}

static bool
is_running(inquiry *why)
{
	const json_t *worker = find_member(why->workers, "id", recorded_id(why));
	const char *sentence;

	if (worker == NULL)
		return false;
	sentence = PRINT("Task %s is running in worker %s.", why->id, text_of(worker, "worker"));
	return answer_blocked(why, sentence) || answer(why, sentence, NULL);
}

/* -------------------------------------------------------- the subscription */

static bool
is_paused(inquiry *why)
{
	assert(why->subscription != NULL); /* has_no_subscription comes earlier in causes[] */
	if (json_integer_value(json_object_get(why->subscription, "paused")) == 0)
		return false;
	return answer(why, PRINT("Subscription %s is paused.", why->name),
				  sqlite_mysql_command(why->me, "resume", why->name, NULL));
}

/* Return true and set *problem if a foreign key stops all workers, as status would report. */
static bool
finds_cascade(inquiry *why, const char **problem)
{
	rs_cascades known = {.keys.arena = &why->plan->arena};
	bool is_certain;

	return rs_deletes_without_consent(why->plan) &&
		   rs_explain_known_cascade(why->me->db->session, why->plan, &known, problem,
									&is_certain) &&
		   is_certain;
}

static bool
is_broken(inquiry *why)
{
	const json_t *worker = find_member(why->workers, "subscription", why->name);
	const char *problem = why->problem.message;
	const char *remedy = NULL;

	if (why->problem.code != RUSTSTREAM_OK)
	{
		for (rs_index index = 0; index < RS_FIRST_OPTIONAL_INDEX && remedy == NULL; index++)
		{
			/* If no statement can create the index, the problem is the whole answer. */
			if (!rs_missing_index(why->me->db->session, why->plan, index, &remedy))
				break;
		}
	}
	else if (is_equal(text_of(worker, "state"), "broken"))
		problem = text_of(worker, "explanation");
	else if (!finds_cascade(why, &problem))
		return false;
	return answer(why, PRINT("Subscription %s cannot deliver: %s.", why->name, problem), remedy);
}

static bool
has_no_workers(inquiry *why)
{
	if (find_member(why->workers, "subscription", why->name) != NULL)
		return false;
	return answer(
		why, PRINT("Task %s is due, but no worker serves subscription %s.", why->id, why->name),
		remedy_drain(why));
}

/* Return the name (host:pid:number) of the worker that holds SQLite's write lock, or NULL. */
static const char *
writing_worker(inquiry *why)
{
	const json_t *rows;

	if (why->table_holder.pid == 0)
		return NULL;
	rows = sqlite_mysql_query(why->me, "worker", "SELECT id FROM ruststream_worker WHERE id LIKE ?",
							  PRINT("%%:%d:%%", why->table_holder.pid), NULL);
	return text_of(first_row(rows), "worker");
}

static bool
has_busy_workers(inquiry *why)
{
	/* On SQLite, only one process can use advisory locks, so do not suggest a second process. */
	bool is_exclusive =
		why->me->db->driver->dialect == RS_DIALECT_SQLITE && why->plan->table.lock_key != NULL;
	const char *writer = writing_worker(why);

	if (writer != NULL)
		return answer(
			why, PRINT("Worker %s is writing, and SQLite allows one writer at a time.", writer),
			NULL);
	for (size_t i = 0; i < json_array_size(why->workers); i++)
	{
		const json_t *worker = json_array_get(why->workers, i);

		if (is_equal(text_of(worker, "subscription"), why->name) && text_of(worker, "id") == NULL)
			return false;
	}
	if (answer_blocked(why, PRINT("All workers of subscription %s are busy.", why->name)))
		return true;
	return answer(why,
				  PRINT("All workers of subscription %s are busy with other tasks. To add workers, "
						"increase its setting \"workers\" and restart the workers.",
						why->name),
				  is_exclusive ? NULL : remedy_drain(why));
}

/* --------------------------------------------------- locks and other tasks */

/*
 * If the lock has a holder, name the holder in the answer.  The holder may be a worker in a short
 * delivery.  is_running misses such workers, because the table ruststream_worker shows a delivery
 * only after it has run for a while.
 */
static bool
answer_locked(inquiry *why, holder found, const char *what)
{
	if (found.who == NULL)
		return false;
	return answer(why,
				  PRINT("%s has locked %s. It may finish soon, so ask again before you end it.",
						found.who, what),
				  found.remedy);
}

static bool
is_database_locked(inquiry *why)
{
	return writing_worker(why) == NULL && answer_locked(why, why->table_holder, "the database");
}

static bool
is_locked(inquiry *why)
{
	return answer_locked(why, sqlite_mysql_row_holder(why->me, why->plan, why->key),
						 PRINT("task %s", why->id));
}

/* There is no remedy, because clearing the lease of a live worker would run the task twice. */
static bool
is_leased(inquiry *why)
{
	const char *time = time_of(why, why->task, "lease");

	if (time == NULL)
		return false;
	return answer(
		why,
		PRINT("A worker has leased task %s until %s, and is running it unless it has crashed. "
			  "After a crash, the next worker takes over when the lease has expired.",
			  why->id, time),
		NULL);
}

/*
 * Return true if why->task has the same group or key as the task "other".  In that case, answer
 * that why->task waits for "other", and add the explanation for "other".  The argument "member"
 * names the field to compare: "group", "partition_key" or "lock_key".
 */
static bool
is_behind(inquiry *why, const json_t *other, const char *member, const char *what)
{
	inquiry first = *why;

	assert(!why->is_first); /* so explain() recurses only once */
	if (text_of(other, "id") == NULL || is_equal(text_of(other, "id"), why->id))
		return false;
	first.is_first = true;
	read_task(&first, text_of(other, "id"));
	if (!is_equal(text_of(first.task, member), text_of(why->task, member)))
		return false;
	explain(&first);
	return answer(why,
				  PRINT("Task %s waits for task %s, which has the same %s. %s", why->id, first.id,
						what, first.sentence),
				  first.remedy);
}

/* Apply is_behind to running and leased tasks, which go first regardless of their priority. */
static bool
is_behind_running(inquiry *why, const char *member, const char *what)
{
	/* The inner query makes the planner use the index on the leases. */
	static const char leased[] =
		"SELECT CAST({id} AS CHAR) FROM (SELECT {id}, [fifo:{group}][!fifo:{partition_key}]"
		" FROM {table} WHERE {locked_until} IS NOT NULL AND {lease} > {lease:now}"
		" LIMIT 1000) AS leased"
		" WHERE [fifo:{group} = :group][!fifo:" SAME_KEY "] LIMIT 1";

	for (size_t i = 0; i < json_array_size(why->workers); i++)
	{
		if (is_behind(why, json_array_get(why->workers, i), member, what))
			return true;
	}
	return rs_table_form(&why->plan->table) == RS_FORM_LEASE &&
		   is_behind(why, find_row(why, "id", leased), member, what);
}

static bool
is_behind_in_group(inquiry *why)
{
	static const char head[] = "SELECT CAST({id} AS CHAR) " UNFINISHED CLAIM_ORDER " LIMIT 1";

	if (why->is_first || !why->plan->table.fifo)
		return false;
	if (is_behind_running(why, "group", "FIFO group"))
		return true;
	return is_behind(why, find_row(why, "id", head), "group", "FIFO group");
}

static bool
is_behind_in_key(inquiry *why)
{
	/* The partition key may have no index, so search only the first 1,000 tasks. */
	static const char head[] =
		"SELECT CAST({id} AS CHAR) FROM (SELECT {id}, {partition_key}[priority:, {priority}]"
		"[retry_after:, {retry_after}] " UNFINISHED CLAIM_ORDER
		" LIMIT 1000) AS front WHERE " SAME_KEY "[retry_after: AND {due} <= {due:now}]" CLAIM_ORDER
		" LIMIT 1";
	static const char lock[] = "SELECT {partition} FROM {table} AS ruststream_row WHERE {id} = :id";
	static const char failed[] =
		"SELECT CAST(" HOLDER " AS CHAR) FROM {table} AS ruststream_row WHERE {id} = :id";
	const json_t *first = NULL;

	if (why->is_first || text_of(why->task, "partition_key") == NULL)
		return false;
	if (is_behind_running(why, "partition_key", "partition key"))
		return true;
	if (why->me->db->driver->dialect == RS_DIALECT_MYSQL)
	{
		holder found =
			sqlite_mysql_key_holder(why->me, text_of(find_row(why, "name", lock), "name"));

		if (answer_locked(why, found, PRINT("the partition key of task %s", why->id)))
			return true;
	}
	if (why->plan->table.keeps_place)
		first = find_row(why, "id", failed);
	if (text_of(first, "id") == NULL)
		first = find_row(why, "id", head);
	return is_behind(why, first, "partition_key", "partition key");
}

static bool
is_key_locked(inquiry *why)
{
	const char *key = text_of(why->task, "lock_key");

	if (key == NULL)
		return false;
	if (!why->is_first && is_behind_running(why, "lock_key", "lock key"))
		return true;
	return answer_locked(why, sqlite_mysql_key_holder(why->me, key),
						 PRINT("the lock key of task %s", why->id));
}

/* -------------------------------------------------------------------- time */

static const char *
last_failure(inquiry *why)
{
	const json_t *row = first_row(sqlite_mysql_failures(why->me, why->name, recorded_id(why)));

	if (row == NULL)
		return NULL;
	return PRINT(" It failed at %s: %s", time_of(why, row, "at"), error_of(why, row));
}

static bool
has_unreadable_time(inquiry *why)
{
	static const char template[] = "SELECT quote({retry_after}) FROM {table}"
								   " WHERE {id} = :id AND {due} = " RS_UNREADABLE_TIME;
	const char *time;

	if (why->me->db->driver->dialect != RS_DIALECT_SQLITE ||
		why->plan->table.column[RS_ROLE_RETRY_AFTER] == NULL)
		return false;
	time = text_of(find_row(why, "time", template), "time");
	if (time == NULL)
		return false;
	return answer(why,
				  PRINT("Task %s never runs, because its time %s is unreadable. Write a text such "
						"as 2030-01-31 12:00:00+01:00. The remedy makes it due now.",
						why->id, time),
				  remedy_make_due(why));
}

static bool
is_refused(inquiry *why)
{
	rs_session *session = why->me->db->session;
	const char *when = "by one of the next claims";
	const char *remedy = sqlite_mysql_command(why->me, "resume", why->name, NULL);
	rs_refusal entry;

	if (!rs_find_refusal(session, why->plan, recorded_id(why), &entry))
	{
		(void) sqlite_mysql_fail(why->me);
		return false;
	}
	if (entry.failures == 0)
		return false;
	if (text_of(why->task, "due") != NULL)
	{
		when = PRINT("at %s", time_of(why, why->task, "due"));
		remedy = remedy_make_due(why);
	}
	else if (entry.waits_until > why->me->now)
	{
		char time[RS_TIME_SIZE];

		rs_time_format(entry.waits_until - entry.waits_until % RS_SECOND, time);
		when = PRINT("at %s", time);
	}
	return answer(why,
				  PRINT("Task %s cannot be claimed: %s. Correct the row or the table. The task is "
						"tried again %s.",
						why->id, entry.message, when),
				  remedy);
}

/*
 * Return true if a schedule waits for its next time, and not for a retry.  Unless its last run has
 * failed, there is no remedy, because a further run would repeat the work of a repaired one.
 */
static bool
awaits_next_time(inquiry *why)
{
	static const char template[] =
		"SELECT " RS_FAILED_TIME " FROM {table} WHERE {id} = :id AND due = run_at";
	const char *time = time_of(why, why->task, "due");
	const json_t *row;

	if (time == NULL || why->plan->subscription.schedule == NULL)
		return false;
	row = find_row(why, "failed", template);
	if (row == NULL)
		return false;
	why->failed_run = text_of(row, "failed");
	if (why->failed_run == NULL)
		return answer(why, PRINT("The next run is not due until %s.", time), NULL);
	return answer(why,
				  PRINT("The run for %s has failed, and the next run is not due until %s.%s",
						time_of(why, row, "failed"), time, if_known(why, "", last_failure(why))),
				  remedy_make_due(why));
}

static bool
is_not_due(inquiry *why)
{
	const char *time = time_of(why, why->task, "due");
	const char *failure;

	if (time == NULL)
		return false;
	failure = last_failure(why);
	if (failure == NULL)
		failure = "";
	return answer(why, PRINT("Task %s is not due until %s.%s", why->id, time, failure),
				  remedy_make_due(why));
}

static bool
has_failed(inquiry *why)
{
	const char *failure;

	if (why->plan->table.column[RS_ROLE_RETRY_AFTER] != NULL)
		return false;
	failure = last_failure(why);
	if (failure == NULL)
		return false;
	return answer(
		why,
		PRINT("Its worker tries task %s again after the retry delay of subscription %s.%s", why->id,
			  why->name, failure),
		remedy_drain(why));
}

static bool
is_ready(inquiry *why)
{
	return answer(why,
				  PRINT("Task %s is due. A worker takes it after the tasks ahead of it.", why->id),
				  NULL);
}

/* ---------------------------------------------------------------- the list */

/*
 * explain() calls these functions in order until one returns true.  So is_running and all later
 * functions can assume that why->subscription is set.  The functions after is_broken can also
 * assume that why->plan describes that subscription.
 */
static const struct
{
	const char *word;
	bool (*applies)(inquiry *why);
} causes[] = {
	{"uncommitted", is_uncommitted},
	{"gone", is_gone},
	{"dead", is_dead},
	{"cancelled", is_cancelled},
	{"discarded", is_discarded},
	{"completed", is_completed},
	{"dead_letter", is_dead_letter},
	{"no_subscription", has_no_subscription},
	{"running", is_running},
	{"table_locked", is_database_locked},
	{"paused", is_paused},
	{"broken", is_broken},
	{"broken", has_unreadable_time},
	{"locked", is_locked},
	{"leased", is_leased},
	{"refused", is_refused},
	{"group", is_behind_in_group},
	{"not_due", awaits_next_time},
	{"not_due", is_not_due},
	{"partition_key", is_behind_in_key},
	{"lock_key", is_key_locked},
	{"no_workers", has_no_workers},
	{"failed", has_failed},
	{"busy", has_busy_workers},
	{"ready", is_ready},
};

static void
explain(inquiry *why)
{
	why->cause = 0;
	while (!causes[why->cause].applies(why))
	{
		why->cause++;
		assert(why->cause < RS_COUNT_OF(causes)); /* the last cause always applies */
	}
}

/* Let the database compare the groups as a claim does, because the collation may ignore case. */
static bool
is_in_group(const inquiry *why, const char *group)
{
	static const char template[] = "SELECT 1 FROM {table} WHERE {id} = :id AND {group} = :group";
	rs_plan plan = *why->plan;

	plan.group = group;
	return plan.table.column[RS_ROLE_GROUP] == NULL ||
		   first_row(sqlite_mysql_find(why->me, &plan, "", template, why->key)) != NULL;
}

/* Explain the task for each subscription that reads it.  Keep the cause latest in causes[]. */
static void
find_cause(inquiry *why)
{
	const inquiry asked = *why;

	for (size_t i = 0; i < json_array_size(asked.subscriptions) && asked.task != NULL; i++)
	{
		inquiry each = asked;

		each.subscription = json_array_get(asked.subscriptions, i);
		each.name = text_of(each.subscription, "name");
		if (!is_in_group(&asked, text_of(each.subscription, "group")))
			continue;
		each.plan = sqlite_mysql_subscription(why->me, each.name);
		if (each.plan == NULL)
		{
			each.problem = why->me->db->error;
			each.plan = asked.plan;
		}
		explain(&each);
		if (each.cause > why->cause)
			*why = each;
	}
	if (why->subscription == NULL)
		explain(why);
}

/*
 * Return the id of the due task that has waited longest, or NULL if none is due.  A running task
 * counts only if no other is due.  Dead letters do not count, unless a subscription reads them.
 */
static const char *
oldest_due_task(inquiry *why)
{
	/* Our tables may have another collation than the queue, so compare the bytes of their texts. */
	/* clang-format off */
	static const char template[] =
		"SELECT " ID_TEXT " FROM {table}{index} WHERE TRUE"
		"[processed_at: AND {processed_at} IS NULL][retry_after: AND {due} <= {due:now}]"
		"[group: AND COALESCE(HEX({group}), '-') NOT IN (SELECT HEX(s.dead_letter)"
		" FROM ruststream_subscription AS s WHERE s.queue = :id AND s.dead_letter IS NOT NULL"
		" AND s.dead_letter NOT IN (SELECT COALESCE(r.group_name, r.name)"
		" FROM ruststream_subscription AS r WHERE r.queue = s.queue))]"
		" ORDER BY [locked_until:COALESCE({lease} > {lease:now}, 0), ]"
		"[retry_after:{due}, ]{id} LIMIT 100";
	/* clang-format on */
	const json_t *due =
		sqlite_mysql_find(why->me, why->plan, "raw_id", template, rs_text(why->queue));

	for (size_t i = 0; i < json_array_size(due); i++)
	{
		const char *id = text_of(json_array_get(due, i), "raw_id");

		if (find_member(why->workers, "id", sqlite_mysql_recorded_id(why->me, why->plan, id)) ==
			NULL)
			return id;
	}
	return text_of(first_row(due), "raw_id");
}

static json_t *
answer_json(const char *sentence, const char *cause, const char *remedy)
{
	return json_pack("{s:o, s:s, s:o}", "explanation", text_json(sentence), "cause", cause,
					 "remedy", text_json(remedy));
}

json_t *
sqlite_mysql_why(sqlite_mysql *me, const char *queue, const char *id)
{
	inquiry why = {.me = me, .queue = queue, .plan = sqlite_mysql_queue(me, queue)};
	const char *oldest = NULL;

	if (why.plan == NULL)
		return sqlite_mysql_fail(me);
	why.table_holder = sqlite_mysql_table_holder(me, why.plan);
	/* Answer immediately, because reading a locked table may fail. */
	if (why.table_holder.who != NULL && me->db->driver->dialect == RS_DIALECT_MYSQL)
		return answer_json("Another session has locked the table, or is altering it. Run the "
						   "remedy in that session.",
						   "table_locked", "UNLOCK TABLES");
	why.subscriptions =
		sqlite_mysql_query(me, "name,group,dead_letter,paused",
						   "SELECT name, COALESCE(group_name, name), dead_letter, paused "
						   "FROM ruststream_subscription WHERE queue = ? ORDER BY name",
						   queue, NULL);
	why.workers = sqlite_mysql_workers(me, queue);
	if (id == NULL && (oldest = oldest_due_task(&why)) == NULL)
		return answer_json(rs_print(&me->arena, "No task of %s is due.", queue), "none_due", NULL);
	read_task(&why, id != NULL ? id : oldest);
	find_cause(&why);
	if (id == NULL)
		why.sentence = rs_print(&me->arena, "The oldest due task is %s. %s", oldest, why.sentence);
	return answer_json(why.sentence, causes[why.cause].word, why.remedy);
}
