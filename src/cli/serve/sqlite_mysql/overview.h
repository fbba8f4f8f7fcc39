/*-------------------------------------------------------------------------
 *
 * overview.h
 *	  The status of all subscriptions on SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_OVERVIEW_H
#define RUSTSTREAM_SQLITE_MYSQL_OVERVIEW_H

#include "cli/serve/sqlite_mysql/query.h"

/* Answer ASK_OVERVIEW. */
extern json_t *sqlite_mysql_overview(sqlite_mysql *me);

#endif /* RUSTSTREAM_SQLITE_MYSQL_OVERVIEW_H */
