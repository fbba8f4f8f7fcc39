/*-------------------------------------------------------------------------
 *
 * why_causes.c
 *	  The causes for which a task waits, each with its check, its sentence and its remedy.
 *
 * The list at the end of this file has all causes, in the order in which they must be removed.
 * Those that concern the whole subscription are checked in why_subscription.c.
 *
 * Twin: src/sql/plain/api/observe/why.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/holder.h"
#include "backend/api/observe/why_causes.h"
#include "backend/api/observe/why_subscription.h"
#include "backend/compat.h"
#include "backend/shmem/claimants.h"
#include "backend/shmem/lease.h"
#include "backend/shmem/returns.h"

#include "storage/procarray.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rls.h"

bool
rs_why_reads_all(Oid relid)
{
	return rs_owns_table(relid) ||
		   (pg_class_aclcheck(relid, GetUserId(), ACL_SELECT) == ACLCHECK_OK &&
			check_enable_rls(relid, GetUserId(), true) != RLS_ENABLED);
}

/* Return a time in the caller's time zone, to the second. */
static char *
time_text(TimestampTz time)
{
	if (!TIMESTAMP_NOT_FINITE(time))
		time -= time % USECS_PER_SEC;
	return OidOutputFunctionCall(F_TIMESTAMPTZ_OUT, TimestampTzGetDatum(time));
}

/* Say when and why the last delivery failed, if that is known. */
static const char *
last_failure(const RsWhy *why)
{
	char *answers[RS_MAX_ANSWERS];

	if (!rs_ask("SELECT concat(' It failed at ', date_trunc('second', f.at), ': ', f.message)"
				" FROM ruststream.failure AS f"
				" WHERE f.queue = $1::oid AND f.id = ruststream_internal.readable($2)"
				" ORDER BY f.at DESC LIMIT 1",
				why->relid, why->task.id_text, answers))
		return "";
	return answers[0];
}

/* Return a statement that sets a column of the task. */
static char *
set_column(const RsWhy *why, rs_role role, const char *value)
{
	return psprintf("UPDATE %s SET %s = %s WHERE %s OPERATOR(pg_catalog.=) %s", why->label,
					quote_identifier(why->queue->table.column[role]), value,
					quote_identifier(why->queue->table.column[RS_ROLE_ID]),
					quote_literal_cstr(why->task.id_text));
}

/* Report that a session holds a lock.  The remedy is to end that session. */
static bool
answer_locked(RsWhy *why, const RsHolder *holder, const char *what)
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
				  psprintf("SELECT pg_catalog.pg_terminate_backend(%s)", holder->pid));
}

static NullableDatum
text_argument(const char *text)
{
	if (text == NULL)
		return (NullableDatum){.isnull = true};
	return (NullableDatum){CStringGetTextDatum(text)};
}

/* Answer with the result of a function of shared/diagnose.sql or story.sql, unless that is NULL. */
static bool
answer_with(RsWhy *why, NullableDatum result)
{
	Datum *parts;
	bool *nulls;
	int count;

	if (result.isnull)
		return false;
	deconstruct_array(DatumGetArrayTypeP(result.value), TEXTOID, -1, false, TYPALIGN_INT, &parts,
					  &nulls, &count);
	Assert(count == 3 && !nulls[0] && !nulls[1]);
	why->word = TextDatumGetCString(parts[0]);
	return answer(why, TextDatumGetCString(parts[1]),
				  nulls[2] ? NULL : TextDatumGetCString(parts[2]));
}

/* ---------------------------------------------------------- the task itself */

static bool
is_table_locked(RsWhy *why)
{
	Oid relid = OidIsValid(why->locked) ? why->locked : why->relid;
	RsHolder holder;

	if (rs_find_holder(RS_LOCK_RELATION, relid, &holder))
		return answer_locked(why, &holder, rs_relation_label(relid));
	if (why->queue != NULL && !OidIsValid(why->locked))
		return false;
	return answer(why, "Another session had locked the table. Ask again.", NULL);
}

