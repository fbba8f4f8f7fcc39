/*-------------------------------------------------------------------------
 *
 * fuzz_json.c
 *	  Checks any text as a JSON payload.  The result must be the same as jansson's,
 *	  except for numbers and names that jansson cannot represent.
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <jansson.h>
#include <stdlib.h>
#include <string.h>

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size);

int
LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
	const char *text = (const char *) data;
	size_t problem;
	bool is_json = rs_is_json(text, size, &problem);
	json_error_t error = {0};
	json_t *parsed = json_loadb(text, size, JSON_DECODE_ANY | JSON_ALLOW_NUL, &error);
	bool is_read = parsed != NULL || json_error_code(&error) == json_error_numeric_overflow ||
				   json_error_code(&error) == json_error_null_byte_in_key;

	json_decref(parsed);
	/* jansson ends a text at a zero byte. */
	if (problem > size || (is_json && !is_read) ||
		(parsed != NULL && !is_json && memchr(text, '\0', size) == NULL))
		abort();
	return 0;
}
