/*-------------------------------------------------------------------------
 *
 * holder.h
 *	  Find the session whose lock keeps rows from being claimed.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HOLDER_H
#define RUSTSTREAM_HOLDER_H

#include "backend/backend.h"

#include "executor/tuptable.h"

/*
 * Return the advisory locks in this database, except those of workers and drains.
 * Usually there are none.  This reads the server's whole lock table.
 */
extern List *rs_held_locks(void);

/* Mark this session as a worker outside the server, until its transaction ends. */
extern void rs_mark_claiming(Oid queue);

/* Return true if the result of rs_held_locks shows that a process has this mark for the queue. */
extern bool rs_is_claiming(const List *locks, int pid, Oid queue);

/*
 * Return a description of the session that holds the lock of a row's group,
 * partition key or lock key, or NULL if the lock is free or a worker holds it.
 */
extern char *rs_row_holder(const List *locks, const RsQueue *queue, TupleTableSlot *slot);

/* Return the lock key of a row of the advisory lock form. */
extern char *rs_row_key(const char *template, TupleTableSlot *slot);

/* The kind of a lock. */
typedef enum RsLock
{
	RS_LOCK_TRANSACTION, /* of a row that this transaction has changed or locked */
	RS_LOCK_RELATION,    /* of a table or index, in a mode that stops claims */
	RS_LOCK_NAME         /* an advisory lock, by the hash of its name */
} RsLock;

/* The session that holds a lock. */
typedef struct RsHolder
{
	char *pid;      /* NULL: a prepared transaction holds the lock */
	char *gid;      /* the name of the prepared transaction */
	char *details;  /* its role, transaction and query, as far as the caller may see them */
	char *is_own;   /* not NULL: it is the caller's own session */
	bool is_worker; /* it is a worker, or runs a drain */
	char *task;     /* the id of the row that it delivers */
	char *queue;    /* the OID of that row's table */
} RsHolder;

/* Find the session that holds a lock, as the caller may see it.  Returns false if none does. */
extern bool rs_find_holder(RsLock lock, int64 what, RsHolder *holder);

#endif /* RUSTSTREAM_HOLDER_H */
