/*-------------------------------------------------------------------------
 *
 * tasks.c
 *	  List the tasks of SQLite, MySQL and MariaDB.  tasks.c describes the choice and the answer.
 *
 * SQLite has no time limit for statements, so a thread interrupts the query, on all engines.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/query.h"
#include "cli/serve/sqlite_mysql/tasks.h"

/* clang-format off */
#define IS_OPEN "[processed_at:{processed_at} IS NULL][!processed_at:TRUE]"
#define HAS_ENDED "[processed_at:{processed_at} IS NOT NULL][!processed_at:FALSE]"
#define IN_GROUP "[group:{group} = :group][!group:TRUE]"
#define IN_DEAD_GROUP "[group:{group} = :dead_group][!group:FALSE]"
#define IN_EITHER_GROUP "(" IN_GROUP " OR " IN_DEAD_GROUP ")"
#define IS_DELAYED "[retry_after:{due} > {due:now}][!retry_after:FALSE]"
#define IS_DUE "[retry_after:{due} <= {due:now}][!retry_after:TRUE]"
#define IS_DEAD_IN_PLACE IN_GROUP " AND " HAS_ENDED " AND [outcome:{outcome} = 'dead'][!outcome:FALSE]"

/* Without leases, the workers report their tasks.  These ids are untrusted, so they are written in hex. */
#define IS_RUNNING \
	"[locked_until:{lease} > {lease:now}]" \
	"[!locked_until:HEX(CAST({id} AS CHAR)) IN (%s)]"
#define STATE \
	"CASE WHEN " HAS_ENDED " THEN " OUTCOME " WHEN " IN_DEAD_GROUP " THEN 'dead'" \
	" WHEN " IS_RUNNING " THEN 'running' WHEN " IS_DELAYED " THEN 'waiting' ELSE 'ready' END"

/* The id is cast to text, because JavaScript rounds large numbers. */
#define MEMBERS "id,state,attempt,payload,headers,due,ended"
#define SELECT \
	"SELECT " ID_TEXT ", %s, " COLUMN("attempt") ", [payload:SUBSTR({payload}, 1, %d)][!payload:NULL], " \
	HEADERS ", [retry_after:CAST({retry_after}%s AS CHAR)][!retry_after:NULL]," \
	" [processed_at:CAST({processed_at}%s AS CHAR)][!processed_at:NULL]" \
	" FROM %s WHERE %s LIMIT %d OFFSET %d"

#define NEWEST_FIRST " ORDER BY {id} DESC"
#define NEWEST_ROWS "(SELECT * FROM {table}" NEWEST_FIRST " LIMIT 10000) AS newest"

/* These limit the lists that no index finds. */
#define FIRST_ROWS "(SELECT * FROM {table}{index} WHERE " IN_GROUP " AND " IS_OPEN CLAIM_ORDER " LIMIT 10000) AS front"
#define IS_RECENT "{id} >= (SELECT MIN({id}) FROM (SELECT {id} FROM {table}" NEWEST_FIRST " LIMIT 100000) AS recent)"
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

	for (size_t i = 0; i < json_array_size(workers) && ids != NULL; i++)
	{
		const char *id = text_of(json_array_get(workers, i), "hex_id");

		if (id != NULL && id[0] != '\0')
			ids = rs_print(&me->arena, "%s, '%s'", ids, id);
	}
	if (ids == NULL)
		return NULL;
	return rs_print(&me->arena, STATE, ids);
}

