/*-------------------------------------------------------------------------
 *
 * listed.h
 *	  The search that the workers of a subscription share.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_LISTED_H
#define RUSTSTREAM_DELIVERY_LISTED_H

#include "backend/delivery/search/search.h"
#include "backend/shmem/due_list.h"

#include "utils/rel.h"

/* ---------------------------------------------------------------- listed.c */

/*
 * Claim the next row of the shared list, or in the advisory lock form only find it.  Return false
 * if the claim needs a statement.  The engine's cursor must be set, and this may drop it.
 */
extern bool rs_claim_listed(RsEngine *engine, RsDelivery *delivery);

/*
 * Return true if a worker must not follow its cursor, because a more urgent row may be due.  The
 * claim from the beginning then counts as the probe, so pass its duration to rs_probe_has_taken.
 */
extern bool rs_cursor_is_overtaken(RsEngine *engine);

/* -------------------------------------------------------------- due_rows.c */

/* A search in the engine's table.  The caller has locked the table and its indexes. */
typedef struct RsDueSearch
{
	RsEngine *engine;
	Relation table;
	Oid index; /* the claim index */
	TimestampTz due_by;
	int limit;
	const RsPosition *from;        /* the first position; NULL: the beginning */
	const RsPosition *before;      /* the position after the last one; may be NULL */
	const int64 *more_urgent_than; /* a priority; may be NULL */
} RsDueSearch;

/*
 * Store the available rows in claim order, unless "rows" is NULL, and return their number.  Return
 * -1 if only a statement can tell, for example behind many priorities whose rows all wait.  Without
 * "rows", a row counts even if its lock key is held.  This needs an active snapshot.
 */
extern int rs_find_due_rows(const RsDueSearch *search, RsDueRow *rows);

/* Return a row's position, whose id may point into the row. */
extern RsPosition rs_due_position(const RsEngine *engine, const RsDueRow *row);

/* Return a row's lock key, or NULL if another session holds that key. */
extern char *rs_free_key(const RsQueue *queue, Relation table, HeapTuple tuple);

/* Convert a value of the priority or attempt column, which may have any integer type. */
extern int64 rs_read_integer(const RsQueue *queue, rs_role role, Datum value);

#endif /* RUSTSTREAM_DELIVERY_LISTED_H */