static bool
is_uncommitted(RsWhy *why)
{
	RsHolder holder;

	/* The caller must see all rows, because policies cannot be checked for an uncommitted row. */
	if (!why->sees_all || !TransactionIdIsValid(why->task.writer) ||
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
answer_dead_letter(RsWhy *why)
{
	const RsTask *task = &why->task;
	char *since = NULL;
	char *remedy = psprintf("SELECT ruststream.redrive(%s, %s)", quote_literal_cstr(why->label),
							quote_literal_cstr(task->id_text));

	if (task->headers != NULL)
		(void) rs_ask("SELECT ruststream_internal.header(h, 'ruststream-dead-lettered-at')"
					  " || concat(': ' || ruststream_internal.header(h, 'ruststream-reason'))"
					  " FROM CAST($2 AS json) AS h",
					  0, task->headers, &since);
	if (since == NULL)
		return answer(why,
					  psprintf("Task %s is a dead letter in group \"%s\".%s", task->id_text,
							   task->group, last_failure(why)),
					  remedy);
	return answer(why,
				  psprintf("Task %s has been a dead letter in group \"%s\" since %s.",
						   task->id_text, task->group, since),
				  remedy);
}

static bool
is_dead_letter(RsWhy *why)
{
	ListCell *cell;

	/*
	 * If a subscription reads the task, explain it as an ordinary task, even if it is another
	 * subscription's dead letter.
	 */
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
				return answer_dead_letter(why);
		}
	}
	return false;
}

static bool
lacks_index(RsWhy *why)
{
	const char *id = quote_identifier(why->queue->table.column[RS_ROLE_ID]);

	if (why->task.found || !why->task.lacks_index)
		return false;
	return answer(why, psprintf("Queue %s has no index that begins with its id.", why->label),
				  rs_index_remedy(why->relid, psprintf("CREATE INDEX ON %s (%s)", why->label, id)));
}

/* Say how a task can have left its table. */
static const char *
deletion_text(const RsQueue *queue)
{
	if (queue->table.column[RS_ROLE_PROCESSED_AT] == NULL)
		return "has finished and was deleted";
	if (!queue->has_retention)
		return "was deleted, although the queue keeps ended tasks";
	return psprintf("has ended and was deleted after the queue's retention of %s",
					OidOutputFunctionCall(F_INTERVAL_OUT, PointerGetDatum(&queue->retention)));
}

static bool
is_gone(RsWhy *why)
{
	if (why->task.found && (why->sees_all || why->is_visible))
		return false;
	return answer(why,
				  psprintf("There is no task %s. It %s, or it was never committed%s.",
						   why->task.id_text, deletion_text(why->queue),
						   why->sees_all ? "" : ", or you may not see it"),
				  NULL);
}

/* Return the statement that makes an ended row a task again, with all its attempts ahead of it. */
static char *
reopening(const RsWhy *why)
{
	const char *outcome = why->queue->table.column[RS_ROLE_OUTCOME];
	const char *attempt = why->queue->table.column[RS_ROLE_ATTEMPT];
	const char *due = why->queue->table.column[RS_ROLE_RETRY_AFTER];
	const char *values = "NULL";

	if (outcome != NULL)
		values = psprintf("%s, %s = NULL", values, quote_identifier(outcome));
	if (attempt != NULL)
		values = psprintf("%s, %s = 1", values, quote_identifier(attempt));
	/* Our trigger needs this, because story.sql cannot give it the setting on a node. */
	if (due != NULL && why->queue->is_distributed)
		values = psprintf("%s, %s = pg_catalog.now()", values, quote_identifier(due));
	return set_column(why, RS_ROLE_PROCESSED_AT, values);
}

static bool
answer_story(RsWhy *why)
{
	const RsTask *task = &why->task;
	int64 attempt = task->attempt != NULL ? pg_strtoint64(task->attempt) : 0;
	NullableDatum arguments[] = {
		{ObjectIdGetDatum(why->relid)},
		text_argument(task->id_text),
		text_argument(task->outcome),
		{TimestampTzGetDatum(task->published_at), task->published_at == 0},
		{TimestampTzGetDatum(task->retry_after), task->retry_after == 0},
		{TimestampTzGetDatum(task->processed_at)},
		{Int64GetDatum(attempt), task->attempt == NULL},
		text_argument(task->headers),
		{BoolGetDatum(rs_table_form(&why->queue->table) == RS_FORM_ROW_LOCK)},
		text_argument(reopening(why)),
	};

	return answer_with(why, rs_call_own("story", lengthof(arguments), arguments));
}

static bool
has_ended(RsWhy *why)
{
	return why->task.processed_at != 0 && answer_story(why);
}

