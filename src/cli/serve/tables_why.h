/*-------------------------------------------------------------------------
 *
 * tables_why.h
 *	  Explain a task of SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TABLES_WHY_H
#define RUSTSTREAM_TABLES_WHY_H

#include "cli/serve/tables_query.h"

extern json_t *tables_why(tables *me, const char *queue, const char *id);

#endif /* RUSTSTREAM_TABLES_WHY_H */
