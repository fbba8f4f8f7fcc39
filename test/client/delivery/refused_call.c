/*
 * refused_call URL [BYTES]: drain the subscription "s" with a callback that prints each id.  BYTES
 * limits the size of a value on SQLite.  refused_rows.t runs this program.
 */
#include "client/ruststream.h"

#include <sqlite3.h>
#include <stdio.h>
#include <stdlib.h>

static bool
limit_length(void *bytes, void *connection)
{
	(void) sqlite3_limit(connection, SQLITE_LIMIT_LENGTH, atoi(bytes));
	return true;
}

static ruststream_outcome
print_id(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	printf("%s\n", delivery->id);
	return RUSTSTREAM_ACK;
}

int
main(int argc, char **argv)
{
	ruststream *db = NULL;
	ruststream_worker *worker = NULL;
	ruststream_code code = ruststream_open(argv[1], &db);

	if (code == RUSTSTREAM_OK && argc > 2)
		code = ruststream_on_connect(db, limit_length, argv[2]);
	if (code == RUSTSTREAM_OK)
		code = ruststream_worker_open(db, "s", print_id, NULL, &worker);
	if (code == RUSTSTREAM_OK)
		code = ruststream_worker_run(worker, RUSTSTREAM_DRAIN);
	if (code != RUSTSTREAM_OK)
		printf("%s\n", ruststream_message(db));
	ruststream_worker_close(worker);
	ruststream_close(db);
	return code != RUSTSTREAM_OK;
}
