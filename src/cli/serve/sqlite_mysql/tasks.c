/*-------------------------------------------------------------------------
 *
 * tasks.c
 *	  List the tasks of SQLite, MySQL and MariaDB.  tasks.c describes the choice and the answer.
 *
 * SQLite has no time limit for statements, so a thread interrupts the query, on all engines.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/rows.h"
#include "cli/serve/sqlite_mysql/search.h"
#include "cli/serve/sqlite_mysql/tasks.h"
#include "core/holder_client.h"

/* clang-format off */
#define IN_DEAD_GROUP "[group:{group} = :dead_group][!group:FALSE]"
#define IS_DUE "[retry_after:{due} <= {due:now}][!retry_after:TRUE]"
#define IS_WAITING "(" IS_DELAYED "[keeps_place: OR " FOLLOWS_FAILED "])"

/* FOLLOWS_FAILED needs this alias. */
#define AS_ROW " AS ruststream_row"

/* Without leases, the workers report their tasks.  These ids are untrusted, so they are written in hex. */
#define IS_RUNNING \
	"[locked_until:{lease} > {lease:now}]" \
	"[!locked_until:(HEX(CAST({id} AS CHAR)) IN (%s) OR HEX(" ID_TEXT ") IN (%s))]"
#define STATE \
	"CASE WHEN " HAS_ENDED " THEN " OUTCOME " WHEN " IN_DEAD_GROUP " THEN 'dead'" \
	" WHEN " IS_RUNNING " THEN 'running' WHEN " IS_WAITING " THEN 'waiting' ELSE 'ready' END"

#define MEMBERS "id,state,attempt,payload,headers,due,ended,lacks_origin"
#define SELECT \
	"SELECT {id}, %s, " COLUMN("attempt") ", [payload:SUBSTR({payload}, 1, %d)][!payload:NULL], " \
	HEADERS ", [retry_after:CAST({retry_after}%s AS CHAR)][!retry_after:NULL]," \
	" [processed_at:CAST({processed_at}%s AS CHAR)][!processed_at:NULL]," \
	" CASE WHEN " IN_DEAD_GROUP " AND " ORIGIN " IS NULL THEN 1 ELSE 0 END FROM %s WHERE %s"

#define NEWEST_FIRST " ORDER BY {id} DESC"

/* These limit the lists that no index finds. */
#define QUEUED "{table}{index} WHERE " IN_GROUP " AND " IS_OPEN
#define FRONT_ROWS 10000
#define FRONT "(SELECT * FROM " QUEUED CLAIM_ORDER " LIMIT %d)" AS_ROW
#define IS_RECENT "{id} >= (SELECT MIN({id}) FROM (SELECT {id} FROM {table}" NEWEST_FIRST " LIMIT %d) AS recent)"
/* clang-format on */

/* ----------------------------------------------------------- the time limit */

typedef struct watchdog
{
	rs_session *session;
	int64_t deadline; /* monotonic */
} watchdog;

/* After the deadline, interrupt repeatedly, because an interrupt between two statements is lost. */
static void
watch(void *arg)
{
	const watchdog *dog = arg;

	if (rs_monotonic() >= dog->deadline)
		dog->session->driver->interrupt(dog->session);
}

/* ---------------------------------------------------------------- the query */

/* Return the template for the state of a row, or NULL if memory is exhausted. */
static const char *
state_template(sqlite_mysql *me, const rs_plan *plan)
{
	const json_t *workers = sqlite_mysql_workers(me, plan->subscription.queue);
	const char *ids = "NULL";
	const char *binary_ids = "NULL";

	for (size_t i = 0; i < json_array_size(workers) && !me->arena.is_exhausted; i++)
	{
		const char *id = text_of(json_array_get(workers, i), "id");
		const char *hex_id = text_of(json_array_get(workers, i), "hex_id");

		if (id == NULL || hex_id == NULL || hex_id[0] == '\0')
			continue;
		ids = rs_print(&me->arena, "%s, '%s'", ids, hex_id);
		/* Such a text has only hexadecimal digits after its "\x". */
		if (rs_decode_id(me->db->driver->dialect, &me->arena, id).kind == RS_BYTES)
			binary_ids = rs_print(&me->arena, "%s, UPPER('%s')", binary_ids, id + 2);
	}
	if (me->arena.is_exhausted)
		return NULL;
	return rs_print(&me->arena, STATE, ids, binary_ids);
}

