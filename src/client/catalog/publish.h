/*-------------------------------------------------------------------------
 *
 * publish.h
 *	  Insert many tasks in one transaction, for the command line.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_PUBLISH_H
#define RUSTSTREAM_PUBLISH_H

#include "client/base/base.h"
#include "client/ruststream.h"

typedef struct rs_payload_source
{
	/*
	 * Set *payloads to the next chunk of texts, and return their number, or 0 at the end.  A chunk
	 * should fit into one statement, and no payload may exceed rs_payload_limit.
	 */
	int (*next)(void *arg, const rs_value **payloads);
	void *arg;

	bool is_blamed; /* the database has refused a row */
	int blamed;     /* the position of its payload in the last chunk */
} rs_payload_source;

/* Insert the task once with each payload, or insert nothing.  The task has no unique key. */
extern ruststream_code rs_publish_many(ruststream *handle, const ruststream_task *task,
									   rs_payload_source *source);

#endif /* RUSTSTREAM_PUBLISH_H */
