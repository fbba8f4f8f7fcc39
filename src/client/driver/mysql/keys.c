/*-------------------------------------------------------------------------
 *
 * keys.c
 *	  The driver for MySQL and MariaDB: advisory keys, which are named locks.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* SQL for the name of a key's lock; "?" is the key.  See LOCK_NAME in statement_mysql.c. */
#define FROM_NAME                                                                                  \
	" FROM (SELECT CONCAT(CONVERT(LOWER(DATABASE()) USING utf8mb4), '.', ?) AS name)"              \
	" AS ruststream_name"
#define LOCK_NAME                                                                                  \
	"IF(CHAR_LENGTH(name) BETWEEN 1 AND 64 AND (/*M! TRUE OR */"                                   \
	" LENGTH(CONVERT(name USING utf16)) = 2 * CHAR_LENGTH(name)), name, SHA2(name, 256))"

bool
rs_mysql_lock_key(rs_session *base, const char *key, bool *locked)
{
	bool done = rs_execute(base, NULL, "SELECT GET_LOCK(" LOCK_NAME ", 0)" FROM_NAME,
						   RS_VALUES(rs_text(key)));

	*locked = base->number == 1;
	return done;
}

/* Lock a key, and wait as long as a CREATE statement would wait for a table. */
bool
rs_mysql_wait_for_key(rs_session *base, const char *key)
{
	if (!rs_query(base, NULL, "SELECT GET_LOCK(" LOCK_NAME ", @@lock_wait_timeout)" FROM_NAME,
				  RS_VALUES(rs_text(key))))
		return false;
	if (base->number == 1)
		return true;
	return rs_raise(base, RUSTSTREAM_BUSY, "", "Repeat the command when that session has finished.",
					"another session holds the lock \"%s\"", key);
}

void
rs_mysql_unlock_key(rs_session *base, const char *key)
{
	(void) rs_execute(base, NULL, "SELECT RELEASE_LOCK(" LOCK_NAME ")" FROM_NAME,
					  RS_VALUES(rs_text(key)));
}

/*
 * Return true if the session holds a key.  If Galera reports a conflict to this query, ask again,
 * because the key outlives the transaction.  rs_mysql_commit then reports the conflict.
 */
bool
rs_mysql_key_is_held(rs_session *base, const char *key)
{
	static const char query[] = "SELECT IS_USED_LOCK(" LOCK_NAME ") = CONNECTION_ID()" FROM_NAME;
	bool done = rs_execute(base, NULL, query, RS_VALUES(rs_text(key)));

	if (!done && rs_mysql_of(base)->code == ER_LOCK_DEADLOCK)
		done = rs_execute(base, NULL, query, RS_VALUES(rs_text(key)));
	return done && base->number == 1;
}

/* Unlock the claim's partition key.  Named locks do not end with the transaction. */
void
rs_mysql_release_group_lock(rs_session *base)
{
	rs_mysql_session *session = rs_mysql_of(base);

	if (session->group_lock != NULL)
		rs_mysql_unlock_key(base, session->group_lock);
	free(session->group_lock);
	session->group_lock = NULL;
}
