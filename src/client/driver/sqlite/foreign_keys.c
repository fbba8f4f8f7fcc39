/*-------------------------------------------------------------------------
 *
 * foreign_keys.c
 *	  The SQLite driver: find out whether foreign keys are deferred.
 *
 * No PRAGMA shows that a key is deferred, so we read the definitions of the tables.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

/* Return true if a table's definition has DEFERRABLE INITIALLY DEFERRED, without NOT before it. */
static bool
declares_deferred_key(const char *definition)
{
	bool follows_not = false;
	rs_token token;

	while ((token = rs_scan(RS_DIALECT_SQLITE, &definition)).kind != RS_TOKEN_END)
	{
		const char *rest = definition;

		if (!follows_not && rs_is_keyword(token, "deferrable") &&
			rs_is_keyword(rs_scan(RS_DIALECT_SQLITE, &rest), "initially") &&
			rs_is_keyword(rs_scan(RS_DIALECT_SQLITE, &rest), "deferred"))
			return true;
		follows_not = rs_is_keyword(token, "not");
	}
	return false;
}

/* Search all of the connection's databases, and set *is_found.  Return false on error. */
static bool
find_deferred_key(rs_session *base, bool *is_found)
{
	static const char of_databases[] =
		"SELECT printf('SELECT sql FROM \"%w\".sqlite_master WHERE type = ''table''"
		" AND instr(lower(sql), ''deferred'') > 0', name) FROM pragma_database_list";
	rs_arena arena = {0};
	rs_rows queries = {.arena = &arena};
	rs_rows tables = {.arena = &arena};
	bool done = rs_query(base, &queries, of_databases, NULL, 0);

	for (int i = 0; done && i < queries.count; i++)
		done = rs_query(base, &tables, queries.row[i][0].text, NULL, 0);
	*is_found = false;
	for (int i = 0; done && i < tables.count; i++)
		*is_found |= declares_deferred_key(tables.row[i][0].text);
	rs_arena_free(&arena);
	return done;
}

/*
 * Return true if the schema or the SQL handler defers a foreign key, or if we cannot tell.  Keep
 * the session's error.  The answer holds for the schema that has_new_schema has last seen.
 */
bool
rs_sqlite_defers_foreign_keys(rs_session *base)
{
	rs_sqlite_session *session = rs_sqlite_of(base);

	if (session->handler_defers_keys)
		return true;
	if (!session->knows_deferred_keys)
	{
		rs_error error = *base->error;

		session->knows_deferred_keys = find_deferred_key(base, &session->has_deferred_keys);
		*base->error = error;
	}
	return !session->knows_deferred_keys || session->has_deferred_keys;
}
