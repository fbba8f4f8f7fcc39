/*-------------------------------------------------------------------------
 *
 * why.h
 *	  Explain a task of SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_WHY_H
#define RUSTSTREAM_SQLITE_MYSQL_WHY_H

#include "cli/serve/sqlite_mysql/query.h"

/* Answer ASK_WHY.  If id is NULL, explain the oldest due task. */
extern json_t *sqlite_mysql_why(sqlite_mysql *me, const char *queue, const char *id);

#endif /* RUSTSTREAM_SQLITE_MYSQL_WHY_H */
