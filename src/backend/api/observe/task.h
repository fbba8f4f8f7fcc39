/*-------------------------------------------------------------------------
 *
 * task.h
 *	  Read one task from its queue.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TASK_H
#define RUSTSTREAM_TASK_H

#include "backend/backend.h"

/* The columns of a task that explain its state.  A time is 0 if there is none. */
typedef struct RsTask
{
	Datum id;
	char *id_text;
	bool found;
	bool has_duplicate;   /* another row has the same id */
	bool lacks_index;     /* a table was not searched, because no index begins with the id */
	Oid table;            /* the table, partition or shard that has the row */
	TransactionId writer; /* a running transaction that has written it */
	TransactionId locker; /* a running transaction that has locked or changed it */
	char *group;
	Datum ordering_group; /* the group, or the partition key */
	char *ordering_group_text;
	char *lock_key;
	char *headers;
	char *outcome;
	char *attempt;
	TimestampTz published_at;
	TimestampTz retry_after;
	TimestampTz processed_at;
	TimestampTz locked_until;
} RsTask;

/* Convert a text to an id of this queue.  Raises 22P02 if the text is not valid for its type. */
extern Datum rs_task_id(const RsQueue *queue, char *text);

/*
 * Find a task.  If it is not committed, find the row that a running transaction has inserted.  If
 * another session has locked the table or one of its indexes, *locked is that table or index.
 */
extern void rs_task_find(const RsQueue *queue, Datum id, RsTask *task, Oid *locked);

#endif /* RUSTSTREAM_TASK_H */