/* Return the condition and the order for a choice.  The parameter :id is its id or its text. */
static const char *
condition_of(sqlite_mysql *me, const rs_plan *plan, const json_t *choice, const char *state_of_row)
{
	const char *state = text_of(choice, "state"); /* tasks.c has checked this word */

	/* Python's tasks exist only on PostgreSQL. */
	if (text_of(choice, "function") != NULL)
		return "FALSE";
	/* MySQL would take the text "12 chairs" for the number 12. */
	if (text_of(choice, "id") != NULL)
		return IN_EITHER_GROUP " AND {id} = :id AND CAST({id} AS CHAR) = :id";
	if (state == NULL)
		return IN_EITHER_GROUP
			" AND INSTR(LOWER(" COLUMN("payload") "), LOWER(:id)) > 0 AND " IS_RECENT NEWEST_FIRST;
	if (is_equal(state, "dead") && plan->subscription.dead_letter == NULL)
		return IS_DEAD_IN_PLACE NEWEST_FIRST;
	if (is_equal(state, "dead"))
		return IS_DEAD_IN_PLACE " OR " IN_DEAD_GROUP " AND " IS_OPEN NEWEST_FIRST;
	/* The comparison of the time lets the index skip the rows of the other state. */
	if (is_equal(state, "ready") || is_equal(state, "waiting"))
		return rs_print(&me->arena, IN_GROUP " AND " IS_OPEN " AND %s AND %s = '%s'" CLAIM_ORDER,
						is_equal(state, "ready") ? IS_DUE : IS_DELAYED, state_of_row, state);
	if (is_equal(state, "running"))
		return rs_print(&me->arena, "%s = 'running'" CLAIM_ORDER, state_of_row);
	if (is_equal(state, "completed"))
		return IN_EITHER_GROUP " AND " HAS_ENDED " AND " OUTCOME
							   " = 'completed' AND " IS_RECENT NEWEST_FIRST;
	/* The other ends are rare, so they need the index on the outcome. */
	return rs_print(&me->arena,
					IN_EITHER_GROUP " AND " HAS_ENDED " AND [!outcome:FALSE]"
									"[outcome:{outcome} = '%s' ORDER BY {processed_at} DESC]",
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

/* Return the chosen tasks among the rows of "from", or NULL after an error. */
static json_t *
find_tasks(sqlite_mysql *me, const rs_plan *plan, const json_t *choice, const char *from)
{
	const char *value = text_of(choice, "id");
	const char *state = state_template(me, plan);
	const char *condition;
	const char *template;

	if (state == NULL || (condition = condition_of(me, plan, choice, state)) == NULL)
		return NULL;
	template = rs_print(&me->arena, SELECT, state, number_of(choice, "length"),
						to_utc(plan, RS_ROLE_RETRY_AFTER), to_utc(plan, RS_ROLE_PROCESSED_AT), from,
						condition, number_of(choice, "limit"), number_of(choice, "skip"));
	if (template == NULL)
		return NULL;
	if (value == NULL)
		value = text_of(choice, "text");
	return sqlite_mysql_find(me, plan, MEMBERS, template, value);
}

/* An interrupted query returns nothing, so search a text in the newest rows first. */
static json_t *
find_newest_first(sqlite_mysql *me, const rs_plan *plan, const json_t *choice)
{
	json_t *newest = NULL;
	json_t *all;

	if (is_equal(text_of(choice, "state"), "running"))
		return find_tasks(me, plan, choice, FIRST_ROWS);
	if (text_of(choice, "text") != NULL)
		newest = find_tasks(me, plan, choice, NEWEST_ROWS);
	all = find_tasks(me, plan, choice, "{table}");
	return all != NULL ? all : newest;
}

static json_t *
list_tasks(sqlite_mysql *me, const rs_plan *plan, const json_t *choice)
{
	const json_t *failures = sqlite_mysql_failures(me, plan->subscription.name, NULL);
	json_t *tasks;
	bool is_late;
	watchdog dog = {me->db->session, rs_monotonic() + LIST_SECONDS * RS_SECOND};
	ticker timer;

	if (!start_ticker(&timer, watch, &dog))
		return source_error("cannot start a thread", NULL);
	tasks = json_array();
	json_array_extend(tasks, find_newest_first(me, plan, choice));
	stop_ticker(&timer);

	is_late = me->error != NULL && rs_monotonic() >= dog.deadline;
	if (is_late)
	{
		json_decref(me->error);
		me->error = NULL;
	}
	for (size_t i = 0; i < json_array_size(tasks); i++)
	{
		json_t *task = json_array_get(tasks, i);

		sqlite_mysql_describe(plan, task, find_member(failures, "id", text_of(task, "id")));
	}
	return json_pack("{s:o, s:b}", "tasks", tasks, "timed_out", is_late);
}

json_t *
sqlite_mysql_tasks(sqlite_mysql *me, const char *name, const char *text)
{
	const rs_plan *plan = sqlite_mysql_subscription(me, name);
	json_t *choice;
	json_t *answer;

	if (plan == NULL)
		return sqlite_mysql_fail(me);
	choice = json_loads(text, 0, NULL);
	answer = list_tasks(me, plan, choice);
	json_decref(choice);
	return answer;
}
