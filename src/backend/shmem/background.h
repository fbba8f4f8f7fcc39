/*-------------------------------------------------------------------------
 *
 * background.h
 *	  The permits that the views and schedules of a role share.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_BACKGROUND_H
#define RUSTSTREAM_BACKGROUND_H

#include "backend/shmem/shared.h"

/* The background subscriptions of one role, in all databases. */
typedef struct RsBackground
{
	bool is_limited;   /* they must leave a worker for tasks; otherwise ignore the other members */
	int permits;       /* how many more workers may serve them; negative if too many do */
	RsSharedSub *next; /* the waiting one whose time slice is next, or NULL */
	TimestampTz taken_at; /* when the latest of their workers began */
} RsBackground;

/*
 * Read the state of a role's background subscriptions.  This scans all subscriptions, without the
 * lock.
 */
extern RsBackground rs_background_read(Oid owner, TimestampTz now);

/* Return true if a worker of this role and database may take a background subscription now. */
extern bool rs_background_allows(Oid database, Oid owner, TimestampTz now);

/*
 * Return true if this is a background subscription that waits, because long runs use all permits.
 */
extern bool rs_background_is_stuck(RsSharedSub *sub);

#endif /* RUSTSTREAM_BACKGROUND_H */
