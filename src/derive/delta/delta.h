/*-------------------------------------------------------------------------
 *
 * delta.h
 *	  The directory derive/delta/: maintain counts and sums by their changes.
 *
 * They are kept in partial aggregates, a cache that runs read in place of the tables.
 * analyze/partials.h explains their structure.
 *
 *	create.c		creates the hidden relations
 *	hidden_ddl.c	runs their DDL without event triggers
 *	access.c		keeps readers, writers and REFRESH away from them
 *	bound.c			keeps the values of the clock for which they are right
 *	aggregate.c		aggregates the rows of a block, or their changes
 *	merge.c			adds such results to a partial aggregate
 *	update.c		brings them to a run's snapshot, and says why that is right
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELTA_H
#define RUSTSTREAM_DELTA_H

#include "derive/analyze/analyze.h"

/* ---------------------------------------------------------------- create.c */

/* Return true if each block has a usable hidden relation, and no other one is left over. */
extern bool rs_partials_fit(const RsDerived *derived);
/* Unless they fit, replace all hidden relations by empty ones, which a run then fills. */
extern void rs_partials_create(RsDerived *derived);

/* ------------------------------------------------------------ hidden_ddl.c */

/* Return true if a command only passes for a subcommand, and is no part of another one. */
extern bool rs_is_hidden_ddl(const Node *command);

/* ---------------------------------------------------------------- access.c */

extern bool rs_is_partial(Oid relation);

/* Install the hooks that refuse queries of a partial aggregate, and skip its REFRESH. */
extern void rs_partial_init(void);

/* ----------------------------------------------------------------- bound.c */

/*
 * Set the values of all bounds for a run.  The applied ones come from "stored", or are the wanted
 * ones if that is 0.  Return the wanted ones as an array of texts, or 0 if there are no bounds.
 */
extern Datum rs_bounds_begin(const RsScope *scope, RsPartials *partials, Datum stored);

/* Return 1 if the wanted value admits more rows than the applied one, -1 if fewer, or else 0. */
extern int rs_bound_direction(const RsBlockBound *bound);

/* Return the condition for a block's bound, which counts from 0, at one of its two values. */
extern Node *rs_bound_condition(const RsBlock *block, int index, bool is_wanted, bool is_negated);

/*
 * Return "test", which compares the local time "term" with a moment, in a form that is safe for an
 * index.  is_lower says that the moment is a lower bound.
 *
 * In the hour that summer time skips, a later local time can be an earlier moment, so an index scan
 * can miss rows that pass the test.  We hide the test from indexes, and give them "limit" instead.
 */
extern Node *rs_local_time_test(Expr *test, Node *term, Node *limit, bool is_lower);

/* Return that limit: a local time that is wide enough for the offsets of both seasons. */
extern Node *rs_local_time_limit(Node *moment, bool is_lower);

/*
 * Make and run the statement for a query of a block, with the values of its bounds.  "changed" and
 * "changes" are the RS_INPUTS inputs for its tables, or NULL.
 */
extern RsStatement *rs_block_statement(const RsBlock *block, Query *query,
									   const TupleDesc *changed);
extern void rs_block_read(const RsScope *scope, const char *step, const RsBlock *block,
						  RsStatement *statement, RsRows *const *changes, RsSink sink, void *arg);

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

/* Return the query for the rows that enter (sign 1) or leave (-1) a block if one bound moves. */
extern Query *rs_crossing_query(const RsBlock *block, int index, int sign);

/* ----------------------------------------------------------------- merge.c */

extern void rs_partial_clear(const RsScope *scope, const RsBlock *block);

/*
 * Add sorted results of those queries to a partial aggregate.  Return false if so many minima or
 * maxima were deleted that a fill is cheaper.  The work is then incomplete, so the caller must
 * fill.  Error: XX001 if a count or a sum becomes impossible.
 */
extern bool rs_partial_add(const RsScope *scope, const RsBlock *block, RsSorter *results);

/* ---------------------------------------------------------------- update.c */

/*
 * Bring the partial aggregates to the run's snapshot if possible, and set partials->is_used.
 * Return true if they were wrong, so that any row of the target may be.
 */
extern bool rs_partials_update(RsRun *run, RsPartials *partials, const RsConsumed *consumed);

#endif /* RUSTSTREAM_DELTA_H */
