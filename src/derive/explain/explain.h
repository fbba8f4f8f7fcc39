/*-------------------------------------------------------------------------
 *
 * explain.h
 *	  The directory derive/explain/: estimates and advice.  No result of a run depends on them.
 *
 * Nothing here is stored, and workers compute only what they need to choose and use deltas.
 *
 *	indexes.c		says if an index serves a condition
 *	fallible.c		says if an index on an expression could make a write fail
 *	costs.c			collects the costs
 *	one_key.c		builds the lookup of one key
 *	advice.c		finds the cost of a change of each source
 *	clock_advice.c	finds the cost of the passing of time
 *	delta_scans.c	finds the tables that deltas read completely
 *	long_values.c	guesses if a column has long values
 *	delta_advice.c	says which aggregates have deltas
 *	delta_choice.c	says if deltas would pay
 *	stand_in.c		plans partial aggregates that do not exist
 *	estimate.c		estimates each cost as a part of a REFRESH
 *	remedies.c		says how another view or key would lower a cost
 *	notices.c		reports a new definition and its surprises
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_EXPLAIN_H
#define RUSTSTREAM_EXPLAIN_H

#include "derive/apply/apply.h"

#include "nodes/pathnodes.h"

/* --------------------------------------------------------------- indexes.c */

typedef enum RsAccessKind
{
	RS_ACCESS_EQUALITY,
	RS_ACCESS_RANGE,
	RS_ACCESS_ARM /* of an OR */
} RsAccessKind;

/* A condition by which an index finds the rows of a table, or could find them. */
typedef struct RsAccess
{
	Bitmapset *needs; /* the relations that the other side reads */
	bool is_indexed;
	RsAccessKind kind;
	Node *mutable; /* the table's side, if that is not immutable and so can have no index */
	char *column;  /* the table's side, for CREATE INDEX; NULL if no B-tree serves the condition */
	bool is_expression; /* "column" is more than a column of the table */
	Node *value;        /* the same as a tree; NULL if it is mutable, or if computing it can fail */
	char *hash;         /* its hash, for CREATE INDEX; NULL if that would not serve the condition */
} RsAccess;

/* Return the accesses among simplified conditions, in which the table is relation "id". */
extern List *rs_find_accesses(Oid table, int id, List *conditions);

/* The same for conditions on terms of the tracer. */
extern List *rs_find_traced_accesses(Oid table, int id, List *conditions);

/* Return true if one of these accesses has an index. */
extern bool rs_has_index(const List *accesses);

/*
 * Return the statements that create indexes for these accesses, or NIL if none can serve them
 * without the risk of refusing a row.
 */
extern List *rs_index_statements(Oid table, const List *accesses);

/* Return true if a table or one of its partitions has been analyzed while it had rows. */
extern bool rs_has_statistics(Oid table);

/* Return true if a table is known to be so small that an index would save nothing. */
extern bool rs_is_small_table(Oid table);

/* -------------------------------------------------------------- fallible.c */

/* Return true unless a simplified expression is known to have a result for each row. */
extern bool rs_can_fail(Node *term);

/* ----------------------------------------------------------------- costs.c */

typedef enum RsCostLevel
{
	RS_COST_KEYS,
	RS_COST_TABLE,     /* a run reads some whole table */
	RS_COST_EVERYTHING /* all keys are refreshed */
} RsCostLevel;

/* What a change of a source costs.  The lists have distinct String nodes. */
typedef struct RsCost
{
	Oid relation; /* InvalidOid: it is the cost of a periodic refresh */
	RsCostLevel level;
	List *reasons;  /* sentences */
	List *remedies; /* sentences */
	List *indexes;  /* the statements that create the missing ones */
	List *scanned;  /* the OIDs of the tables that a run reads completely */
	bool has_deltas;
	double relative; /* a REFRESH is 1; rs_estimate sets this */
} RsCost;

/* Raise a cost to at least this level.  Each sentence may be NULL. */
extern void rs_cost_add(RsCost *cost, RsCostLevel level, const char *reason, const char *remedy);

/* Note that a run reads a small table without an index.  That does not raise the level. */
extern void rs_cost_add_small_table(RsCost *cost, Oid table);

/* Return the cost of a source or of a periodic refresh, or NULL. */
extern RsCost *rs_cost_of(const RsDerived *derived, Oid relation);

/* Return the column "method" of ruststream.explain. */
extern const char *rs_method_name(const RsCost *cost);

/* Return a list of String nodes as one text, or NULL if it is empty. */
extern char *rs_joined(const List *strings, const char *separator);

/* --------------------------------------------------------------- one_key.c */

/* Return the planner's cost of the most expensive lookup of one key, without deltas. */
extern Cost rs_cost_of_lookup(const RsDerived *derived);

/* Return a parameter with this number that stands for some value of a column. */
extern Node *rs_unknown_value(const Node *column, int number);