/* Return the condition and the order for a state, whose word tasks.c has checked. */
static const char *
condition_of(sqlite_mysql *me, const rs_plan *plan, const char *state, const char *state_of_row)
{
	if (is_equal(state, "dead") && plan->subscription.dead_letter == NULL)
		return IS_DEAD_IN_PLACE NEWEST_FIRST;
	if (is_equal(state, "dead"))
		return IS_DEAD NEWEST_FIRST;
	/* The comparison of the time lets the index skip the rows of the other state. */
	if (is_equal(state, "ready") || is_equal(state, "waiting"))
		return rs_print(&me->arena, IN_GROUP " AND " IS_OPEN " AND %s AND %s = '%s'" CLAIM_ORDER,
						is_equal(state, "ready") ? IS_DUE : IS_WAITING, state_of_row, state);
	if (is_equal(state, "running"))
		return rs_print(&me->arena, "%s = 'running'" CLAIM_ORDER, state_of_row);
	if (is_equal(state, "completed"))
		return rs_print(&me->arena,
						IS_LISTED " AND " HAS_ENDED " AND " OUTCOME
								  " = 'completed' AND " IS_RECENT NEWEST_FIRST,
						RECENT_ROWS);
	/* The other ends are rare, so they need the index on the outcome. */
	return rs_print(&me->arena,
					IS_LISTED " AND " HAS_ENDED " AND [!outcome:FALSE]"
							  "[outcome:{outcome} = '%s' ORDER BY {processed_at} DESC, {id} DESC]",
					state);
}

/* MySQL returns a TIMESTAMP in the session's time zone, but the page expects UTC. */
static const char *
to_utc(const rs_plan *plan, rs_role role)
{
	if (!plan->table.is_zoned[role])
		return "";
	return " - INTERVAL TIMESTAMPDIFF(SECOND, UTC_TIMESTAMP(), NOW()) SECOND";
}

static int
number_of(const json_t *choice, const char *name)
{
	return (int) json_integer_value(json_object_get(choice, name));
}

/* The state of a question for tasks. */
typedef struct listing
{
	sqlite_mysql *me;
	rs_plan *plan;
	const json_t *choice;
	const char *state_of_row; /* a template */
	int64_t deadline;         /* monotonic */
	rs_rows rows;             /* the result, with the columns MEMBERS */
	rs_ids ids;               /* or else the ids of the result's rows */
	bool is_late;
	bool is_capped;
} listing;

/* Append the rows of "from" for which a condition is true.  Both are NULL if memory is exhausted.
 */
static void
read_rows(listing *list, const char *from, const char *condition)
{
	sqlite_mysql *me = list->me;
	rs_binding with = rs_binding_of(me->db->session, list->plan);
	const char *template;

	if (from == NULL || condition == NULL || me->error != NULL)
		return;
	template = rs_print(&me->arena, SELECT, list->state_of_row, number_of(list->choice, "length"),
						to_utc(list->plan, RS_ROLE_RETRY_AFTER),
						to_utc(list->plan, RS_ROLE_PROCESSED_AT), from, condition);
	if (template != NULL && !rs_run_template(&with, template, list->ids, &list->rows))
		(void) sqlite_mysql_fail(me);
}

/* Return true if the page is not full, and "from" has more rows than the list has looked at. */
static bool
has_unread_rows(listing *list, int found, const char *from, int limit)
{
	const char *template;

	if (found >= number_of(list->choice, "limit"))
		return false;
	template = rs_print(&list->me->arena, "SELECT 1 FROM %s LIMIT 1 OFFSET %d", from, limit);
	return template != NULL &&
		   first_row(sqlite_mysql_find(list->me, list->plan, "", template, RS_VALUE_NULL)) != NULL;
}

static void
find_by_state(listing *list, const char *state)
{
	rs_arena *arena = &list->me->arena;
	const char *condition = condition_of(list->me, list->plan, state, list->state_of_row);
	bool is_running = is_equal(state, "running");

	if (condition == NULL)
		return;
	read_rows(list, is_running ? rs_print(arena, FRONT, FRONT_ROWS) : "{table}" AS_ROW,
			  rs_print(arena, "%s LIMIT %d OFFSET %d", condition, number_of(list->choice, "limit"),
					   number_of(list->choice, "skip")));
	if (is_running)
		list->is_capped = has_unread_rows(list, list->rows.count, QUEUED, FRONT_ROWS);
	else if (is_equal(state, "completed") && list->plan->table.column[RS_ROLE_PROCESSED_AT] != NULL)
		list->is_capped = has_unread_rows(list, list->rows.count, "{table}", RECENT_ROWS);
}

static void
find_by_id(listing *list)
{
	json_t *texts = json_pack("[O]", json_object_get(list->choice, "id"));

	if (number_of(list->choice, "skip") == 0 &&
		!sqlite_mysql_find_ids(list->me, list->plan, texts, IS_LISTED, &list->ids))
		(void) sqlite_mysql_fail(list->me);
	json_decref(texts);
}

