/*-------------------------------------------------------------------------
 *
 * actions.h
 *	  Change the tasks of SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_ACTIONS_H
#define RUSTSTREAM_SQLITE_MYSQL_ACTIONS_H

#include "cli/serve/sqlite_mysql/query.h"

/* Answer a question that writes, from DO_PAUSE on. */
extern json_t *sqlite_mysql_act(sqlite_mysql *me, question asked, const char *name,
								const char *text);

#endif /* RUSTSTREAM_SQLITE_MYSQL_ACTIONS_H */
