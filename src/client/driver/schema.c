/*-------------------------------------------------------------------------
 *
 * schema.c
 *	  Check the version of our tables, create them and upgrade them.
 *
 * In a script, each statement ends with ";" at the end of a line.  Each column, index and
 * constraint of a table begins a line, after one tab.  No literal contains "--" or repeated spaces.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

/* Return the version of our tables that this library uses. */
static int
needed_version(const rs_session *session)
{
	int version = 0;

	while (session->driver->scripts[version] != NULL)
		version++;
	return version;
}

static bool
refuse_version(rs_session *session, int64_t version)
{
	const char *hint = "Run: ruststream install URL";

	if (version > needed_version(session))
		hint = "Use a newer version of ruststream.";
	if (version == 0)
		return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
						"this database has no ruststream tables yet");
	return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
					"the ruststream tables in this database have version %lld, but this program "
					"needs version %d",
					(long long) version, needed_version(session));
}

bool
rs_check_version(rs_session *session)
{
	if (!session->driver->find_version(session))
		return false;
	if (session->number != needed_version(session))
		return refuse_version(session, session->number);
	return true;
}

/* Return the first character that is neither white space nor part of a comment. */
static const char *
skip_space(const char *text)
{
	for (;;)
	{
		text += strspn(text, " \t\n");
		if (strncmp(text, "--", 2) != 0)
			return text;
		text += strcspn(text, "\n");
	}
}

/*
 * Copy the first statement of a script without its comments, and return the rest of the script.
 *
 * SQLite stores the text of each definition.  Rails and Drizzle parse that text, and fail at a line
 * break in an index or a view.  So keep only the line breaks between the parts of a table.
 */
static const char *
copy_statement(const char *text, char *into)
{
	bool is_table = strncmp(text, "CREATE TABLE", strlen("CREATE TABLE")) == 0;

	while (strncmp(text, ";\n", 2) != 0)
	{
		const char *next = skip_space(text);

		assert(*next != '\0');
		if (next == text)
			*into++ = *next++;
		else if (is_table && next[-1] == '\n')
			*into++ = '\n';
		else if (is_table && next[-2] == '\n')
			into = stpcpy(into, "\n\t");
		else
			*into++ = ' ';
		text = next;
	}
	*into = '\0';
	return text + 2;
}

const char *
rs_next_statement(rs_arena *arena, const char **script)
{
	const char *text = skip_space(*script);
	char *statement = *text != '\0' ? rs_alloc(arena, strlen(text) + 1) : NULL;

	if (statement != NULL)
		*script = copy_statement(text, statement);
	return statement;
}

static bool
run_script(rs_session *session, const char *script, rs_statement_runner run)
{
	rs_arena arena = {0};
	const char *statement;
	bool done = true;

	while (done && (statement = rs_next_statement(&arena, &script)) != NULL)
		done = run(session, statement);
	done = done && rs_check_memory(session, &arena);
	rs_arena_free(&arena);
	return done;
}

bool
rs_make_tables(rs_session *session, rs_statement_runner upgrade, rs_statement_runner create)
{
	const char *const *scripts = session->driver->scripts;
	int64_t version;

	if (!session->driver->find_version(session))
		return false;
	version = session->number;
	if (version > needed_version(session))
		return refuse_version(session, version);
	for (; version > 0 && version < needed_version(session); version++)
	{
		if (!run_script(session, scripts[version], upgrade))
			return false;
	}
	return run_script(session, scripts[0], create) && rs_check_version(session);
}
