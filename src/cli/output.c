/*-------------------------------------------------------------------------
 *
 * output.c
 *	  The output of the command line.
 *
 * Results go to standard output, everything else to standard error.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/catalog/allow.h"

#include <jansson.h>
#include <stdarg.h>

/* The buffer size for printable(), which is larger than any message. */
#define MOST_SHOWN 4096

int
exit_code(ruststream_code code)
{
	switch (code)
	{
		case RUSTSTREAM_OK:
			return EXIT_DONE;
		case RUSTSTREAM_MISUSE:
			return EXIT_USAGE;
		case RUSTSTREAM_NOT_FOUND:
			return EXIT_NOT_FOUND;
		case RUSTSTREAM_REFUSED:
			return EXIT_REFUSED;
		case RUSTSTREAM_UNAVAILABLE:
		case RUSTSTREAM_NOT_INSTALLED:
			return EXIT_NO_DATABASE;
		case RUSTSTREAM_BUSY:
			return EXIT_STILL_BUSY;
		default:
			return EXIT_FAILED;
	}
}

json_t *
bytes_json(const char *bytes, size_t length)
{
	char *text = NULL;
	size_t size = 0;
	FILE *out;
	json_t *result;

	if (memchr(bytes, '\0', length) == NULL && rs_is_utf8(bytes, length))
		return json_stringn_nocheck(bytes, length);
	if ((out = open_memstream(&text, &size)) == NULL)
		return NULL;
	for (size_t i = 0; i < length;)
	{
		size_t found = rs_utf8_length(bytes + i, length - i);

		if (found == 0 || bytes[i] == '\0')
			fprintf(out, "\\x%02x", (unsigned char) bytes[i++]);
		else
		{
			(void) fwrite(bytes + i, 1, found, out);
			i += found;
		}
	}
	result = fclose(out) == 0 ? json_stringn_nocheck(text, size) : NULL;
	free(text);
	return result;
}

json_t *
text_json(const char *text)
{
	return text != NULL ? bytes_json(text, strlen(text)) : json_null();
}

json_t *
parse_server_json(const char *text)
{
	char *copy = strdup(text);
	json_t *result;

	if (copy == NULL)
		return NULL;
	/* The name of a role keeps the encoding of the database in which the role was created. */
	rs_make_utf8(copy);
	result = json_loads(copy, JSON_DECODE_ANY, NULL);
	free(copy);
	return result;
}

const char *
text_of(const json_t *row, const char *name)
{
	return json_string_value(json_object_get(row, name));
}

const char *
printable(const char *text, char *shown, size_t size)
{
	size_t length = 0;

	while (*text != '\0' && length + 5 < size)
	{
		unsigned char c = (unsigned char) *text;
		size_t found = rs_utf8_length(text, strnlen(text, 4));
		/* U+0080 to U+009F, which are control characters for some terminals, too. */
		bool is_wide = found == 2 && c == 0xC2 && (unsigned char) text[1] < 0xA0;

		if (is_wide)
			c = (unsigned char) text[1];
		if (found == 0 || is_wide || c < 0x20 || c == 0x7F)
			length += (size_t) snprintf(shown + length, size - length, "\\x%02x", c);
		else
		{
			memcpy(shown + length, text, found);
			length += found;
		}
		text += found > 0 ? found : 1;
	}
	shown[length] = '\0';
	return shown;
}

static void
print_json(FILE *to, json_t *value)
{
	char *text = json_dumps(value, JSON_COMPACT | JSON_ENCODE_ANY);

	fprintf(to, "%s\n", text != NULL ? text : "null");
	free(text);
	json_decref(value);
}

/* Print a hint of any length, because a command in it is useless if it is truncated. */
static void
print_hint(const char *hint)
{
	size_t size = strlen("\\xNN") * strlen(hint) + sizeof("\\xNN") + 1;
	char *shown = malloc(size);

	if (shown != NULL)
		fprintf(stderr, "hint: %s\n", printable(hint, shown, size));
	free(shown);
}

void
show_allow_option(const char *program)
{
	rs_arena arena = {0};

	fprintf(stderr, "ruststream: to serve this subscription, start work with %s\n",
			rs_allow_option(&arena, program));
	rs_arena_free(&arena);
}

