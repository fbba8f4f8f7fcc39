/*-------------------------------------------------------------------------
 *
 * source.c
 *	  The interface to a database of any engine, and helpers that read its answers.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include <string.h>

const char *
text_of(const json_t *row, const char *name)
{
	return json_string_value(json_object_get(row, name));
}

json_t *
first_row(const json_t *rows)
{
	return json_array_get(rows, 0);
}

bool
is_equal(const char *a, const char *b)
{
	return a != NULL && b != NULL && strcmp(a, b) == 0;
}

json_t *
find_member(const json_t *rows, const char *name, const char *value)
{
	size_t i = 0;

	while (i < json_array_size(rows) && !is_equal(text_of(json_array_get(rows, i), name), value))
		i++;
	return json_array_get(rows, i);
}

source *
source_connect(const request *asked)
{
#ifdef RS_WITH_POSTGRES
	if (is_postgres(asked))
	{
		check_postgres_url(asked);
		return source_open_postgres(asked);
	}
#endif
	return source_open_tables(asked);
}

bool
source_report(const request *asked, const json_t *answer, int code)
{
	const char *error = text_of(answer, "error");
	const char *hint = text_of(answer, "hint");

	if (error != NULL)
		(void) fail_with(asked, code, "%s%s%s", error, hint != NULL ? ". " : "",
						 hint != NULL ? hint : "");
	return error != NULL;
}

source *
source_open(const request *asked)
{
	source *result = source_connect(asked);
	json_t *overview = result != NULL ? result->ask(result, ASK_OVERVIEW, NULL, NULL) : NULL;

	if (result != NULL && source_report(asked, overview, EXIT_NO_DATABASE))
	{
		result->close(result);
		result = NULL;
	}
	json_decref(overview);
	return result;
}

json_t *
source_error(const char *message, const char *hint)
{
	json_t *text = json_string(message);

	return json_pack("{s:o, s:s?}", "error", text != NULL ? text : json_string("(not UTF-8)"),
					 "hint", hint);
}

/* Return true if a subscription can deliver, judging by the first words of its state. */
static bool
is_healthy(const char *state)
{
	static const char *const ill[] = {"broken",      "locked",        "rows set aside",
									  "waiting for", "not preloaded", "workers are off"};

	for (size_t i = 0; i < sizeof(ill) / sizeof(ill[0]); i++)
	{
		if (strncmp(state, ill[i], strlen(ill[i])) == 0)
			return false;
	}
	return true;
}

json_t *
source_overview(source *from, history *all)
{
	json_t *overview = from->ask(from, ASK_OVERVIEW, NULL, NULL);
	size_t i;
	json_t *row;

	json_array_foreach(json_object_get(overview, "subscriptions"), i, row)
	{
		const char *state = text_of(row, "state");

		json_object_set_new(row, "healthy", json_boolean(is_healthy(state)));
	}
	if (all != NULL)
		history_add(all, overview, time(NULL));
	return overview;
}
