/*-------------------------------------------------------------------------
 *
 * mysql_two_servers.c
 *	  A process with workers on several servers.  own_leases.t runs it.
 *
 *	  mysql_two_servers URL ..
 *
 * It drains the subscription "s" of the first URL.  The callback does the same for the next URL.
 *
 *-------------------------------------------------------------------------
 */
#include <stddef.h>

#include "client/ruststream.h"

static ruststream_outcome
drain(ruststream_delivery *delivery, void *arg)
{
	char **urls = arg;
	ruststream *db = NULL;
	ruststream_worker *worker = NULL;
	bool done;

	(void) delivery;
	if (*urls == NULL)
		return RUSTSTREAM_ACK;
	done = ruststream_open(*urls, &db) == RUSTSTREAM_OK &&
		   ruststream_worker_open(db, "s", drain, urls + 1, &worker) == RUSTSTREAM_OK &&
		   ruststream_worker_run(worker, RUSTSTREAM_DRAIN) == RUSTSTREAM_OK;
	ruststream_worker_close(worker);
	ruststream_close(db);
	return done ? RUSTSTREAM_ACK : RUSTSTREAM_FAIL;
}

int
main(int argc, char **argv)
{
	return argc < 2 || drain(NULL, argv + 1) != RUSTSTREAM_ACK;
}
