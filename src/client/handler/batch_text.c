/*-------------------------------------------------------------------------
 *
 * batch_text.c
 *	  The text that a program or SQL gets for a batch.
 *
 * A program gets a JSON object for each row, on a line of its standard input.  SQL gets an array of
 * these as :payload, and returns one outcome for all:
 *
 *		{"id":"17","attempt":1,"headers":{"trace":"a"},"payload":"..."}
 *
 * The payload is a string, unless the subscription decodes it as JSON.  If it is not UTF-8, the
 * object has "payload_base64" instead.  For a program, it also has "idempotency_key".
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <jansson.h>
#include <openssl/evp.h>

/* Write a text as a string in UTF-8.  Return false if memory is exhausted. */
static bool
write_string(FILE *out, const char *text, size_t length)
{
	char *copy = strndup(text, length);
	json_t *string;
	bool done;

	if (copy == NULL)
		return false;
	/* An id of SQLite can have any bytes. */
	rs_make_utf8(copy);
	string = json_string(copy);
	done = json_dumpf(string, out, JSON_ENCODE_ANY) == 0;
	json_decref(string);
	free(copy);
	return done;
}

/* Write a JSON text on one line.  Strings in JSON contain no line ends. */
static void
write_json(FILE *out, const char *text, size_t length)
{
	for (size_t i = 0; i < length; i++)
		fputc(text[i] == '\n' || text[i] == '\r' ? ' ' : text[i], out);
}

static void
write_base64(FILE *out, const unsigned char *bytes, size_t length)
{
	unsigned char digits[5];

	for (size_t i = 0; i < length; i += 3)
	{
		(void) EVP_EncodeBlock(digits, bytes + i, (int) MIN(length - i, 3));
		fputs((char *) digits, out);
	}
}

/* Write the field with a row's key.  Return false if memory is exhausted. */
static bool
write_key(FILE *out, const ruststream_delivery *row)
{
	rs_arena arena = {0};
	const char *key = rs_request_key(&arena, row, false);
	bool done = key != NULL;

	/* A key has no character that JSON would escape. */
	if (done)
		fprintf(out, ",\"idempotency_key\":\"%s\"", key);
	rs_arena_free(&arena);
	return done;
}

/* Write a row's object.  Return false if memory is exhausted. */
static bool
write_row(FILE *out, const rs_call *call, const ruststream_delivery *row)
{
	size_t length = row->payload_length;
	bool is_text = row->payload == NULL ||
				   (rs_is_utf8(row->payload, length) && memchr(row->payload, 0, length) == NULL);
	size_t ignored;

	fputs("{\"id\":", out);
	if (!write_string(out, row->id, strlen(row->id)))
		return false;
	if (call->program != NULL && !write_key(out, row))
		return false;
	fprintf(out, ",\"attempt\":%lld,\"headers\":", (long long) row->attempt);
	if (row->headers != NULL && rs_is_json(row->headers, strlen(row->headers), &ignored))
		write_json(out, row->headers, strlen(row->headers));
	else
		fputs("null", out);
	if (!is_text)
	{
		fputs(",\"payload_base64\":\"", out);
		write_base64(out, row->payload, length);
		fputs("\"}", out);
		return true;
	}
	fputs(",\"payload\":", out);
	if (row->payload == NULL)
		fputs("null", out);
	else if (call->has_json)
		write_json(out, row->payload, length);
	else if (!write_string(out, row->payload, length))
		return false;
	fputc('}', out);
	return true;
}

/* Return the rows for the handler, which the caller frees, or NULL if memory is exhausted. */
char *
rs_rows_as_json(const rs_call *call, bool as_array, size_t *length)
{
	char *text = NULL;
	FILE *out = open_memstream(&text, length);
	bool failed = false;

	if (out == NULL)
		return NULL;
	assert(call->count > 0); /* the last row closes the array */
	if (as_array)
		fputc('[', out);
	for (int i = 0; i < call->count; i++)
	{
		failed |= !write_row(out, call, call->tasks[i]);
		if (!as_array)
			fputc('\n', out);
		else if (i + 1 < call->count)
			fputc(',', out);
		else
			fputc(']', out);
	}
	failed |= ferror(out) != 0;
	if (fclose(out) == 0 && !failed)
		return text;
	free(text);
	return NULL;
}
