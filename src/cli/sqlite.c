/*-------------------------------------------------------------------------
 *
 * sqlite.c
 *	  Settings of SQLite for the whole process.  Our library must leave these to the application.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

#ifdef RS_WITH_SQLITE
#include <sqlite3.h>
#endif

void
configure_sqlite(void)
{
#ifdef RS_WITH_SQLITE
	/* The statistics of memory cost a mutex per allocation. */
	(void) sqlite3_config(SQLITE_CONFIG_MEMSTATUS, 0);
	/* A claim's RETURNING needs a temporary table, for which SQLite would allocate 20 pages. */
	(void) sqlite3_config(SQLITE_CONFIG_PAGECACHE, NULL, 0, 0);
#endif
}
