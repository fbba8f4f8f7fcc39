/*-------------------------------------------------------------------------
 *
 * url.c
 *	  Parse the URL of a database.
 *
 *		scheme:[//[user[:password]@][host[:port]]/]path[?name=value[&..]]
 *
 * For SQLite, the text after "sqlite:" or "sqlite://" is a path.  So sqlite:///var/app.db means
 * /var/app.db, and sqlite://app.db means app.db.  Each part may contain %XX escapes, except %00.
 *
 * The parser of libcurl cannot replace this one.  It refuses sqlite:app.db, a user without a host
 * as in mysql://app@/shop?socket=PATH, and a password with @ or # (test/client/library/url_test.c).
 *
 *-------------------------------------------------------------------------
 */
#include "client/base/base.h"

#include <ctype.h>

/*
 * The following functions cut a copy of the text into its parts.  If the text is invalid, they set
 * *problem to the reason.
 */

/* Decode the %XX of a part in place, and return it.  NULL is allowed. */
static char *
decode(char *part, const char **problem)
{
	char *out = part;

	if (part == NULL)
		return NULL;
	for (const char *at = part; *at != '\0'; at++)
	{
		if (*at != '%')
			*out++ = *at;
		else if (!isxdigit((unsigned char) at[1]) || !isxdigit((unsigned char) at[2]))
			*problem = "a % is not followed by two hexadecimal digits";
		else if (at[1] == '0' && at[2] == '0')
			*problem = "it contains %00";
		else
		{
			*out++ = (char) strtol((char[]){at[1], at[2], '\0'}, NULL, 16);
			at += 2;
		}
	}
	*out = '\0';
	return part;
}

/* Decode an optional part.  Return NULL if it is missing or empty. */
static char *
decode_optional(char *part, const char **problem)
{
	if (part == NULL || *part == '\0')
		return NULL;
	return decode(part, problem);
}

static int
parse_port(const char *digits, const char **problem)
{
	long port = strtol(digits, NULL, 10);

	if (*digits == '\0')
		*problem = "its port is empty";
	else if (digits[strspn(digits, "0123456789")] != '\0' || port < 1 || port > 65535)
		*problem = "its port is not a number from 1 to 65535";
	return (int) port;
}

/* Read user[:password]@host[:port]. */
static void
parse_authority(char *rest, rs_url *url, const char **problem)
{
	/* Use the last @, because a password may contain others. */
	char *at = strrchr(rest, '@');

	if (at != NULL)
	{
		*at = '\0';
		url->user = decode_optional(strsep(&rest, ":"), problem);
		url->password = decode(rest, problem);
		rest = at + 1;
	}
	if (*rest == '[')
	{
		url->host = decode(strsep(&rest, "]") + 1, problem);
		if (rest == NULL)
			*problem = "a [ has no ]";
		else if (*strsep(&rest, ":") != '\0')
			*problem = "the text after ] is not a port";
	}
	else
		url->host = decode_optional(strsep(&rest, ":"), problem);
	if (rest != NULL)
		url->port = parse_port(rest, problem);
}

static void
parse_query(char *rest, rs_url *url, const char **problem)
{
	if (rest != NULL && *rest == '\0')
		*problem = "nothing follows the ?";
	while (rest != NULL && *problem == NULL)
	{
		char *value = strsep(&rest, "&");
		char *name = strsep(&value, "=");

		if (value == NULL || *name == '\0')
			*problem = "a parameter is not written as name=value";
		url->parameter_names[url->parameter_count] = decode(name, problem);
		url->parameter_values[url->parameter_count++] = decode(value, problem);
	}
}

/* Return the URL of a server without its password, port and parameters. */
static char *
display_server(rs_arena *arena, const char *scheme, const rs_url *url)
{
	const char *host = url->host != NULL ? url->host : "";
	const char *database = url->database != NULL ? url->database : "";

	if (url->user == NULL)
		return rs_print(arena, "%s://%s/%s", scheme, host, database);
	return rs_print(arena, "%s://%s@%s/%s", scheme, url->user, host, database);
}

/* Read a whole URL.  Return the reason why it is invalid, or NULL. */
static const char *
parse(char *rest, rs_arena *arena, rs_url *url)
{
	const char *problem = NULL;
	const char *scheme = strsep(&rest, ":");
	char *path = strsep(&rest, "?");
	bool has_slashes;

	if (rs_is_quoted(scheme))
		return "it has quotes around it, which you must remove";
	if (path == NULL)
		return "it has no scheme";
	has_slashes = strncmp(path, "//", 2) == 0;
	if (has_slashes)
		path += 2;
	parse_query(rest, url, &problem);
	if (strcmp(scheme, "sqlite") == 0)
	{
		if (*path == '\0')
			return "it names no file";
		url->dialect = RS_DIALECT_SQLITE;
		url->database = decode(path, &problem);
		url->display = rs_print(arena, "sqlite:%s", url->database);
		return problem;
	}
	if (strcmp(scheme, "mysql") != 0 && strcmp(scheme, "mariadb") != 0)
		return "its scheme is unknown";
	if (!has_slashes)
		return "no // follows its scheme";
	url->dialect = RS_DIALECT_MYSQL;
	parse_authority(strsep(&path, "/"), url, &problem);
	url->database = decode_optional(path, &problem);
	url->display = display_server(arena, scheme, url);
	return problem;
}

bool
rs_url_parse(const char *text, rs_arena *arena, rs_url *url, rs_error *error)
{
	char *copy = rs_copy(arena, text);
	/* A URL has fewer parameters than characters. */
	size_t room = strlen(text) * sizeof(char *);
	const char *problem = NULL;

	*url = (rs_url){.parameter_names = rs_alloc(arena, room),
					.parameter_values = rs_alloc(arena, room)};
	if (!arena->is_exhausted)
		problem = parse(copy, arena, url);
	/* The message does not contain the text, which may include a password. */
	if (problem != NULL)
		rs_error_set(error, RUSTSTREAM_MISUSE, "",
					 "Write sqlite:PATH or mysql://user@host/database, with special characters as "
					 "%XX. On PostgreSQL, use the SQL functions or ruststream work postgres://..",
					 "invalid database URL: %s", problem);
	else if (arena->is_exhausted)
		rs_out_of_memory(error);
	return problem == NULL && !arena->is_exhausted;
}

const char *
rs_url_parameter(const rs_url *url, const char *name, const char *otherwise)
{
	for (int i = 0; i < url->parameter_count; i++)
	{
		if (strcmp(url->parameter_names[i], name) == 0)
			return url->parameter_values[i];
	}
	return otherwise;
}

bool
rs_read_url(const char *text, rs_arena *arena, rs_url *url, rs_error *error)
{
	if (!rs_url_parse(text, arena, url, error))
		return false;
	if (url->password != NULL || url->dialect == RS_DIALECT_SQLITE)
		return true;
	return rs_copy_trimmed(arena, getenv("RUSTSTREAM_PASSWORD"), "RUSTSTREAM_PASSWORD",
						   &url->password, error);
}