static void
find_by_text(listing *list, const char *text)
{
	int skip = MIN(number_of(list->choice, "skip"), RECENT_ROWS);
	rs_rows found = {.arena = &list->me->arena};

	list->is_late =
		!sqlite_mysql_search(list->me, list->plan, text, skip + number_of(list->choice, "limit"),
							 list->deadline, &found);
	list->ids = rs_ids_of(&found);
	skip = MIN(skip, list->ids.count);
	if (skip > 0)
		list->ids = (rs_ids){list->ids.id + skip, list->ids.count - skip};
	if (!list->is_late)
		list->is_capped = has_unread_rows(list, list->ids.count, "{table}", RECENT_ROWS);
}

/* Set the list's rows or ids, within the time limit. */
static void
find_tasks(listing *list)
{
	sqlite_mysql *me = list->me;
	watchdog dog = {me->db->session, list->deadline};
	ticker timer;

	if (!start_ticker(&timer, watch, &dog))
	{
		me->error = source_error("cannot start a thread", NULL);
		return;
	}
	if (text_of(list->choice, "id") != NULL)
		find_by_id(list);
	else if (text_of(list->choice, "text") != NULL)
		find_by_text(list, text_of(list->choice, "text"));
	else
		find_by_state(list, text_of(list->choice, "state"));
	stop_ticker(&timer);

	if (me->error != NULL && rs_monotonic() >= list->deadline)
	{
		list->is_late = true;
		json_decref(me->error);
		me->error = NULL;
	}
}

/* Return a new object with the last recorded failure of each task, by its id. */
static json_t *
last_failures(sqlite_mysql *me, const char *name)
{
	const json_t *all =
		sqlite_mysql_query(me, "id,attempt,message",
						   "SELECT id, attempt, message FROM ruststream_failure"
						   " WHERE subscription = ? AND id IS NOT NULL ORDER BY number",
						   name, NULL);
	json_t *last = json_object();

	for (size_t i = 0; i < json_array_size(all); i++)
		json_object_set(last, text_of(json_array_get(all, i), "id"), json_array_get(all, i));
	return last;
}

static json_t *
describe_tasks(listing *list)
{
	sqlite_mysql *me = list->me;
	json_t *failures = last_failures(me, list->plan->subscription.name);
	bool is_shared = sqlite_mysql_shares_dead_letters(me, list->plan);
	json_t *tasks = json_array();

	for (int i = 0; i < list->rows.count; i++)
	{
		const rs_value *id = &list->rows.row[i][0];
		json_t *task = sqlite_mysql_row(MEMBERS, list->rows.row[i]);

		/* The id is a text, because JavaScript rounds large numbers. */
		json_object_set_new(task, "id", text_json(sqlite_mysql_id_text(me, id)));
		if (is_shared && json_integer_value(json_object_get(task, "lacks_origin")) != 0)
			json_object_set_new(task, "is_shared", json_true());
		json_object_del(task, "lacks_origin");
		sqlite_mysql_describe(list->plan, task,
							  json_object_get(failures, rs_text_of_id(&me->arena, id)));
		json_array_append_new(tasks, task);
	}
	json_decref(failures);
	return tasks;
}

static json_t *
list_tasks(sqlite_mysql *me, rs_plan *plan, const json_t *choice)
{
	listing list = {.me = me,
					.plan = plan,
					.choice = choice,
					.state_of_row = state_template(me, plan),
					.deadline = rs_monotonic() + LIST_SECONDS * RS_SECOND,
					.rows = {.arena = &me->arena}};

	if (list.state_of_row == NULL || me->error != NULL)
		return NULL;
	/* Python's tasks exist only on PostgreSQL. */
	if (text_of(choice, "function") == NULL)
		find_tasks(&list);
	if (list.ids.count > 0)
		read_rows(&list, "{table}" AS_ROW "{id_index}",
				  "{id} IN (:ids) AND " IS_LISTED NEWEST_FIRST);
	return json_pack("{s:o, s:b, s:b}", "tasks", describe_tasks(&list), "timed_out", list.is_late,
					 "capped", list.is_capped);
}

json_t *
sqlite_mysql_tasks(sqlite_mysql *me, const char *name, const char *text)
{
	rs_plan *plan = sqlite_mysql_subscription(me, name);
	json_t *choice;
	json_t *answer;

	if (plan == NULL)
		return sqlite_mysql_fail(me);
	choice = json_loads(text, 0, NULL);
	answer = list_tasks(me, plan, choice);
	json_decref(choice);
	return answer;
}
