/*-------------------------------------------------------------------------
 *
 * http_headers.c
 *	  The headers that a subscription adds to its requests, such as Authorization.
 *
 * The setting is a list of NAME=VARIABLE, so tables and arguments contain no value.  Only the
 * worker's environment does.  No message quotes an invalid list, which may contain a value by
 * mistake.
 *
 *-------------------------------------------------------------------------
 */
#include "client/handler/handler.h"

#include <strings.h>

/* With this prefix, no other secret can be sent, and programs do not inherit the variable. */
#define PREFIX "RUSTSTREAM_HEADER_"
#define WORD_CHARACTERS "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_"

/* Return true if http.c or libcurl decides the value of this header. */
static bool
is_reserved(const char *name)
{
	static const char *const names[] = {
		"Connection", "Content-Length",    "Content-Type",      "Expect",
		"Host",       "Idempotency-Key",   "Transfer-Encoding", "User-Agent",
		"Webhook-Id", "Webhook-Signature", "Webhook-Timestamp"};

	for (int i = 0; i < (int) RS_COUNT_OF(names); i++)
	{
		if (strcasecmp(name, names[i]) == 0)
			return true;
	}
	return strncasecmp(name, "Ruststream-", strlen("Ruststream-")) == 0;
}

static bool
consists_of(const char *text, const char *characters)
{
	return text[strspn(text, characters)] == '\0';
}

/* Split an item of the list in place, and check both parts. */
static bool
parse_item(char *item, rs_http_header *header, rs_error *error)
{
	item += strspn(item, " ");
	header->name = strsep(&item, "=");
	header->variable = item;
	if (item == NULL || header->name[0] == '\0' ||
		!consists_of(header->name, WORD_CHARACTERS "-.") ||
		strncmp(item, PREFIX, strlen(PREFIX)) != 0 || !consists_of(item, WORD_CHARACTERS))
		return rs_error_set(error, RUSTSTREAM_REFUSED, "",
							"Write NAME=VARIABLE for each header, with commas between them. "
							"Put each value into an environment variable that begins with " PREFIX
							".",
							"the list of HTTP headers is invalid");
	if (is_reserved(header->name))
		return rs_error_set(error, RUSTSTREAM_REFUSED, "",
							"Remove it from the list of HTTP headers.",
							"header \"%s\" is reserved for the worker", header->name);
	return true;
}

static bool
read_value(rs_http_header *header, rs_arena *arena, rs_error *error)
{
	char *value;

	if (!rs_copy_trimmed(arena, getenv(header->variable), header->variable, &value, error))
		return false;
	header->value = value;
	/* libcurl would omit a header with a blank value. */
	if (value == NULL || value[0] == '\0')
		return rs_error_set(error, RUSTSTREAM_REFUSED, "", "Set it in the worker's environment.",
							"header \"%s\" has no value, because %s is missing or empty",
							header->name, header->variable);
	for (const unsigned char *at = (const unsigned char *) header->value; *at != '\0'; at++)
	{
		if (*at < ' ' || *at == 0x7F)
			return rs_error_set(error, RUSTSTREAM_REFUSED, "", "Remove it from the value.",
								"%s contains a line break or another control character",
								header->variable);
	}
	return true;
}

/* Parse a list, which may be NULL, into *first.  Read the values only if this process "sends". */
bool
rs_http_read_headers(const char *list, bool sends, rs_arena *arena, rs_http_header **first,
					 rs_error *error)
{
	char *rest = rs_copy(arena, list);
	rs_http_header **link = first;

	*first = NULL;
	if (arena->is_exhausted)
		return rs_out_of_memory(error);
	while (rest != NULL)
	{
		rs_http_header *header = rs_alloc(arena, sizeof(*header));

		if (header == NULL)
			return rs_out_of_memory(error);
		if (!parse_item(strsep(&rest, ","), header, error) ||
			(sends && !read_value(header, arena, error)))
			return false;
		*link = header;
		link = &header->next;
	}
	return true;
}

/* Check a list, which may be NULL.  A process that sends requests also needs the values. */
bool
rs_http_check_headers(const char *list, bool sends, rs_error *error)
{
	rs_arena arena = {0};
	rs_http_header *ignored;
	bool is_valid;

	is_valid = rs_http_read_headers(list, sends, &arena, &ignored, error);
	rs_arena_free(&arena);
	return is_valid;
}