/* Return a call of subscribe with an unused name, because a used one replaces its subscription. */
static char *
subscribe(const RsWhy *why)
{
	const char *group = why->task.group;
	const char *stem = group != NULL ? group : why->queue->table.name;
	const char *name = stem;
	const char *group_argument = "";

	for (int i = 2; rs_subscription_row(name) != NULL; i++)
		name = psprintf("%s_%d", stem, i);
	if (group != NULL)
		group_argument = psprintf(", group_name => %s", quote_literal_cstr(group));
	return psprintf("SELECT ruststream.subscribe(%s, %s, 'handler'%s%s)", quote_literal_cstr(name),
					quote_literal_cstr(why->label), group_argument,
					why->queue->table.fifo ? ", on_error => 'retry'" : "");
}

static bool
has_no_subscription(RsWhy *why)
{
	const char *group = why->task.group;
	const char *place = group != NULL ? psprintf("group %s", group) : why->label;

	if (why->row != NULL)
		return false;
	if (group == NULL && why->queue->table.column[RS_ROLE_GROUP] != NULL && why->rows != NIL)
		return answer(
			why, psprintf("Task %s has no group, so no subscription reads it.", why->task.id_text),
			set_column(why, RS_ROLE_GROUP,
					   quote_literal_cstr(rs_subscription_group(linitial(why->rows)))));
	return answer(
		why,
		psprintf("No subscription reads %s. Write your function in place of \"handler\".", place),
		subscribe(why));
}

/* Return true if the holder has called ruststream.claim for this queue in its transaction. */
static bool
is_outside_worker(const RsWhy *why, const RsHolder *holder)
{
	return holder->pid != NULL && rs_is_claiming(rs_held_locks(), atoi(holder->pid), why->relid);
}

/* See stall_cause in shared/diagnose.sql. */
static bool
answer_stall(RsWhy *why, bool is_claimed, int holder)
{
	NullableDatum arguments[] = {{rs_row_get(why->row, RS_SUBSCRIPTION_ID)},
								 text_argument(why->task.id_text),
								 {BoolGetDatum(is_claimed)},
								 {Int32GetDatum(holder)}};

	return answer_with(why, rs_call_own("stall_cause", 4, arguments));
}

static bool
is_stalled(RsWhy *why)
{
	int pid = rs_lease_worker(why->relid, why->task.id_text);
	RsHolder holder;

	if (TransactionIdIsValid(why->task.locker) &&
		rs_find_holder(RS_LOCK_TRANSACTION, why->task.locker, &holder) && holder.pid != NULL)
		pid = atoi(holder.pid);
	return answer_stall(why, /* is_claimed */ true, pid);
}

/* More workers would not help, because they would probably wait for the same thing. */
static bool
is_behind_stalled(RsWhy *why)
{
	return answer_stall(why, /* is_claimed */ false, 0);
}

static bool
is_running(RsWhy *why)
{
	char *answers[RS_MAX_ANSWERS];
	RsHolder holder;
	int pid;

	/* Ignore the state "claimed", because it can outlast the worker and its lease. */
	if (rs_ask("SELECT d.pid, date_trunc('second', d.since) FROM ruststream.running_delivery AS d"
			   " JOIN ruststream.stat_worker AS w ON w.pid = d.pid AND w.delivery = d.id"
			   " WHERE d.queue = $1::oid AND d.id = ruststream_internal.readable($2)"
			   " AND w.state <> 'claimed'",
			   why->relid, why->task.id_text, answers))
		return answer(why,
					  psprintf("Task %s has been running in process %s since %s.",
							   why->task.id_text, answers[0], answers[1]),
					  NULL);
	pid = rs_lease_worker(why->relid, why->task.id_text);
	if (TransactionIdIsValid(why->task.locker) &&
		rs_find_holder(RS_LOCK_TRANSACTION, why->task.locker, &holder))
	{
		if (is_outside_worker(why, &holder))
			return answer(
				why,
				psprintf("Process %s has claimed task %s, and runs it now (it is a session%s).",
						 holder.pid, why->task.id_text, holder.details),
				NULL);
		if (holder.is_worker)
			pid = atoi(holder.pid);
	}
	if (pid == 0)
		return false;
	return answer(
		why,
		psprintf("Process %d has claimed task %s, maybe together with others, and runs it now.",
				 pid, why->task.id_text),
		NULL);
}

/* ------------------------------------------------------------- other tasks */

