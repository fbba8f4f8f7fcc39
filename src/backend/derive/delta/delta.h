/*-------------------------------------------------------------------------
 *
 * delta.h
 *	  The directory derive/delta/: maintain counts and sums by their changes.
 *
 * They are only a cache below the runs.  analyze/block.h explains their structure.
 *
 *	create.c		creates the hidden relations
 *	access.c		keeps readers away from them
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

/*
 * Return true if the hidden relations are those of the blocks.  If not, the second makes them so.
 */
extern bool rs_partials_fit(const RsDerived *derived);
extern void rs_partials_create(RsDerived *derived);

/* ---------------------------------------------------------------- access.c */

/* Install the hook that refuses queries of a partial aggregate. */
extern void rs_partial_init(void);

/* ------------------------------------------------------------- aggregate.c */

/* A result has the columns that identify a row, a sign, and the other columns. */

/*
 * Return the query for a block's whole partial aggregate, or for one term of its change.  "changed"
 * has for each table NULL, or else the description of its signed rows.  If "group" is not NULL, the
 * query returns only the rows whose columns of the first kind have these values.
 */
extern Query *rs_partial_query(const RsBlock *block, const TupleDesc *changed,
							   const TupleTableSlot *group);
extern TupleDesc rs_partial_result(const RsBlock *block);

/* ----------------------------------------------------------------- merge.c */

extern void rs_partial_clear(const RsScope *scope, const RsBlock *block);

/*
 * Add results of those queries to a partial aggregate.  Return false if so many minima or maxima
 * have left that a fill is cheaper.  Error: XX001 if a count becomes impossible.  Without
 * "has_old", tables have only gained rows.  A negative result then cancels a repetition, and no
 * minimum or maximum leaves.
 */
extern bool rs_partial_add(const RsScope *scope, const RsBlock *block, RsSorter *results,
						   bool has_old);

/* ---------------------------------------------------------------- update.c */

/* Return true if the partial aggregates were wrong, so that any row of the target may be. */
extern bool rs_partials_update(RsRun *run, RsPartials *partials, const RsConsumed *consumed);

#endif /* RUSTSTREAM_DELTA_H */
