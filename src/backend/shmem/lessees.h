/*-------------------------------------------------------------------------
 *
 * lessees.h
 *	  Remember which session has leased a row, for ruststream.why.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_LESSEES_H
#define RUSTSTREAM_LESSEES_H

#include "datatype/timestamp.h"
#include "storage/spin.h"

#define RS_LESSEE_SETS 256
#define RS_LESSEES_PER_SET 8

/* A session that has leased a row.  pg_stat_activity shows the same facts to every role. */
typedef struct RsLessee
{
	uint64 row;        /* the hash of the database, the queue and the id */
	TimestampTz until; /* the lease's token; 0: the entry is free */
	pid_t pid;
	Oid role;
	NameData application;
} RsLessee;

/* The entries that a row can use.  The mutex guards them. */
typedef struct RsLesseeSet
{
	slock_t mutex;
	RsLessee entry[RS_LESSEES_PER_SET];
} RsLesseeSet;

/* Remember that this session has claimed or extended a lease.  If until is 0, it has settled it. */
extern void rs_lessee_set(Oid queue, const char *id, TimestampTz until);

/* Find the session that wrote this token.  Return false if it is unknown. */
extern bool rs_lessee_find(Oid queue, const char *id, TimestampTz until, RsLessee *lessee);

/* Return the pid of the worker or drain that holds a row's lease, or 0. */
extern pid_t rs_lessee_worker(Oid queue, const char *id);

#endif /* RUSTSTREAM_LESSEES_H */
