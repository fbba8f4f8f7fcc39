/*-------------------------------------------------------------------------
 *
 * due_list.h
 *	  The next due rows of a subscription, which its workers take in turn.
 *
 * delivery/search/listed.c explains how claims use a list.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DUE_LIST_H
#define RUSTSTREAM_DUE_LIST_H

#include "backend/backend.h"

#include "storage/spin.h"

#define RS_DUE_LISTS 127
#define RS_DUE_ROWS 64

/* The last probes, which are searches for more urgent rows. */
typedef struct RsProbes
{
	TimestampTz began; /* by rs_steady_now; a search from the beginning counts, too */
	int64 durations[2];
} RsProbes;

/* Return true if it is time for the next probe, or note that a probe has taken this long. */
extern bool rs_probe_is_due(const RsProbes *probes, TimestampTz now);
extern void rs_probe_has_taken(RsProbes *probes, int64 duration);

/* One version of a row, with its position in claim order. */
typedef struct RsDueRow
{
	int64 priority;
	TimestampTz due;
	union
	{
		Datum value;    /* if the type is passed by value */
		char bytes[40]; /* otherwise; this holds a UUID even as text */
	} id;
	TransactionId xmin;
	ItemPointerData tid;
} RsDueRow;

/* The rows of a list are valid only while all of these are the same. */
typedef struct RsDueKey
{
	Oid database;
	int32 subscription;
	TransactionId version; /* of the subscription, which chooses the group */
	Oid file;              /* of the queue, because a rewrite moves rows and keeps their xmin */
	Oid index;             /* the claim index, which defines the positions */
	Oid id_type;
} RsDueKey;

/* The mutex guards all members.  The times are by rs_steady_now. */
typedef struct RsDueList
{
	slock_t mutex;
	RsDueKey key;
	uint64 version;          /* counts the searches that have changed the rows */
	TimestampTz used_at;     /* when a claim last asked for a step */
	TimestampTz rests_until; /* a search has given up, so claims use statements until then */

	TimestampTz check_at; /* when the next RS_DUE_CHECK is due */
	RsProbes probes;
	TimestampTz probe_after; /* until then, taken rows cause no RS_DUE_PROBE */
	int taken;               /* rows since the last RS_DUE_PROBE or RS_DUE_CHECK */

	bool is_cut; /* further due rows may follow the last one */
	int head;    /* the rows before this one were taken */
	int count;
	RsDueRow rows[RS_DUE_ROWS];
} RsDueList;

/* What a claim must do next.  Except for RS_DUE_TAKE, the step's row is the list's head. */
typedef enum RsDueAction
{
	RS_DUE_UNAVAILABLE, /* use a statement */
	RS_DUE_TAKE,        /* take the row, which has left the list */
	RS_DUE_START,       /* the list is empty, so search from the claim's own position on */
	RS_DUE_EXTEND,      /* search from the head on, which is the last row */
	RS_DUE_INSERT,      /* search from the claim's own position up to the head */
	RS_DUE_CHECK,       /* search from the beginning up to the head */
	RS_DUE_PROBE        /* search the priorities that are more urgent than the head's */
} RsDueAction;

typedef struct RsDueStep
{
	/* The claim sets these. */
	RsDueKey key;
	TimestampTz due_by; /* it may take only rows that are due by this time */
	bool has_priorities;
	bool knows_gap;   /* a due row may be between its own position and the head */
	bool has_checked; /* it has made a check or a probe */

	/* rs_due_list_next sets these. */
	RsDueAction action;
	RsDueRow row;
	uint64 version;
	TimestampTz began;
} RsDueStep;

/* Choose the next step of a claim, and return its action. */
extern RsDueAction rs_due_list_next(RsDueStep *step);

/* Add the rows that the step's search has found.  A negative count means that it has given up. */
extern void rs_due_list_add(const RsDueStep *step, const RsDueRow *rows, int count);

#endif /* RUSTSTREAM_DUE_LIST_H */
