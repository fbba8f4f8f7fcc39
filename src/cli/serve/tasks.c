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
 *	error	only tasks with a reason like this (errors.c).  The answer has all of their "ids"
 *	function	only tasks of this Python function, among the first 10,000 of the chosen list.
 *			For dead tasks, the answer has all of their "ids"
 *	skip	the number of tasks on earlier pages
 *
 * A source gets the checked choice with "skip", "limit", and the "length" at which it cuts
 * payloads.  It returns "tasks" with the members id, state, attempts, payload, call, reason,
 * detail, origin, published, due and ended, as far as the table has them.  After LIST_SECONDS, it
 * returns the tasks that it has found so far, and sets "timed_out".
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

/* A page has 20 tasks.  One more shows that there is another page. */
#define PAGE_LIMIT 21

/* The number of tasks whose errors are compared. */
#define MAX_COMPARED 10000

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

/*
 * Return a page of the tasks with the chosen error or function, and the ids of all pages, so that
 * the user can act on exactly these tasks.  "capped" says that some were not compared.
 */
static json_t *
read_with_ids(source *from, const char *name, const choice *chosen)
{
	json_t *answer = read_tasks(from, name, chosen, 0, MAX_COMPARED);
	json_t *all = json_object_get(answer, "tasks");
	json_t *same = chosen->error != NULL ? tasks_with_error(all, chosen->error) : json_incref(all);
	json_t *page = json_array();
	json_t *ids = json_array();
	json_t *task;
	size_t i;

	json_array_foreach(same, i, task)
	{
		json_array_append(ids, json_object_get(task, "id"));
		if (i >= (size_t) chosen->skip && json_array_size(page) < PAGE_LIMIT)
			json_array_append(page, task);
	}
	json_decref(same);
	json_object_set_new(answer, "capped", json_boolean(json_array_size(all) == MAX_COMPARED));
	json_object_set_new(answer, "tasks", page);
	json_object_set_new(answer, "ids", ids);
	return answer;
}

json_t *
source_tasks(source *from, const char *name, const char *text)
{
	json_t *given = json_loads(text, 0, NULL);
	choice chosen = {0};
	json_t *answer;

	if (json_unpack(given, "{s?s, s?s, s?s, s?s, s?s, s?i}", "state", &chosen.state, "id",
					&chosen.id, "text", &chosen.text, "error", &chosen.error, "function",
					&chosen.function, "skip", &chosen.skip) != 0 ||
		!is_valid(&chosen))
		answer = source_error("the task filter is invalid", "Choose a state, an id or a text.");
	else if (chosen.error != NULL || (chosen.function != NULL && is_equal(chosen.state, "dead")))
		answer = read_with_ids(from, name, &chosen);
	else
		answer = read_tasks(from, name, &chosen, chosen.skip, PAGE_LIMIT);
	json_decref(given);
	return answer;
}

bool
source_has_twins(source *from, const char *name, const char *id)
{
	json_t *answer = read_tasks(from, name, &(choice){.id = id}, 0, 2);
	bool result = json_array_size(json_object_get(answer, "tasks")) > 1;

	json_decref(answer);
	return result;
}
