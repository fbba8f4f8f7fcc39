/*-------------------------------------------------------------------------
 *
 * actions.c
 *	  Cancel, retry or redrive the tasks that a request names, on any database.
 *
 * The page sends a JSON object with these members:
 *
 *	ids			the ids of 1 to MAX_IDS tasks, as strings
 *	only_dead	optional.  The operator chose dead tasks, so skip those that are no longer dead
 *
 * A source gets both members, and each id once.  It changes the tasks in one transaction, and
 * checks in that transaction that they belong to the subscription.  It returns the number of
 * "changed" tasks.  The others count as "unchanged", which includes an id that its column cannot
 * hold.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

bool
takes_ids(question asked)
{
	return asked == DO_CANCEL || asked == DO_RETRY || asked == DO_REDRIVE;
}

/* Return a new array with each of the ids once, or NULL if they are not a valid list. */
static json_t *
distinct_ids(const json_t *ids)
{
	json_t *seen;
	json_t *result;
	json_t *id;
	size_t i;

	if (json_array_size(ids) == 0 || json_array_size(ids) > MAX_IDS)
		return NULL;
	json_array_foreach(ids, i, id)
	{
		if (!json_is_string(id))
			return NULL;
	}
	seen = json_object();
	result = json_array();
	json_array_foreach(ids, i, id)
	{
		if (json_object_get(seen, json_string_value(id)) == NULL)
			json_array_append(result, id);
		json_object_set_new(seen, json_string_value(id), json_true());
	}
	json_decref(seen);
	return result;
}

json_t *
source_act(source *on, question asked, const char *name, const char *text)
{
	json_t *given = json_loads(text, 0, NULL);
	json_t *listed = NULL;
	int only_dead = false; /* Jansson stores a Boolean in an int */
	bool is_valid = json_unpack(given, "{s:o, s?b!}", "ids", &listed, "only_dead", &only_dead) == 0;
	json_t *ids = is_valid ? distinct_ids(listed) : NULL;
	json_int_t named = (json_int_t) json_array_size(ids);
	/* This fails if ids is NULL. */
	json_t *checked = json_pack("{s:o, s:b}", "ids", ids, "only_dead", only_dead);
	char *checked_text = json_dumps(checked, JSON_COMPACT);
	json_t *answer;
	const json_t *changed;

	json_decref(given);
	json_decref(checked);
	if (checked_text == NULL)
		return source_error("the list of tasks is invalid", "Choose 1 to 10,000 tasks.");
	answer = on->ask(on, asked, name, checked_text);
	free(checked_text);
	changed = json_object_get(answer, "changed");
	if (changed != NULL)
		json_object_set_new(answer, "unchanged", json_integer(named - json_integer_value(changed)));
	return answer;
}
