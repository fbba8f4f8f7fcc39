/*-------------------------------------------------------------------------
 *
 * locks.c
 *	  Find the holders of locks on SQLite, MySQL and MariaDB.
 *
 * SQLite has one write lock, whose holder the operating system knows.  MySQL names the holder of
 * an advisory key.  InnoDB names the holder of a row only while another transaction waits for it,
 * so that holder is certain only if a single transaction has locks.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/sqlite_mysql/locks.h"
#include "cli/serve/sqlite_mysql/query.h"

#include <fcntl.h>
#include <string.h>

static const holder no_holder = {NULL, NULL, 0};

static bool
is_sqlite(const sqlite_mysql *me)
{
	return me->db->driver->dialect == RS_DIALECT_SQLITE;
}

/* Return the rows of a query, and clear its error, because the user may lack a privilege. */
static json_t *
ignore_error(sqlite_mysql *me, json_t *rows)
{
	json_decref(me->error);
	me->error = NULL;
	return rows;
}

/*
 * Find the process that writes to an SQLite database.  The files stay open as long as the database,
 * because closing a file would release this process's own locks on it.
 */
static holder
find_writer(sqlite_mysql *me)
{
	/* The offsets of SQLite's write lock: in the database, and with WAL in the -shm file. */
	static const off_t bytes[] = {0x40000001, 120};
	const char *path = me->db->url.database;
	const char *const paths[] = {path, rs_print(&me->arena, "%s-shm", path)};

	for (int i = 0; i < 2 && paths[i] != NULL; i++)
	{
		struct flock lock = {
			.l_type = F_RDLCK, .l_whence = SEEK_SET, .l_start = bytes[i], .l_len = 1};

		if (me->files[i] < 0)
			me->files[i] = open(paths[i], O_RDONLY | O_CLOEXEC);
		if (fcntl(me->files[i], F_GETLK, &lock) != 0 || lock.l_type == F_UNLCK)
			continue;
		/* A process in another container has no pid in our namespace. */
		if (lock.l_pid <= 0)
			return (holder){.who = "Another process"};
		return (holder){rs_print(&me->arena, "Process %d", (int) lock.l_pid),
						rs_print(&me->arena, "kill %d", (int) lock.l_pid), lock.l_pid};
	}
	return no_holder;
}

static holder
session_holder(sqlite_mysql *me, const char *id, const char *since)
{
	const json_t *session =
		first_row(sqlite_mysql_query(me, "user,query",
									 "SELECT user, LEFT(COALESCE(info, 'none'), 200)"
									 " FROM information_schema.processlist WHERE id = ?",
									 id, NULL));
	holder found = {.remedy = rs_print(&me->arena, "KILL %s", id)};

	if (session == NULL)
		found.who = rs_print(&me->arena, "Connection %s", id);
	else
		found.who = rs_print(&me->arena, "Connection %s (user %s%s, current query: %s)", id,
							 text_of(session, "user"), since, text_of(session, "query"));
	return found;
}

static holder
find_transaction(sqlite_mysql *me)
{
	const json_t *rows = ignore_error(
		me,
		sqlite_mysql_query(
			me, "id,since",
			"SELECT CONCAT(trx_mysql_thread_id), CONCAT(', in a transaction since ', trx_started)"
			" FROM information_schema.innodb_trx WHERE trx_rows_locked + trx_rows_modified > 0"
			" AND trx_mysql_thread_id NOT IN (0, CONNECTION_ID()) ORDER BY trx_started",
			NULL, NULL));
	holder oldest;

	if (json_array_size(rows) == 0)
		return (holder){.who = "A transaction that you cannot see"};
	oldest = session_holder(me, text_of(first_row(rows), "id"), text_of(first_row(rows), "since"));
	if (json_array_size(rows) == 1)
		return oldest;
	return (holder){.who = rs_print(&me->arena, "%s or a younger transaction", oldest.who)};
}

holder
sqlite_mysql_table_holder(sqlite_mysql *me, const rs_plan *plan)
{
	static const char probe[] = "SELECT 1 FROM {table} WHERE FALSE FOR UPDATE";
	const json_t *rows;

	if (is_sqlite(me))
		return find_writer(me);
	rows = ignore_error(me, sqlite_mysql_find(me, plan, "one", probe, RS_VALUE_NULL));
	if (rows != NULL || me->db->error.kind != RS_TRANSIENT)
		return no_holder;
	return (holder){.who = "Another session"};
}

holder
sqlite_mysql_row_holder(sqlite_mysql *me, const rs_plan *plan, rs_value id)
{
	const json_t *rows;

	if (is_sqlite(me) || me->error != NULL)
		return no_holder;
	rows = ignore_error(
		me, sqlite_mysql_find(me, plan, "one",
							  "SELECT 1 FROM {table} WHERE {id} = :id FOR UPDATE SKIP LOCKED", id));
	if (rows == NULL || json_array_size(rows) > 0)
		return no_holder;
	return find_transaction(me);
}

holder
sqlite_mysql_inserter(sqlite_mysql *me, const rs_plan *plan, rs_value id)
{
	static const char exists[] = "SELECT 1 FROM {table} WHERE {id} = :id";

	if (is_sqlite(me))
		return no_holder;
	/* This level applies only to the next statement. */
	(void) sqlite_mysql_query(me, "", "SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED", NULL,
							  NULL);
	if (first_row(sqlite_mysql_find(me, plan, "one", exists, id)) == NULL)
		return no_holder;
	return find_transaction(me);
}

holder
sqlite_mysql_blocker(sqlite_mysql *me)
{
	static const char longest[] =
		"SELECT CONCAT(w.blocking_pid) FROM sys.innodb_lock_waits AS w"
		" JOIN information_schema.processlist AS p ON p.id = w.waiting_pid"
		" WHERE p.db = DATABASE() AND p.time >= 2 ORDER BY w.wait_started LIMIT 1";
	const char *id;

	if (is_sqlite(me) || me->error != NULL)
		return no_holder;
	id = text_of(first_row(ignore_error(me, sqlite_mysql_query(me, "id", longest, NULL, NULL))),
				 "id");
	if (id == NULL)
		return no_holder;
	return session_holder(me, id, "");
}

holder
sqlite_mysql_key_holder(sqlite_mysql *me, const char *key)
{
	/* If the server would refuse a lock's name, workers use its hash.  So try both names. */
	static const char *const queries[] = {
		"SELECT CONCAT(IS_USED_LOCK(CONCAT(CONVERT(LOWER(DATABASE()) USING utf8mb4), '.', ?)))",
		"SELECT CONCAT(IS_USED_LOCK(SHA2(CONCAT(CONVERT(LOWER(DATABASE()) USING utf8mb4), '.', ?), "
		"256)))"};

	if (is_sqlite(me) || key == NULL || me->error != NULL)
		return no_holder;
	for (int i = 0; i < RS_COUNT_OF(queries); i++)
	{
		const char *id = text_of(
			first_row(ignore_error(me, sqlite_mysql_query(me, "id", queries[i], key, NULL))), "id");

		if (id != NULL)
			return session_holder(me, id, "");
	}
	return no_holder;
}
