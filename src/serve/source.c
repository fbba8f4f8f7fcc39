/*-------------------------------------------------------------------------
 *
 * source.c
 *	  A database that answers questions, whatever its engine.
 *
 *-------------------------------------------------------------------------
 */
#include "serve/serve.h"

#include <string.h>

/* Open a source that may not be able to answer. */
static source *
open_engine(const request *asked)
{
#ifdef RS_WITH_POSTGRES
	if (strncmp(asked->url, "postgres://", 11) == 0 ||
		strncmp(asked->url, "postgresql://", 13) == 0)
		return source_open_postgres(asked);
#endif
	return source_open_tables(asked);
}

source *
source_open(const request *asked)
{
	source *result = open_engine(asked);
	json_t *overview = result != NULL ? result->ask(result, "overview", false, NULL, NULL) : NULL;
	const char *error = json_string_value(json_object_get(overview, "error"));
	const char *hint = json_string_value(json_object_get(overview, "hint"));

	if (error != NULL)
	{
		(void) fail_with(asked, EXIT_NO_DATABASE, "%s%s%s", error, hint != NULL ? ". " : "",
						 hint != NULL ? hint : "");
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
	json_t *overview = from->ask(from, "overview", false, NULL, NULL);
	size_t i;
	json_t *row;

	json_array_foreach(json_object_get(overview, "subscriptions"), i, row)
	{
		const char *state = json_string_value(json_object_get(row, "state"));

		json_object_set_new(row, "healthy", json_boolean(is_healthy(state)));
	}
	if (all != NULL)
		history_add(all, overview, time(NULL));
	return overview;
}
