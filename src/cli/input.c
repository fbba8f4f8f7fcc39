/*-------------------------------------------------------------------------
 *
 * input.c
 *	  Read text that may come from a file, as in --handler "$(cat FILE)".
 *
 * Editors add a byte order mark, CRLF and blank lines, which the user does not see.  rs_trim
 * removes those around a text.  Only the main thread calls these functions, before it starts
 * other threads.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/base/base.h"

/* The results, which last until the program ends. */
static rs_arena results;

char *
trim_input(const request *asked, const char *text, const char *what)
{
	rs_error error;
	char *copy;

	if (!rs_copy_trimmed(&results, text, what, &copy, &error))
		complain(asked, "%s", rs_format_error(&error).text);
	return copy;
}

const char *
read_variable(const request *asked, const char *name)
{
	return trim_input(asked, getenv(name), name);
}

/*
 * Replace CRLF by LF in a command for the shell, which would take the CR for a part of the line's
 * last word.  Between quotes, the CR is data and stays.  A here-document can contain a lone quote,
 * so quotes do not count after a here-document has begun.
 */
static void
convert_line_ends(char *script)
{
	char *out = script;
	char closing = '\0'; /* the character that ends the current string or comment */
	char previous = '\n';
	bool is_escaped = false;
	bool counts_quotes = true;

	for (const char *at = script; *at != '\0'; at++)
	{
		if (at[0] == '\r' && at[1] == '\n' && closing != '\'' && (closing != '"' || is_escaped))
			continue;
		if (is_escaped)
			is_escaped = false;
		else if (*at == '\\' && (closing == '\0' || closing == '"'))
			is_escaped = true;
		else if (*at == closing)
			closing = '\0';
		else if (closing == '\0' && at[0] == '<' && at[1] == '<')
			counts_quotes = false;
		else if (closing == '\0' && counts_quotes && (*at == '\'' || *at == '"'))
			closing = *at;
		else if (closing == '\0' && *at == '#' && strchr(" \t\n;&|(", previous) != NULL)
			closing = '\n';
		previous = *at;
		*out++ = previous;
	}
	*out = '\0';
}

const char *
trim_option(const request *asked, const char *name, const char *value)
{
	bool is_script = rs_is_among(name, "exec allow-exec");
	char what[64];
	char *copy;

	/* In other values, such as keys and group names, each byte is data. */
	if (!is_script && !rs_is_among(name, "handler url headers http-headers schedule"))
		return value;
	(void) snprintf(what, sizeof(what), "the value of --%s", name);
	copy = trim_input(asked, value, what);
	if (is_script)
		convert_line_ends(copy);
	return copy;
}
