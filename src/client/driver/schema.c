/*-------------------------------------------------------------------------
 *
 * schema.c
 *	  Check the version of our tables, create them and upgrade them.
 *
 * Each driver has two scripts, and each install runs both.  schema.sql describes a new
 * installation.  install creates its missing tables, columns and indexes, and replaces its views if
 * the version has changed.  upgrade.sql has a step for each other change, including changes of the
 * queues' tables.  A step is a query, and install runs each text that the query returns.  So a step
 * returns no row if its object is up to date.
 *
 * install writes the version last, so the next install completes an interrupted one.
 *
 * In a script, each statement ends with ";" at the end of a line.  Each column, index and
 * constraint of a table begins a line, after one tab.  No literal contains "--" or repeated spaces.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

#include <strings.h>

/* Raise this with each change of a script, so that other commands ask for install. */
#define SCHEMA_VERSION 6

#define TEXT_OF(number) #number
#define AS_TEXT(macro) TEXT_OF(macro)

/* A migration can run this on existing tables, which must then keep their version. */
#define INSERT_VERSION                                                                             \
	"INSERT INTO ruststream_version (version) SELECT " AS_TEXT(                                    \
		SCHEMA_VERSION) " FROM (SELECT 1)"                                                         \
						" AS one WHERE NOT EXISTS (SELECT 1 FROM ruststream_version)"

/* --------------------------------------------------------------- versions */

static bool
refuse_version(rs_session *session, int64_t version)
{
	const char *hint = "Run: ruststream install URL";

	if (version > SCHEMA_VERSION)
		hint = "Use a newer version of ruststream.";
	if (version == 0)
		return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
						"this database has no ruststream tables yet");
	return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
					"the ruststream tables in this database have version %lld, but this program "
					"needs version %d",
					(long long) version, SCHEMA_VERSION);
}

bool
rs_check_installed(rs_session *session, int *version)
{
	if (!session->driver->find_version(session))
		return false;
	if (session->number < 1 || session->number > SCHEMA_VERSION)
		return refuse_version(session, session->number);
	*version = (int) session->number;
	return true;
}

bool
rs_check_version(rs_session *session)
{
	int version = 0;

	if (!rs_check_installed(session, &version))
		return false;
	return version == SCHEMA_VERSION || refuse_version(session, version);
}

/* ---------------------------------------------------------------- scripts */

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

/* Return a script's next statement, and advance.  Return NULL at the end, or if the arena fails. */
static const char *
next_statement(rs_arena *arena, const char **script)
{
	const char *text = skip_space(*script);
	char *statement = *text != '\0' ? rs_alloc(arena, strlen(text) + 1) : NULL;

	if (statement != NULL)
		*script = copy_statement(text, statement);
	return statement;
}

bool
rs_list_schema(rs_session *session, ruststream_notice_callback callback, void *arg)
{
	rs_arena arena = {0};
	const char *script = session->driver->schema;
	const char *statement;
	bool done;

	while ((statement = next_statement(&arena, &script)) != NULL)
		callback(arg, statement);
	done = rs_check_memory(session, &arena);
	if (done)
		callback(arg, INSERT_VERSION);
	rs_arena_free(&arena);
	return done;
}

/* ------------------------------------------------------------- installing */

/* Return true if a line of a table's definition describes a column that the table lacks. */
static bool
is_missing_column(const char *line, const rs_rows *columns)
{
	char name[65];

	if (sscanf(line + strspn(line, "\"`"), "%64[^\"` ]", name) != 1 ||
		rs_is_among(name, "CONSTRAINT KEY"))
		return false;
	for (int i = 0; i < columns->count; i++)
	{
		if (strcasecmp(columns->row[i][0].text, name) == 0)
			return false;
	}
	return true;
}

/* If a statement of schema.sql defines a table that exists, add the table's missing columns. */
static bool
add_missing_columns(rs_session *session, rs_arena *arena, const char *statement)
{
	char name[65];
	rs_rows table = {.arena = arena};
	rs_rows columns = {.arena = arena};
	rs_rows indexes = {.arena = arena};

	if (sscanf(statement, "CREATE TABLE IF NOT EXISTS %64s", name) != 1)
		return true;
	if (!session->driver->read_structure(session, name, &table, &columns, &indexes))
		return session->error->code == RUSTSTREAM_NOT_FOUND;
	for (const char *line = strstr(statement, "\n\t"); line != NULL; line = strstr(line, "\n\t"))
	{
		int length;
		const char *change;

		line += strlen("\n\t");
		if (!is_missing_column(line, &columns))
			continue;
		length = (int) strcspn(line, "\n");
		if (line[length - 1] == ',')
			length--;
		change = rs_print(arena, "ALTER TABLE %s ADD COLUMN %.*s", name, length, line);
		if (!rs_check_memory(session, arena) || !session->driver->alter(session, change))
			return false;
	}
	return true;
}

static bool
run_schema(rs_session *session, rs_arena *arena, bool is_outdated)
{
	const char *script = session->driver->schema;
	const char *statement;

	while ((statement = next_statement(arena, &script)) != NULL)
	{
		if (!add_missing_columns(session, arena, statement) ||
			!session->driver->create(session, statement, is_outdated))
			return false;
	}
	return rs_check_memory(session, arena);
}

static bool
run_upgrade(rs_session *session, rs_arena *arena)
{
	const char *script = session->driver->upgrade;
	const char *step;

	while ((step = next_statement(arena, &script)) != NULL)
	{
		rs_rows changes = {.arena = arena};

		if (!rs_query(session, &changes, step, NULL, 0))
			return false;
		for (int i = 0; i < changes.count; i++)
		{
			if (!session->driver->alter(session, changes.row[i][0].text))
				return false;
		}
	}
	return rs_check_memory(session, arena);
}

/* Replace only the highest version, because an earlier release's migration can add a lower one. */
static bool
write_version(rs_session *session, int64_t old)
{
	if (old == 0)
		return rs_query(session, NULL, INSERT_VERSION, NULL, 0);
	return rs_query(session, NULL, "UPDATE ruststream_version SET version = ? WHERE version = ?",
					RS_VALUES(rs_integer(SCHEMA_VERSION), rs_integer(old)));
}

bool
rs_make_tables(rs_session *session)
{
	rs_arena arena = {0};
	int64_t version;
	bool done;

	if (!session->driver->find_version(session))
		return false;
	version = session->number;
	if (version > SCHEMA_VERSION)
		return refuse_version(session, version);

	done = run_schema(session, &arena, version < SCHEMA_VERSION) && run_upgrade(session, &arena);
	rs_arena_free(&arena);
	if (done && version < SCHEMA_VERSION)
		done = write_version(session, version);
	return done && rs_check_version(session);
}
