/*-------------------------------------------------------------------------
 *
 * answer.c
 *	  Read a source's answers, which are JSON, and build error answers.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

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

json_t *
source_error(const char *message, const char *hint)
{
	return json_pack("{s:o, s:o}", "error", text_json(message), "hint", text_json(hint));
}