/* SELECT names FROM side WHERE matched = $1 AND .., but with IS NULL for the names in "nulls" */
extern RsSelect *rs_select_one_key(RsSide side, List *names, List *matched, const List *nulls);

/* Return the names of the key's columns for which a mapping returns the constant NULL. */
extern List *rs_null_columns(const RsDefinition *definition, const RsMapping *mapping);

/* ---------------------------------------------------------------- advice.c */

/* Set the costs.  This plans the view, so it must run as the owner. */
extern void rs_advise(RsDerived *derived);

/* Return true if a source is a materialized view that is not derived. */
extern bool rs_changes_by_refresh(Oid source);

/* -------------------------------------------------------------- stand_in.c */

/* Let the rewritten view read a stand-in for each partial aggregate that does not exist. */
extern void rs_use_stand_ins(const RsDerived *derived);

/* Return their estimated sizes for the next function, or NIL if there are none. */
extern List *rs_measure_stand_ins(const RsDerived *derived);

/* End a SELECT, and return a plan that is good only for its estimates. */
extern const Plan *rs_plan_with_stand_ins(RsSelect *select, const List *stand_ins);

/* -------------------------------------------------------------- estimate.c */

/* Set the relative costs, after rs_advise and as the owner.  Errors: those of planning the view. */
extern void rs_estimate(RsDerived *derived);

/* ---------------------------------------------------------- clock_advice.c */

/*
 * Add the cost of a periodic refresh to those of the sources, if the derived table has periodic
 * refreshes.
 */
extern void rs_advise_clock(RsDerived *derived);

/* ----------------------------------------------------------- delta_scans.c */

/* A table with fewer rows neither needs deltas, nor makes them slow. */
#define RS_LARGE_TABLE 1000

typedef enum RsScanCause
{
	RS_SCAN_FOR_CHANGE, /* it joins the changed rows of another table */
	RS_SCAN_FOR_BOUND,  /* it happens in each run, to move a bound of time */
	RS_SCAN_FOR_REREAD  /* it happens only if a minimum or a maximum leaves */
} RsScanCause;

/* A large table that is read completely to maintain a partial aggregate. */
typedef struct RsDeltaScan
{
	Oid table;
	List *accesses; /* those that an index could serve */
	RsScanCause cause;
	const RsBlock *block;
} RsDeltaScan;

/* Return those that a change of a source causes for these blocks. */
extern List *rs_delta_scans(const List *blocks, Oid source);

/* Return the number of a block's minima and maxima. */
extern int rs_count_extremes(const RsBlock *block);

/* Return the conditions of a block, and those that select one unknown group of it. */
extern List *rs_reread_conditions(const RsBlock *block);

/* Set has_cheap_rereads in each block, as the owner. */
extern void rs_find_cheap_rereads(const RsDerived *derived);

/* ----------------------------------------------------------- long_values.c */

/* Return true unless the type or the statistics suggest that all values of a column are short. */
extern bool rs_may_be_long(Oid table, AttrNumber number);

/* ---------------------------------------------------------- delta_advice.c */

/* Error: 0A000 if deltas are wanted, but no block can have a partial aggregate. */
extern void rs_require_partial(const RsDerived *derived);

/* Add to the costs which blocks have a partial aggregate. */
extern void rs_advise_partials(RsDerived *derived);

/* ---------------------------------------------------------- delta_choice.c */

/*
 * Return true if deltas would pay for a view whose sources have been found.  This plans the view,
 * so it must run as the owner.  It changes nothing, and needs neither a subscription nor a target.
 */
extern bool rs_prefers_deltas(const RsDerived *derived);

/* -------------------------------------------------------------- remedies.c */

/*
 * If a source has no mappings, try other columns as the key, within RS_SEARCH_EFFORT.  Return the
 * trials for rs_remedy_for_source.
 */
extern List *rs_try_other_keys(const RsDerived *derived);

/* Each of these returns a sentence, or NULL if we know of no remedy. */

/* Return how the key could reach a relation that the planner reads completely. */
extern const char *rs_remedy_for_scan(const PlannerInfo *level, const RelOptInfo *relation);

/* Return how a term that is not immutable could be replaced by one that an index serves. */
extern const char *rs_remedy_for_term(Node *term);

/* Return how the key could be extended, so that a source without mappings gets some. */
extern const char *rs_remedy_for_source(const RsDerived *derived, const RsTracedSource *source,
										const List *trials);

/* --------------------------------------------------------------- notices.c */

/*
 * Name the key in one notice, and point to ruststream.explain.  "remarks" has sentences for its
 * detail, as String nodes.
 */
extern void rs_report_definition(const RsDerived *derived, List *remarks);

/* Report what may surprise in the rows of a new definition, and in a target that derive created. */
extern void rs_report_results(const RsDerived *derived);
extern void rs_report_exposure(const RsView *view, Oid target);

#endif /* RUSTSTREAM_EXPLAIN_H */