static bool
is_locked(RsWhy *why)
{
	RsHolder holder;

	return TransactionIdIsValid(why->task.locker) &&
		   rs_find_holder(RS_LOCK_TRANSACTION, why->task.locker, &holder) &&
		   answer_locked(why, &holder, psprintf("task %s", why->task.id_text));
}

/* Name the session that has leased the task. */
static const char *
claimant_text(const RsWhy *why)
{
	RsClaimant claimant;
	const char *role;

	if (!rs_claimant_find(why->relid, why->task.id_text, why->task.locked_until, &claimant))
		return "A worker that this server does not know";
	role = GetUserNameFromId(claimant.role, true);
	if (role == NULL)
		role = "unknown";
	return psprintf("Process %d (role %s, application \"%s\"%s)", claimant.pid, role,
					NameStr(claimant.application),
					BackendPidGetProc(claimant.pid) == NULL ? ", now disconnected" : "");
}

static bool
is_released(RsWhy *why)
{
	NullableDatum arguments[] = {
		text_argument(why->task.id_text),
		text_argument(why->task.headers),
		{TimestampTzGetDatum(why->task.locked_until)},
	};

	return why->task.locked_until > GetCurrentTimestamp() &&
		   answer_with(why, rs_call_own("release_cause", 3, arguments));
}

/* There is no remedy, because clearing the lease of a live worker would run the task twice. */
static bool
is_leased(RsWhy *why)
{
	if (why->task.locked_until <= GetCurrentTimestamp())
		return false;
	return answer(
		why,
		psprintf("%s has leased task %s until %s, and is running it unless it has crashed. "
				 "After a crash, the next worker takes over when the lease has expired.",
				 claimant_text(why), why->task.id_text, time_text(why->task.locked_until)),
		NULL);
}

/* Explain the task that goes first, because this task cannot start until that one has ended. */
static bool
answer_behind(RsWhy *why, Datum id, const char *what)
{
	RsWhy first = *why;

	first.is_first = true;
	rs_task_find(first.queue, id, &first.task, &first.locked);
	rs_why_explain(&first);
	return answer(why,
				  psprintf("Task %s waits for task %s, which has the same %s. %s",
						   why->task.id_text, first.task.id_text, what, first.sentence),
				  first.remedy);
}

static bool
find_lock_set_holder(const RsLockSet *lock_set, RsHolder *holder)
{
	/* Put the lock's bigint together again, which lock_set.c has divided. */
	uint64 hash =
		(uint64) lock_set->tags[0].locktag_field2 << 32 | lock_set->tags[0].locktag_field3;

	return rs_find_holder(RS_LOCK_NAME, (int64) hash, holder);
}

