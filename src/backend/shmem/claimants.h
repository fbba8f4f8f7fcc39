/*-------------------------------------------------------------------------
 *
 * claimants.h
 *	  Remember the rows that workers outside the server have claimed, for status and why.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIMANTS_H
#define RUSTSTREAM_CLAIMANTS_H

#include "backend/backend.h"

#include "storage/spin.h"

#define RS_CLAIMANT_SETS 256
#define RS_CLAIMANTS_PER_SET 8

/* The size of a row's id in shared memory.  Longer ids are truncated. */
#define RS_ID_BYTES 128

/* A session that has claimed a row.  Its role and application are public in pg_stat_activity. */
typedef struct RsClaimant
{
	uint64 row;        /* the result of rs_claimant_key */
	TimestampTz until; /* the lease's token; DT_NOEND: the row is locked; 0: the entry is free */
	TimestampTz since; /* the time of the claim */
	int64 attempt;     /* 0: unknown */
	Oid database;
	int32 subscription;
	char id[RS_ID_BYTES];
	pid_t pid;
	Oid role;
	NameData application;
} RsClaimant;

/* The entries that a row can use.  The mutex guards them. */
typedef struct RsClaimantSet
{
	slock_t mutex;
	RsClaimant entry[RS_CLAIMANTS_PER_SET];
} RsClaimantSet;

/* Return the hash of this database, a queue and a row's id. */
extern uint64 rs_claimant_key(Oid queue, const char *id);

/* Remember that this session has claimed a row.  The delivery's token is 0 if it has no lease. */
extern void rs_claimant_add(const RsSubscription *subscription, const RsDelivery *delivery);

/* Remember that this session has extended a lease from token to until. */
extern void rs_claimant_extend(const RsSubscription *subscription, char *id, TimestampTz token,
							   TimestampTz until);

/* Delete the entry of a row, unless another session has claimed the row after the given time. */
extern void rs_claimant_remove(uint64 row, TimestampTz time);

/* Return copies of this database's entries whose claims have not ended. */
extern List *rs_claimants(void);

/* Find the session that wrote this token.  Return false if it is unknown. */
extern bool rs_claimant_find(Oid queue, const char *id, TimestampTz until, RsClaimant *claimant);

#endif /* RUSTSTREAM_CLAIMANTS_H */