void
print_error(const request *asked, int code, const char *message, const char *hint,
			const char *state)
{
	char shown[MOST_SHOWN];

	if (asked->json)
		print_json(stderr,
				   json_pack("{s:o, s:o, s:o, s:i}", "error", text_json(message), "hint",
							 text_json(hint[0] != '\0' ? hint : NULL), "state",
							 text_json(state[0] != '\0' ? state : NULL), "exit_code", code));
	else
		fprintf(stderr, "ruststream: %s\n", printable(message, shown, sizeof(shown)));
	if (!asked->json && hint[0] != '\0')
		print_hint(hint);
}

int
show_error(const request *asked, const ruststream *db)
{
	int code;

	if (db == NULL)
		return fail_with(asked, EXIT_FAILED, "out of memory");
	code = exit_code(ruststream_error(db));
	print_error(asked, code, ruststream_message(db), ruststream_hint(db), ruststream_state(db));
	return code;
}

int
fail_with(const request *asked, int code, const char *format, ...)
{
	va_list arguments;
	char message[1024];

	va_start(arguments, format);
	(void) vsnprintf(message, sizeof(message), format, arguments);
	va_end(arguments);
	print_error(asked, code, message, "", "");
	return code;
}

void
hide_password(char *url)
{
	const char *at = strrchr(url, '@');
	char *slashes = strstr(url, "://");

	if (slashes != NULL && at != NULL)
	{
		char *colon = strchr(slashes + strlen("://"), ':');

		if (colon != NULL && colon < at)
			memset(colon + 1, 'x', (size_t) (at - colon - 1));
	}
	/* libpq also accepts it as a parameter. */
	while ((url = strstr(url, "password=")) != NULL)
	{
		url += strlen("password=");
		memset(url, 'x', strcspn(url, "&"));
	}
}

void
complain(const request *asked, const char *format, ...)
{
	va_list arguments;
	char message[1024];
	char hint[128] = "Try: ruststream help";
	char *slashes;
	int length;

	va_start(arguments, format);
	length = vsnprintf(message, sizeof(message), format, arguments);
	va_end(arguments);
	/* The message may quote a URL that stands in the wrong place. */
	hide_password(message);
	/* A message that was cut can lack the "@" that ends a long password, such as a token. */
	slashes = strstr(message, "://");
	if (length >= (int) sizeof(message) && slashes != NULL)
		slashes[strlen("://")] = '\0';
	if (asked->command != NULL)
		(void) snprintf(hint, sizeof(hint), "Try: ruststream help %s", asked->command->name);
	print_error(asked, EXIT_USAGE, message, hint, "");
	_Exit(EXIT_USAGE);
}

void
show_notice(void *arg, const char *text)
{
	char shown[MOST_SHOWN];

	(void) arg;
	fprintf(stderr, "ruststream: %s\n", printable(text, shown, sizeof(shown)));
}

void
show_id(const request *asked, const char *id)
{
	if (asked->json)
		print_json(stdout, json_pack("{s:o}", "id", text_json(id[0] != '\0' ? id : NULL)));
	else
		printf("%s\n", id);
}

void
show_statement(const request *asked, const char *sql)
{
	if (asked->json)
		print_json(stdout, json_pack("{s:o}", "sql", text_json(sql)));
	else
		printf("%s;\n", sql);
}

void
show_cancelled(const request *asked, bool is_cancelled)
{
	if (asked->json)
		print_json(stdout, json_pack("{s:b}", "cancelled", is_cancelled));
	else
		puts(is_cancelled ? "true" : "false");
}

void
show_moved(const request *asked, int64_t moved)
{
	printf(asked->json ? "{\"moved\": %lld}\n" : "%lld\n", (long long) moved);
}

void
show_installation(const request *asked, const char *text, const char *action, const char *version)
{
	char shown[MOST_SHOWN];

	if (asked->json)
		print_json(stdout,
				   json_pack("{s:s, s:o}", "action", action, "version", text_json(version)));
	else
		printf("%s\n", printable(text, shown, sizeof(shown)));
}

void
show_counts(const request *asked, int64_t delivered, int64_t failed)
{
	if (asked->json)
		print_json(stdout, json_pack("{s:I, s:I}", "delivered", (json_int_t) delivered, "failed",
									 (json_int_t) failed));
	else
		fprintf(stderr, "ruststream: delivered %lld, of which %lld failed\n", (long long) delivered,
				(long long) failed);
}

/* ----------------------------------------------------------------- status */

/* Return a count as JSON.  A negative count is unknown, and becomes null. */
static json_t *
count_json(int64_t count)
{
	if (count < 0)
		return json_null();
	return json_integer((json_int_t) count);
}

