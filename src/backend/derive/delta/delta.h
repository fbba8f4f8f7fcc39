/*-------------------------------------------------------------------------
 *
 * delta.h
 *	  The directory derive/delta/: maintain counts and sums by their changes.
 *
 * They are kept in partial aggregates, a cache that runs read in place of the tables.
 * analyze/block.h explains their structure.
 *
 *	create.c		creates the hidden relations
 *	access.c		keeps readers and REFRESH away from them
 *	aggregate.c		aggregates the rows of a block, or their changes
 *	merge.c			adds such results to a partial aggregate
 *	update.c		brings them to a run's snapshot, and says why that is right
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELTA_H
#define RUSTSTREAM_DELTA_H

#include "backend/derive/analyze/analyze.h"

/* ---------------------------------------------------------------- create.c */

/* Return true if each block has a usable hidden relation, and no other one is left over. */
extern bool rs_partials_fit(const RsDerived *derived);
/* Unless they fit, replace all hidden relations by empty ones, which a run then fills. */
extern void rs_partials_create(RsDerived *derived);

/* ---------------------------------------------------------------- access.c */

/* Install the hooks that refuse queries of a partial aggregate, and skip its REFRESH. */
extern void rs_partial_init(void);

/* ------------------------------------------------------------- aggregate.c */

/* A "result" is a row of these queries: groups, classes, a sign (1 or -1), and aggregates. */

/*
 * Return the query for a block's whole partial aggregate, or for one term of its change.  "changed"
 * has for each table NULL, or else the description of its signed rows.  If "group" is not NULL, the
 * query returns only the rows whose RS_PARTIAL_GROUP columns have these values.
 */
extern Query *rs_partial_query(const RsBlock *block, const TupleDesc *changed,
							   const TupleTableSlot *group);
extern TupleDesc rs_partial_result(const RsBlock *block);

/* ----------------------------------------------------------------- merge.c */

extern void rs_partial_clear(const RsScope *scope, const RsBlock *block);

/*
 * Add sorted results of those queries to a partial aggregate.  Return false if so many minima or
 * maxima were deleted that a fill is cheaper.  The work is then incomplete, so the caller must
 * fill.  Error: XX001 if a count or a sum becomes impossible.
 *
 * Without "has_old", tables have only gained rows.  A negative result then only cancels a joined
 * row that several terms have counted, so no minimum or maximum is lost.
 */
extern bool rs_partial_add(const RsScope *scope, const RsBlock *block, RsSorter *results,
						   bool has_old);

/* ---------------------------------------------------------------- update.c */

/*
 * Bring the partial aggregates to the run's snapshot if possible, and set partials->is_used.
 * Return true if they were wrong, so that any row of the target may be.
 */
extern bool rs_partials_update(RsRun *run, RsPartials *partials, const RsConsumed *consumed);

#endif /* RUSTSTREAM_DELTA_H */
