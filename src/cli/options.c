/*-------------------------------------------------------------------------
 *
 * options.c
 *	  Read the values of options, and refuse invalid ones.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

#include <errno.h>

const char *
optional_word(const request *asked, int n)
{
	if (n >= asked->word_count)
		return NULL;
	return asked->words[n];
}

/* Add a value of --allow-exec.  The list lasts until the program exits. */
static void
add_allowed(request *asked, const char *program)
{
	static rs_arena arena;
	static int room;

	asked->allowed = rs_grow(&arena, asked->allowed, asked->allowed_count, &room, sizeof(char *));
	if (asked->allowed == NULL)
		exit(show_error(asked, NULL));
	asked->allowed[asked->allowed_count++] = program;
}

void
set_option(request *asked, int n, const char *value)
{
	/* The last value of an option counts, but a request must not lose a header that way. */
	if (asked->values[n] != NULL && strcmp(asked->command->options[n].name, "http-headers") == 0)
		complain(asked, "give --http-headers only once, with commas between the headers");
	asked->values[n] = trim_option(asked, asked->command->options[n].name, value);
	if (strcmp(asked->command->options[n].name, "allow-exec") != 0)
		return;
	/* subscribe stores the trimmed text, but the library and SQL store a text as it is given. */
	add_allowed(asked, asked->values[n]);
	add_allowed(asked, value);
}

const char *
option_value(const request *asked, const char *name)
{
	const option_text *options = asked->command->options;

	for (int i = 0; options[i].name != NULL; i++)
	{
		if (strcmp(options[i].name, name) == 0)
			return asked->values[i];
	}
	return NULL;
}

bool
option_flag(const request *asked, const char *name)
{
	return option_value(asked, name) != NULL;
}

int64_t
option_duration(const request *asked, const char *name, int64_t least, int64_t otherwise)
{
	const char *text = option_value(asked, name);
	rs_schedule_problem ignored;
	double milliseconds;
	char *end;
	bool is_valid;

	if (text == NULL)
		return otherwise;
	/* A number without a unit means seconds. */
	milliseconds = strtod(text, &end) * 1000;
	is_valid = (end > text && *end == '\0') || rs_duration_parse(text, &milliseconds, &ignored);
	if (!is_valid || !(milliseconds >= 0 && milliseconds < 1e15))
		complain(asked, "--%s takes a time such as 500ms, 30s, 5m, 1h30m or 1d, not \"%s\"", name,
				 text);
	if (milliseconds < (double) least)
		complain(asked, "--%s must be at least %dms, not \"%s\"", name, (int) least, text);
	return (int64_t) milliseconds;
}

int64_t
option_number(const request *asked, const char *name, int64_t least, int64_t most,
			  int64_t otherwise)
{
	const char *text = option_value(asked, name);
	char *end;
	long long number;

	if (text == NULL)
		return otherwise;
	errno = 0;
	number = strtoll(text, &end, 10);
	if (end != text && *end == '\0' && errno == 0 && number >= least && number <= most)
		return number;
	complain(asked, "--%s takes a number from %lld to %lld, not \"%s\"", name, (long long) least,
			 (long long) most, text);
}

int64_t
option_time(const request *asked, const char *name)
{
	const char *text = option_value(asked, name);
	int64_t time;

	if (text == NULL)
		return 0;
	time = ruststream_parse_time(text);
	if (time != 0)
		return time;
	complain(asked, "--%s takes a time after 1970 such as 2030-01-31T12:00:00+01:00, not \"%s\"",
			 name, text);
}

const char *
option_program(const request *asked)
{
	const char *url = option_value(asked, "url");

	if (url == NULL && option_flag(asked, "http-headers"))
		complain(asked, "--http-headers needs --url");
	if (url == NULL)
		return option_value(asked, "exec");
	if (option_flag(asked, "exec"))
		complain(asked, "--exec and --url cannot be combined");
	if (rs_is_quoted(url))
		complain(asked, "the value of --url has quotes around it: remove them");
	if (strncmp(url, "http://", 7) != 0 && strncmp(url, "https://", 8) != 0)
		complain(asked, "--url must begin with http:// or https://");
	return url;
}

/* Read standard input, but stop as soon as it exceeds the limit of a payload.  Add a zero byte. */
static const char *
read_standard_input(const request *asked, size_t *length)
{
	static char *text; /* lasts until the program ends */
	const rs_limit *limit = &rs_payload_limit;
	size_t room = 0;

	/* A full buffer has no room for the zero byte, so the last size allows exactly the limit. */
	for (*length = 0; *length == room;)
	{
		char *larger;

		if (*length > limit->most)
		{
			rs_error error;

			(void) rs_error_set(&error, RUSTSTREAM_REFUSED, "54000", limit->hint,
								RS_LIMIT_MESSAGE(limit));
			print_error(asked, EXIT_REFUSED, error.message, error.hint, error.state);
			exit(EXIT_REFUSED);
		}
		room = 2 * room + BUFSIZ;
		if (room > limit->most)
			room = limit->most + 1;
		larger = realloc(text, room);
		if (larger == NULL)
			exit(show_error(asked, NULL));
		text = larger;
		*length += fread(text + *length, 1, room - *length, stdin);
	}
	if (ferror(stdin))
		complain(asked, "standard input cannot be read");
	text[*length] = '\0';
	return text;
}

const char *
read_payload(const request *asked, size_t *length)
{
	const char *word = optional_word(asked, 1);

	if (word != NULL && strcmp(word, "-") == 0)
		return read_standard_input(asked, length);
	*length = word != NULL ? strlen(word) : 0;
	return word;
}

bool
is_postgres(const request *asked)
{
	return strncmp(asked->url, "postgres://", 11) == 0 ||
		   strncmp(asked->url, "postgresql://", 13) == 0;
}
