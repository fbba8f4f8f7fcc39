/*-------------------------------------------------------------------------
 *
 * tables_tasks.h
 *	  List the tasks of SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TABLES_TASKS_H
#define RUSTSTREAM_TABLES_TASKS_H

#include "cli/serve/tables_query.h"

/* Answer ASK_TASKS for the text of a checked choice. */
extern json_t *tables_tasks(tables *me, const char *name, const char *text);

#endif /* RUSTSTREAM_TABLES_TASKS_H */
