/*-------------------------------------------------------------------------
 *
 * steps_call.c
 *	  Count the steps of SQLite's virtual machine for deliveries.  delayed_priorities.t runs it.
 *
 *	  steps_call URL SUBSCRIPTION
 *
 * It drains the subscription's queue, and prints the number of steps.
 *
 *-------------------------------------------------------------------------
 */
#include <sqlite3.h>
#include <stdio.h>

#include "client/ruststream.h"

static int
count_step(void *steps)
{
	++*(long *) steps;
	return 0;
}

int
main(int argc, char **argv)
{
	ruststream *db = NULL;
	ruststream_worker *worker = NULL;
	long steps = 0;
	bool done;

	if (argc != 3)
		return 2;
	done = ruststream_open(argv[1], &db) == RUSTSTREAM_OK &&
		   ruststream_worker_open(db, argv[2], NULL, NULL, &worker) == RUSTSTREAM_OK;
	if (done)
	{
		sqlite3_progress_handler(ruststream_connection(db), 1, count_step, &steps);
		done = ruststream_worker_run(worker, RUSTSTREAM_DRAIN) == RUSTSTREAM_OK;
	}
	if (done)
		printf("%ld\n", steps);
	else
		fprintf(stderr, "%s\n", ruststream_message(db));
	ruststream_worker_close(worker);
	ruststream_close(db);
	return done ? 0 : 1;
}