void
add_status_row(void *rows, const ruststream_status *row)
{
	json_t *object = json_object();

	for (const ruststream_column *column = row->columns; column->name != NULL; column++)
		json_object_set_new(object, column->name,
							column->is_number ? json_loads(column->text, JSON_DECODE_ANY, NULL)
											  : text_json(column->text));
	/* The library has counted again, or has filled the row of a queue without a subscription. */
	json_object_set_new(object, "queue", text_json(row->queue));
	json_object_set_new(object, "state", text_json(row->state));
	json_object_set_new(object, "explanation", text_json(row->explanation));
	json_object_set_new(object, "workers", json_integer((json_int_t) row->workers));
	json_object_set_new(object, "workers_wanted", json_integer((json_int_t) row->workers_wanted));
	json_object_set_new(object, "ready", count_json(row->ready));
	json_object_set_new(object, "waiting", count_json(row->waiting));
	json_object_set_new(object, "running", count_json(row->running));
	json_object_set_new(object, "dead", count_json(row->dead));
	json_object_set_new(object, "capped", json_boolean(row->capped));
	json_object_set_new(object, "oldest", text_json(row->oldest));
	json_object_set_new(object, "delivered", json_integer((json_int_t) row->delivered));
	json_object_set_new(object, "failed", json_integer((json_int_t) row->failed));
	json_object_set_new(object, "last_error_at", text_json(row->last_error_at));
	json_array_append_new(rows, object);
}

typedef struct table_column
{
	const char *name; /* NULL ends the list */
	int width;
	bool is_count; /* aligned on the right */
} table_column;

/* Return a cell as the table shows it, or the heading if row is NULL.  The buffer has MOST_SHOWN
 * bytes. */
static const char *
cell_text(const json_t *row, const char *column, char *buffer)
{
	const json_t *value = json_object_get(row, column);

	if (row == NULL)
		return column;
	if (json_is_string(value))
		return printable(json_string_value(value), buffer, MOST_SHOWN);
	if (!json_is_integer(value))
		return "-";
	(void) snprintf(buffer, MOST_SHOWN, "%lld", (long long) json_integer_value(value));
	return buffer;
}

/* Return the width of a column of names: that of its heading or its longest name, and a gap. */
static int
column_width(const json_t *rows, const char *column)
{
	size_t width = strlen(column);
	char shown[MOST_SHOWN];

	for (size_t i = 0; i < json_array_size(rows); i++)
		width = MAX(width, rs_count_characters(cell_text(json_array_get(rows, i), column, shown)));
	return (int) width + 2;
}

/* Print a row, or the headings if it is NULL. */
static void
print_row(const json_t *row, const table_column *columns)
{
	const char *explanation = text_of(row, "explanation");
	const char *last_error = text_of(row, "last_error");
	const char *failed_at = text_of(row, "last_error_at");
	char shown[MOST_SHOWN];

	for (const table_column *column = columns; column->name != NULL; column++)
	{
		const char *text = cell_text(row, column->name, shown);
		/* The widths of printf count bytes. */
		int width = column->width + (int) (strlen(text) - rs_count_characters(text));

		printf(column->is_count ? "%*s" : "%-*s", width, text);
	}
	if (json_is_true(json_object_get(row, "capped")) &&
		!json_is_null(json_object_get(row, "ready")))
		printf("  (counted up to 10,000)");
	putchar('\n');
	/* A worker records some problems as failures too, such as the reason why it cannot prune. */
	if (explanation != NULL && (last_error == NULL || strstr(last_error, explanation) == NULL))
		printf("    %s\n", printable(explanation, shown, sizeof(shown)));
	if (last_error != NULL)
		printf("    last error, %s: %s\n", failed_at != NULL ? failed_at : "",
			   printable(last_error, shown, sizeof(shown)));
}

static void
print_table(const json_t *rows)
{
	const table_column columns[] = {{"subscription", column_width(rows, "subscription"), false},
									{"queue", column_width(rows, "queue"), false},
									{"state", 16, false},
									{"ready", 9, true},
									{"waiting", 9, true},
									{"running", 9, true},
									{"dead", 9, true},
									{"delivered", 10, true},
									{"failed", 9, true},
									{NULL, 0, false}};

	print_row(NULL, columns);
	for (size_t i = 0; i < json_array_size(rows); i++)
		print_row(json_array_get(rows, i), columns);
}

void
show_status(const request *asked, json_t *rows)
{
	if (asked->json)
		print_json(stdout, json_incref(rows));
	else if (json_array_size(rows) == 0)
		puts("no subscriptions");
	else
		print_table(rows);
	json_decref(rows);
}
