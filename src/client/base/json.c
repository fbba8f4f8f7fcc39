/*-------------------------------------------------------------------------
 *
 * json.c
 *	  Check the syntax of JSON with jansson.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <jansson.h>

bool
rs_is_json(const char *text, size_t length, size_t *problem)
{
	/* Read integers as reals, because jansson refuses those that exceed a signed 64-bit integer. */
	const size_t flags = JSON_DECODE_ANY | JSON_ALLOW_NUL | JSON_DECODE_INT_AS_REAL;
	json_error_t error;
	json_t *value = json_loadb(text, length, flags, &error);
	/* jansson overlooks a zero byte after a number or a word. */
	bool result = value != NULL && memchr(text, '\0', length) == NULL;

	*problem = (size_t) error.position;
	json_decref(value);
	return result;
}
