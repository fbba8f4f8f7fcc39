/*-------------------------------------------------------------------------
 *
 * tasks.c
 *	  List the tasks of a subscription, on any database.
 *
 * The page sends a choice, which is a JSON object with exactly one of the first three members:
 *
 *	state	ready, waiting, running, dead, completed, discarded or cancelled
 *	id		the task with this id
 *	text	the tasks with this text in their payload, in upper or lower case
 *	error	only tasks with a reason like this (errors.c).  The answer has all of their "ids", and
 *			the number of "unknown_errors", which are tasks without a recorded reason
 *	function	only tasks of this Python function, among the first 10,000 of the chosen list.
 *			For dead tasks, the answer has all of their "ids"
 *	ids		true: the answer has the "ids" of all pages
 *	skip	the number of tasks on earlier pages
 *
 * A source gets the checked choice with "skip", "limit", and the "length" at which it cuts
 * payloads.  It returns "tasks" with the members id, state, attempts, payload, call, reason,
 * detail, origin, published, due and ended, as far as the table has them.  After LIST_SECONDS, it
 * returns the tasks that it has found so far, and sets "timed_out".  "capped" says that a limit on
 * the rows may have hidden further tasks.
 *
 * A source lists no task that came from another subscription's group.  If several subscriptions
 * have one dead-letter group, and a task's origin is unknown, the task has the member "is_shared".
 * Such tasks are not among the "ids", and "shared" has their number.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

/* A page has 20 tasks.  One more shows that there is another page. */
#define PAGE_LIMIT 21

/* The characters of a payload in a list, and on the page of its task. */
#define PREVIEW_LENGTH 200
#define PAYLOAD_LENGTH 20000

typedef struct choice
{
	const char *state;
	const char *id;
	const char *text;
	const char *error;
	const char *function;
	int skip;
	int wants_ids; /* Jansson stores a Boolean in an int */
} choice;

static bool
is_valid(const choice *chosen)
{
	static const char *const states[] = {"ready",     "waiting",   "running",  "dead",
										 "completed", "discarded", "cancelled"};

	if ((chosen->state != NULL) + (chosen->id != NULL) + (chosen->text != NULL) != 1 ||
		chosen->skip < 0)
		return false;
	for (size_t i = 0; i < sizeof(states) / sizeof(states[0]); i++)
	{
		if (is_equal(chosen->state, states[i]))
			return true;
	}
	return chosen->state == NULL;
}

static json_t *
read_tasks(source *from, const char *name, const choice *chosen, int skip, int limit)
{
	json_t *wanted =
		json_pack("{s:s?, s:s?, s:s?, s:s?, s:i, s:i, s:i}", "state", chosen->state, "id",
				  chosen->id, "text", chosen->text, "function", chosen->function, "skip", skip,
				  "limit", limit, "length", chosen->id != NULL ? PAYLOAD_LENGTH : PREVIEW_LENGTH);
	char *text = json_dumps(wanted, JSON_COMPACT);
	json_t *answer;

	json_decref(wanted);
	if (text == NULL)
		return source_error("the id is not valid UTF-8", NULL);
	answer = from->ask(from, ASK_TASKS, name, text);
	free(text);
	return answer;
}

/* Return the number of tasks whose error is not recorded. */
static json_int_t
count_unknown_errors(const json_t *tasks)
{
	json_int_t count = 0;

	for (size_t i = 0; i < json_array_size(tasks); i++)
		count += text_of(json_array_get(tasks, i), "reason") == NULL;
	return count;
}

/* Put a page of the tasks into the answer, and the ids of those that are certainly its own. */
static void
set_page_and_ids(json_t *answer, const json_t *tasks, int skip)
{
	json_t *page = json_array();
	json_t *ids = json_array();
	json_t *task;
	size_t i;

	json_array_foreach(tasks, i, task)
	{
		if (!json_is_true(json_object_get(task, "is_shared")))
			json_array_append(ids, json_object_get(task, "id"));
		if (i >= (size_t) skip && json_array_size(page) < PAGE_LIMIT)
			json_array_append(page, task);
	}
	json_object_set_new(answer, "shared",
						json_integer((json_int_t) (json_array_size(tasks) - json_array_size(ids))));
	json_object_set_new(answer, "tasks", page);
	json_object_set_new(answer, "ids", ids);
}

/* Return a page of tasks, and the ids of all pages, so that the user can act on exactly these. */
static json_t *
read_with_ids(source *from, const char *name, const choice *chosen)
{
	/* One more task shows that the list is incomplete. */
	json_t *answer = read_tasks(from, name, chosen, 0, MAX_IDS + 1);
	json_t *all = json_object_get(answer, "tasks");
	json_t *matching;

	if (all == NULL)
		return answer;
	if (json_array_remove(all, MAX_IDS) == 0)
		json_object_set_new(answer, "capped", json_true());
	if (chosen->error != NULL)
	{
		json_object_set_new(answer, "unknown_errors", json_integer(count_unknown_errors(all)));
		matching = tasks_with_error(all, chosen->error);
	}
	else
		matching = json_incref(all);
	set_page_and_ids(answer, matching, chosen->skip);
	json_decref(matching);
	return answer;
}

json_t *
source_tasks(source *from, const char *name, const char *text)
{
	json_t *given = json_loads(text, 0, NULL);
	choice chosen = {0};
	json_t *answer;

	if (json_unpack(given, "{s?s, s?s, s?s, s?s, s?s, s?i, s?b}", "state", &chosen.state, "id",
					&chosen.id, "text", &chosen.text, "error", &chosen.error, "function",
					&chosen.function, "skip", &chosen.skip, "ids", &chosen.wants_ids) != 0 ||
		!is_valid(&chosen))
		answer = source_error("the task filter is invalid", "Choose a state, an id or a text.");
	else if (chosen.wants_ids || chosen.error != NULL ||
			 (chosen.function != NULL && is_equal(chosen.state, "dead")))
		answer = read_with_ids(from, name, &chosen);
	else
		answer = read_tasks(from, name, &chosen, chosen.skip, PAGE_LIMIT);
	json_decref(given);
	return answer;
}
