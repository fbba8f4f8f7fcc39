/*-------------------------------------------------------------------------
 *
 * mysql_inject.c
 *	  An application that tries to send two statements as one.  mysql_round_trips.t runs it.
 *
 *	  mysql_inject URL WAY
 *
 * It drains the subscription "s", which has an SQL handler, and prints the error number of each
 * try.  WAY says how it gets the connection:
 *
 *	  on_connect    in the callback of ruststream_on_connect
 *	  before        from ruststream_connection before the drain, for a try after the drain
 *	  after         from ruststream_connection after the drain
 *	  callback      in a delivery of the subscription "c", on the same handle
 *
 *-------------------------------------------------------------------------
 */
#include <mysql.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/ruststream.h"

static bool
inject(void *arg, void *connection)
{
	(void) arg;
	(void) mysql_query(connection, "DO 1; DO 2");
	printf("%u\n", mysql_errno(connection));
	return true;
}

static ruststream_outcome
handle(ruststream_delivery *delivery, void *arg)
{
	(void) inject(arg, delivery->connection);
	return RUSTSTREAM_ACK;
}

static void
drain(ruststream *db, const char *subscription, ruststream_handler handler)
{
	ruststream_worker *worker;

	if (ruststream_worker_open(db, subscription, handler, NULL, &worker) != RUSTSTREAM_OK ||
		ruststream_worker_run(worker, RUSTSTREAM_DRAIN) != RUSTSTREAM_OK)
		exit(1);
	ruststream_worker_close(worker);
}

int
main(int argc, char **argv)
{
	ruststream *db;
	void *connection = NULL;

	if (argc != 3 || ruststream_open(argv[1], &db) != RUSTSTREAM_OK)
		return 2;
	if (strcmp(argv[2], "on_connect") == 0)
		(void) ruststream_on_connect(db, inject, NULL);
	if (strcmp(argv[2], "before") == 0)
		connection = ruststream_connection(db);
	drain(db, "s", NULL);
	if (strcmp(argv[2], "after") == 0)
		connection = ruststream_connection(db);
	if (strcmp(argv[2], "callback") == 0)
		drain(db, "c", handle);
	if (connection != NULL)
		(void) inject(NULL, connection);
	ruststream_close(db);
	return 0;
}
