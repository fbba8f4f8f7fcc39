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

json_t *
count_json(int64_t count)
{
	if (count < 0)
		return json_null();
	return json_integer((json_int_t) count);
}

static void
add_row(json_t *rows, const ruststream_status *row)
{
	json_t *object = json_object();

	json_object_set_new(object, "subscription", text_json(row->subscription));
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
	json_object_set_new(object, "last_error", text_json(row->last_error));
	json_object_set_new(object, "last_error_at", text_json(row->last_error_at));
	json_array_append_new(rows, object);
}

/* Return a text of a row that add_row has made, or NULL. */
static const char *
text_in(const json_t *row, const char *column)
{
	return json_string_value(json_object_get(row, column));
}

/* Return a name of a row as the table shows it.  The buffer has MOST_SHOWN bytes. */
static const char *
shown_name(const json_t *row, const char *column, char *buffer)
{
	const char *name = text_in(row, column);

	return name != NULL ? printable(name, buffer, MOST_SHOWN) : "-";
}

/* Return the number of characters in a text in UTF-8.  The widths of printf count bytes. */
static int
count_characters(const char *text)
{
	int count = 0;

	for (; *text != '\0'; text++)
	{
		if (((unsigned char) *text & 0xC0) != 0x80)
			count++;
	}
	return count;
}

/* Return the width of a column of names, which is that of its heading or its longest name. */
static int
column_width(const json_t *rows, const char *column)
{
	int width = count_characters(column);

	for (size_t i = 0; i < json_array_size(rows); i++)
	{
		char shown[MOST_SHOWN];
		int length = count_characters(shown_name(json_array_get(rows, i), column, shown));

		if (length > width)
			width = length;
	}
	return width;
}

static void
print_name(const json_t *row, const char *column, int width)
{
	char shown[MOST_SHOWN];
	const char *name = shown_name(row, column, shown);

	printf("%s%*s  ", name, width - count_characters(name), "");
}

static void
print_count(const json_t *row, const char *column, int width)
{
	const json_t *count = json_object_get(row, column);

	if (json_is_null(count))
		printf("%*s", width, "-");
	else
		printf("%*lld", width, (long long) json_integer_value(count));
}

static void
print_row(const json_t *row, int name_width, int queue_width)
{
	const char *explanation = text_in(row, "explanation");
	const char *last_error = text_in(row, "last_error");
	const char *failed_at = text_in(row, "last_error_at");
	char shown[MOST_SHOWN];

	print_name(row, "subscription", name_width);
	print_name(row, "queue", queue_width);
	printf("%-15s ", text_in(row, "state"));
	print_count(row, "ready", 9);
	print_count(row, "waiting", 9);
	print_count(row, "running", 9);
	print_count(row, "dead", 9);
	print_count(row, "delivered", 10);
	print_count(row, "failed", 9);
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
	int name_width = column_width(rows, "subscription");
	int queue_width = column_width(rows, "queue");

	printf("%-*s  %-*s  %-15s %9s%9s%9s%9s%10s%9s\n", name_width, "subscription", queue_width,
		   "queue", "state", "ready", "waiting", "running", "dead", "delivered", "failed");
	for (size_t i = 0; i < json_array_size(rows); i++)
		print_row(json_array_get(rows, i), name_width, queue_width);
}

/* Only collect the row, because the widths of the table depend on all rows. */
void
show_status_row(void *arg, const ruststream_status *row)
{
	status_output *output = arg;

	if (output->rows == NULL)
		output->rows = json_array();
	add_row(output->rows, row);
}

void
end_status(status_output *output)
{
	if (output->rows == NULL)
		puts(output->asked->json ? "[]" : "no subscriptions");
	else if (output->asked->json)
		print_json(stdout, output->rows);
	else
	{
		print_table(output->rows);
		json_decref(output->rows);
	}
}
