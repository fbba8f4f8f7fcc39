/*-------------------------------------------------------------------------
 *
 * state.c
 *	  The SQLite driver: keep later tasks from seeing the state of an SQL handler.
 *
 * SQLite cannot reset a connection, and a new one has to read the whole schema.  So the authorizer
 * tells us what a handler's statements can change, and a handler without such statements costs
 * nothing here.
 *
 * We drop a handler's temporary objects as soon as it has returned.  That works inside a
 * transaction, so these tasks can still share a commit.
 *
 * We cannot undo other changes: an attached database, a PRAGMA, or a write to the temporary objects
 * of ruststream_on_connect.  After those, we set rs_session.has_handler_state.
 * A shared transaction then takes no further task, and driver.c replaces the connection before the
 * next transaction.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

/* Return true if a PRAGMA with an argument can change the connection beyond the transaction. */
static bool
is_setting(const char *pragma)
{
	static const char *const others[] = {
		"application_id",     "defer_foreign_keys", "foreign_key_check", "foreign_key_list",
		"incremental_vacuum", "index_info",         "index_list",        "index_xinfo",
		"integrity_check",    "optimize",           "quick_check",       "table_info",
		"table_list",         "table_xinfo",        "user_version",      "wal_checkpoint"};

	for (int i = 0; i < RS_COUNT_OF(others); i++)
	{
		if (sqlite3_stricmp(pragma, others[i]) == 0)
			return false;
	}
	return true;
}

/*
 * Record what a statement of a running SQL handler can change.  The arguments are those of the
 * authorizer.  SQLite calls that only when it prepares a statement, so our notes stay set as
 * long as we keep the handler's statements.
 */
void
rs_sqlite_note_action(rs_session *base, int action, const char *first, const char *second,
					  const char *database)
{
	rs_sqlite_session *session = rs_sqlite_of(base);
	bool is_temp = database != NULL && sqlite3_stricmp(database, "temp") == 0;

	if (action == SQLITE_ATTACH || action == SQLITE_DETACH)
		session->attaches = true;
	else if (action == SQLITE_PRAGMA && second != NULL)
	{
		base->has_handler_state |= is_temp || is_setting(first);
		session->handler_defers_keys |= sqlite3_stricmp(first, "defer_foreign_keys") == 0;
	}
	else if (action != SQLITE_PRAGMA && action != SQLITE_READ)
		session->writes_temp |= is_temp;
}

/* Return true if the connection has an attached database, or if we cannot tell. */
static bool
has_attached_database(rs_session *base)
{
	/* The first two are main and temp. */
	static const char query[] = "SELECT count(*) FROM pragma_database_list WHERE seq > 1";

	return !rs_query(base, NULL, query, NULL, 0) || base->number > 0;
}

/* Record whether ruststream_on_connect has left temporary objects or attached databases. */
bool
rs_sqlite_note_first_state(rs_session *base)
{
	if (base->preparer.callback == NULL)
		return true;
	if (!rs_query(base, NULL, "SELECT count(*) FROM temp.sqlite_master", NULL, 0))
		return false;
	rs_sqlite_of(base)->has_prepared_temp = base->number > 0;
	rs_sqlite_of(base)->has_prepared_database = has_attached_database(base);
	return true;
}

/*
 * Drop all temporary objects, and return false if one remains.  For example, SQLite refuses to drop
 * its own table for AUTOINCREMENT, which would hide the one in the main database.
 *
 * An object can vanish with an earlier one, as a trigger does with its table.  A virtual table
 * needs its shadow tables until it is dropped, and it precedes them.
 */
static bool
drop_temporary_objects(rs_session *base)
{
	static const char query[] = "SELECT printf('DROP %s IF EXISTS temp.\"%w\"', type, name)"
								" FROM temp.sqlite_master WHERE type <> 'index' ORDER BY rowid";
	rs_arena arena = {0};
	rs_rows drops = {.arena = &arena};
	int has_foreign_keys = 0;
	bool done = true;

	if (!rs_query(base, &drops, query, NULL, 0))
		done = false;
	else if (drops.count > 0)
	{
		/* Otherwise, DROP TABLE would fail for a table to which another one refers. */
		(void) sqlite3_db_config(base->native, SQLITE_DBCONFIG_ENABLE_FKEY, -1, &has_foreign_keys);
		(void) sqlite3_db_config(base->native, SQLITE_DBCONFIG_ENABLE_FKEY, 0, (int *) NULL);
		for (int i = 0; i < drops.count; i++)
			done &= rs_query(base, NULL, drops.row[i][0].text, NULL, 0);
		(void) sqlite3_db_config(base->native, SQLITE_DBCONFIG_ENABLE_FKEY, has_foreign_keys,
								 (int *) NULL);
	}
	rs_arena_free(&arena);
	return done;
}

/*
 * Remove the temporary objects of a handler that has returned, and set has_handler_state if other
 * state remains.  Keep the session's error.  If a failure here rolls our transaction back,
 * rs_sqlite_check_writes fails the task.
 */
void
rs_sqlite_clean_up(rs_session *base)
{
	const rs_sqlite_session *session = rs_sqlite_of(base);
	/* The worker will roll back the handler's own transaction, and that would undo our DROP. */
	bool has_own_transaction = !base->forbids_commit && sqlite3_get_autocommit(base->native) == 0;
	rs_error error;

	if (!session->writes_temp && !session->attaches)
		return;
	error = *base->error;
	if (session->writes_temp &&
		(session->has_prepared_temp || has_own_transaction || !drop_temporary_objects(base)))
		base->has_handler_state = true;
	if (session->attaches && (session->has_prepared_database || has_attached_database(base)))
		base->has_handler_state = true;
	*base->error = error;
}
