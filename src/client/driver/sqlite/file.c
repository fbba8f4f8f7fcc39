/*-------------------------------------------------------------------------
 *
 * file.c
 *	  The SQLite driver: check that the database's file still has its name.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

/*
 * Do not serve a file that was renamed or removed while it is open.  Publishers would use another
 * file with its name, and the journals of the two files would be mixed up.
 */
bool
rs_sqlite_check_file(rs_session *base)
{
	int has_moved = 0;

	rs_sqlite_of(base)->next_file_check = rs_monotonic() + 100 * RS_MILLISECOND;
	(void) sqlite3_file_control(base->native, "main", SQLITE_FCNTL_HAS_MOVED, &has_moved);
	if (has_moved == 0)
		return true;
	rs_raise(base, RUSTSTREAM_UNAVAILABLE, "SQLITE_READONLY",
			 "Stop all programs that use a database before you replace its file.",
			 "the database's file was renamed or removed");
	return rs_fail_as(base, RS_LOST);
}

/* Check the file only a few times per second, because a check costs 5% of a delivery's time. */
bool
rs_sqlite_check_file_if_due(rs_session *base)
{
	return rs_monotonic() < rs_sqlite_of(base)->next_file_check || rs_sqlite_check_file(base);
}
