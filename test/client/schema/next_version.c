/*-------------------------------------------------------------------------
 *
 * next_version.c
 *	  A client of an invented next version, for upgrade.t.
 *
 * next_version URL SCRIPT installs, with SCRIPT as the upgrade to the next version.  With a further
 * argument, it only checks the version, like every other command.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

int
main(int argc, char **argv)
{
	const char *scripts[32] = {NULL};
	ruststream *db;
	rs_driver next;
	int count = 0;
	bool done;

	if (argc < 3 || ruststream_open(argv[1], &db) != RUSTSTREAM_OK)
		return 2;
	next = *db->driver;
	for (; next.scripts[count] != NULL; count++)
		scripts[count] = next.scripts[count];
	scripts[count] = argv[2];
	next.scripts = scripts;
	db->driver = db->session->driver = &next;
	done = argc > 3 ? rs_enter(db, RS_NEEDS_ALL) : ruststream_install(db, false) == RUSTSTREAM_OK;
	if (!done)
		printf("%s. %s", ruststream_message(db), ruststream_hint(db));
	ruststream_close(db);
	return done ? 0 : 1;
}
