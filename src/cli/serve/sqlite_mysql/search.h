/*-------------------------------------------------------------------------
 *
 * search.h
 *	  Search the payloads of SQLite, MySQL and MariaDB for a text.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_SEARCH_H
#define RUSTSTREAM_SQLITE_MYSQL_SEARCH_H

#include "cli/serve/sqlite_mysql/query.h"

/* The lists that no index finds look at only so many of the newest rows. */
#define RECENT_ROWS 100000

/*
 * Append the ids of the newest tasks whose payload contains the text, until there are enough or the
 * monotonic deadline has passed.  Return false in the latter case, and after an error, which sets
 * me->error.
 */
extern bool sqlite_mysql_search(sqlite_mysql *me, rs_plan *plan, const char *text, int enough,
								int64_t deadline, rs_rows *ids);

#endif /* RUSTSTREAM_SQLITE_MYSQL_SEARCH_H */
