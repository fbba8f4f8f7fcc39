/*-------------------------------------------------------------------------
 *
 * file.c
 *	  The SQLite driver: check the name of the database's file, and open files beside it.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

#include <errno.h>
#include <fcntl.h>
#include <unistd.h>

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

/*
 * Open the file whose name is the database's with a suffix.  Return -1 and set errno on failure.
 * A new file gets the database's permissions, and if possible its owner, so that the workers of
 * other users can open it too.
 */
int
rs_sqlite_open_beside(rs_session *base, const char *suffix)
{
	const char *path = sqlite3_db_filename(base->native, "main");
	const int flags = O_RDWR | O_CLOEXEC | O_NOFOLLOW;
	struct stat database;
	char name[8192];
	int file;

	(void) snprintf(name, sizeof(name), "%s%s", path, suffix);
	file = open(name, flags);
	if (file >= 0 || errno != ENOENT || stat(path, &database) != 0)
		return file;
	file = open(name, flags | O_CREAT | O_EXCL, 0600);
	if (file < 0)
		return errno == EEXIST ? open(name, flags) : -1;
	/* Only root may choose the owner.  Without the database's group, give no group any access. */
	if (fchown(file, geteuid() == 0 ? database.st_uid : (uid_t) -1, database.st_gid) != 0)
		database.st_mode &= ~(mode_t) S_IRWXG;
	(void) fchmod(file, database.st_mode & 0666);
	return file;
}