/* Report the holder of this advisory lock, if any.  For a worker, explain its task instead. */
static bool
is_name_locked(RsWhy *why, const RsLockSet *lock_set, const char *what)
{
	RsHolder holder;

	if (!find_lock_set_holder(lock_set, &holder))
		return false;
	if (!holder.is_worker && !is_outside_worker(why, &holder))
		return answer_locked(why, &holder, psprintf("the %s of task %s", what, why->task.id_text));
	/* A worker outside the server runs the first task, unless a more urgent one has arrived. */
	if (!holder.is_worker && why->has_first)
	{
		RsTask first;

		rs_task_find(why->queue, why->first, &first, &why->locked);
		if (TransactionIdIsValid(first.locker))
			return answer_behind(why, why->first, what);
	}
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
is_behind(RsWhy *why, rs_ordering ordering, const char *what)
{
	RsLockSet lock_set = {0};

	if (why->is_first || why->task.ordering_group_text == NULL ||
		rs_table_ordering(&why->queue->table) != ordering)
		return false;
	rs_lock_set_add_group_lock(&lock_set, why->queue, why->task.ordering_group_text, 0);
	if (is_name_locked(why, &lock_set, what))
		return true;
	return why->has_first &&
		   strcmp(rs_datum_text(why->first, why->queue->type[RS_ROLE_ID]), why->task.id_text) !=
			   0 &&
		   answer_behind(why, why->first, what);
}

static bool
is_behind_in_group(RsWhy *why)
{
	return is_behind(why, RS_ORDERING_FIFO_GROUP, "FIFO group");
}

/* Explain a task whose key may have several running tasks.  Blame a holder that is no worker. */
static bool
is_key_full(RsWhy *why)
{
	const RsQueue *queue = &why->subscription->queue;
	int limit = why->subscription->workers_per_key;
	RsHolder stranger = {0};

	for (int number = 0; !why->has_all_leases && number < rs_group_lock_count(queue); number++)
	{
		RsLockSet lock_set = {0};
		RsHolder holder;

		rs_lock_set_add_group_lock(&lock_set, queue, why->task.ordering_group_text, number);
		if (!find_lock_set_holder(&lock_set, &holder))
			return false;
		if (!holder.is_worker && !is_outside_worker(why, &holder))
			stranger = holder;
	}
	if (stranger.pid != NULL || stranger.gid != NULL)
		return answer_locked(why, &stranger,
							 psprintf("the partition key of task %s", why->task.id_text));
	if (!why->has_all_leases && rs_table_form(&queue->table) != RS_FORM_ROW_LOCK)
		return false;
	return answer(why,
				  psprintf("Task %s waits, because its partition key has as many running tasks as "
						   "workers_per_key allows (%d). The remedy allows one more.",
						   why->task.id_text, limit),
				  psprintf("SELECT ruststream.alter_subscription(%s, workers_per_key => %d)",
						   quote_literal_cstr(why->name), limit + 1));
}

static bool
is_behind_in_key(RsWhy *why)
{
	if (why->subscription->workers_per_key > 1)
		return why->task.ordering_group_text != NULL && is_key_full(why);
	return is_behind(why, RS_ORDERING_PARTITION_KEY, "partition key");
}

static bool
is_key_locked(RsWhy *why)
{
	RsLockSet lock_set = {0};

	if (why->is_first || why->task.lock_key == NULL || why->relid == rs_objects()->schedule)
		return false;
	rs_lock_set_add(&lock_set, why->task.lock_key);
	return is_name_locked(why, &lock_set, "lock key");
}

/* ------------------------------------------------------------------ time */

/* Answer with the result of an SQL function: an array of the sentence and the remedy. */
static bool
answer_from(RsWhy *why, const char *function, int count, const NullableDatum *arguments)
{
	NullableDatum result = rs_call_as_extension(function, count, arguments);
	Datum *parts;
	bool *nulls;
	int length;

	if (result.isnull)
		return false;
	deconstruct_array(DatumGetArrayTypeP(result.value), TEXTOID, -1, false, TYPALIGN_INT, &parts,
					  &nulls, &length);
	Assert(length == 2);
	return answer(why, TextDatumGetCString(parts[0]),
				  nulls[1] ? NULL : TextDatumGetCString(parts[1]));
}

static bool
is_not_due(RsWhy *why)
{
	const char *failure;

	if (why->task.retry_after <= GetCurrentTimestamp())
		return false;
	failure = last_failure(why);
	if (why->relid == rs_objects()->schedule)
	{
		NullableDatum arguments[] = {text_argument(why->task.id_text), text_argument(failure)};

		return answer_from(why, "explain_schedule", lengthof(arguments), arguments);
	}
	/* A snooze leaves no record, and the record of a failure may be gone. */
	if (failure[0] == '\0')
		failure = " A delay, a snooze or a retry has set that time.";
	return answer(why,
				  psprintf("Task %s is not due until %s.%s", why->task.id_text,
						   time_text(why->task.retry_after), failure),
				  psprintf("SELECT ruststream.retry_now(%s, %s)", quote_literal_cstr(why->label),
						   quote_literal_cstr(why->task.id_text)));
}

static bool
is_backing_off(RsWhy *why)
{
	RsReturn row = rs_returns_get(rs_returns_shared(), why->subscription, why->task.id_text);
	int64 wait = row.until - rs_steady_now();

	if (!row.is_hidden || wait <= 0)
		return false;
	return answer(why,
				  psprintf("Task %s has failed or was retried %d times in a row, so it waits "
						   "until %s.%s",
						   why->task.id_text, row.count, time_text(GetCurrentTimestamp() + wait),
						   last_failure(why)),
				  psprintf("SELECT ruststream.resume(%s)", quote_literal_cstr(why->name)));
}

/* The worker skips the failed row for a while, but another session can claim it. */
static bool
has_failed(RsWhy *why)
{
	const char *failure =
		why->queue->table.column[RS_ROLE_RETRY_AFTER] == NULL ? last_failure(why) : "";

	if (failure[0] == '\0')
		return false;
	return answer(why,
				  psprintf("Its worker tries task %s again after the backoff of "
						   "subscription %s, when it has tried the other due tasks.%s",
						   why->task.id_text, why->name, failure),
				  rs_why_drain_remedy(why));
}

/* More workers would not help, because each of them would try the failing tasks first. */
static bool
is_behind_failed(RsWhy *why)
{
	char *answers[RS_MAX_ANSWERS];
	RsTask failed;

	if (why->queue->table.column[RS_ROLE_RETRY_AFTER] != NULL || !why->sees_all ||
		!rs_ask("SELECT f.id, f.message FROM ruststream.failure AS f"
				" WHERE f.queue = $1::oid AND f.subscription = $2 AND f.id IS NOT NULL"
				" ORDER BY f.at DESC LIMIT 1",
				why->relid, why->name, answers) ||
		!rs_why_has_busy_workers(why))
		return false;
	rs_task_find(why->queue, rs_task_id(why->queue, answers[0]), &failed, &why->locked);
	if (!failed.found || failed.processed_at != 0)
		return false;
	return answer(why,
				  psprintf("Task %s waits for its turn. Its queue has no retry_after column, so "
						   "failing tasks keep their place and are tried once per round. Fix "
						   "them first. Task %s failed last: %s",
						   why->task.id_text, answers[0], answers[1]),
				  NULL);
}

/* The error can quote the row, so only members of the owner see this cause. */
static bool
is_refused(RsWhy *why)
{
	NullableDatum arguments[] = {{rs_row_get(why->row, RS_SUBSCRIPTION_ID)},
								 text_argument(why->task.id_text),
								 {BoolGetDatum(why->task.retry_after > GetCurrentTimestamp())}};

	return why->is_member && answer_from(why, "explain_refusal", lengthof(arguments), arguments);
}

/* ---------------------------------------------------------------------- the list */

/* The causes, in the order in which to fix them.  From is_stalled on, they need a subscription. */
static const struct
{
	const char *word; /* NULL: the function chooses it */
	bool (*applies)(RsWhy *why);
} causes[] = {
	{"table_locked", is_table_locked},
	{"uncommitted", is_uncommitted},
	{"broken", lacks_index},
	{"gone", is_gone},
	{NULL, has_ended},
	{"dead_letter", is_dead_letter},
	{"no_subscription", has_no_subscription},
	{NULL, is_stalled},
	{"running", is_running},
	{"copied", rs_why_is_copied},
	{"paused", rs_why_is_paused},
	{"broken", rs_why_is_broken},
	{"hidden", rs_why_is_hidden},
	{"quarantined", rs_why_is_quarantined},
	{"refused", is_refused},
	{"no_workers", rs_why_has_no_workers},
	{"locked", is_locked},
	{NULL, is_released},
	{"leased", is_leased},
	{"group", is_behind_in_group},
	{"not_due", is_not_due},
	{"partition_key", is_behind_in_key},
	{"lock_key", is_key_locked},
	{NULL, is_behind_stalled},
	{"no_workers", rs_why_needs_drain},
	{"failed", is_backing_off},
	{"failed", has_failed},
	{"no_workers", rs_why_is_unserved},
	{"no_slot", rs_why_waits_for_slot},
	{"rate_limit", rs_why_is_throttled},
	{"rate_limit", rs_why_is_limited},
	{"busy", is_behind_failed},
	{"busy", rs_why_has_busy_workers},
	{"ready", rs_why_is_ready},
};

/* See name_workers in shared/heartbeat.sql. */
static void
name_workers(RsWhy *why)
{
	NullableDatum arguments[] = {{rs_row_get(why->row, RS_SUBSCRIPTION_ID)},
								 text_argument(why->task.id_text),
								 text_argument(why->word),
								 text_argument(why->sentence),
								 text_argument(why->remedy)};

	(void) answer_with(why, rs_call_own("name_workers", lengthof(arguments), arguments));
}

void
rs_why_explain(RsWhy *why)
{
	why->cause = 0;
	while (!causes[why->cause].applies(why))
	{
		why->cause++;
		Assert(why->cause < (int) lengthof(causes)); /* the last one always applies */
	}
	if (causes[why->cause].word != NULL)
		why->word = causes[why->cause].word;
	if (why->row != NULL && why->is_member)
		name_workers(why);
}
