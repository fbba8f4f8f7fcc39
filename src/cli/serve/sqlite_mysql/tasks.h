/*-------------------------------------------------------------------------
 *
 * tasks.h
 *	  List the tasks of SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_TASKS_H
#define RUSTSTREAM_SQLITE_MYSQL_TASKS_H

#include "cli/serve/sqlite_mysql/query.h"

/* Answer ASK_TASKS for the text of a checked choice. */
extern json_t *sqlite_mysql_tasks(sqlite_mysql *me, const char *name, const char *text);

#endif /* RUSTSTREAM_SQLITE_MYSQL_TASKS_H */
