/*-------------------------------------------------------------------------
 *
 * apply.h
 *	  The directory derive/apply/: make the target equal to the view, for the keys of a run.
 *
 *	target.c		creates the target, and keeps its columns in step with the view
 *	lookup.c		reads the rows of given keys from the view or the target
 *	mapping.c		maps changed rows to keys, and says why no key is missed
 *	clock.c			maps the passing of time to keys
 *	compare.c		finds the differences between the view and the target
 *	group.c			finds those among the rows of one key
 *	methods.c		compiles the methods of runs, and writes the differences into a table
 *	matview.c		writes them into a materialized view
 *	verify.c		reports them
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_APPLY_H
#define RUSTSTREAM_APPLY_H

#include "derive/delta/delta.h"

/* ---------------------------------------------------------------- target.c */

/* Create a table for a view, unless another session has just done so.  Return its OID. */
extern Oid rs_target_create(RangeVar *name, const RsView *view, List *key, bool *is_created);

/* Revoke privileges, given as String nodes in lower case, on a new table.  NIL means all. */
extern void rs_target_revoke(Oid target, Oid role, List *privileges);

/* Refresh a materialized view that has not been populated.  Return false if it has been. */
extern bool rs_target_populate(Oid target);

/*
 * Create an index on the key of a materialized view, unless one serves its run key.  Return the
 * names of its columns, or NIL.
 */
extern List *rs_target_index(const RsDefinition *definition);

/* Return true if that would create an index.  Error: 42501 if it would lack the privilege. */
extern bool rs_target_needs_index(const RsDefinition *definition);

/* Return true if rs_target_fit has nothing to do. */
extern bool rs_target_fits(const RsDefinition *old, const RsDefinition *new);

/*
 * Give a target the columns of its view.  "old" is NULL for a new subscription.  Only a call of
 * derive changes the type of a column.
 */
extern void rs_target_fit(const RsDefinition *old, const RsDefinition *new, bool is_call);

/* Raise an error unless runs can write a target that has the columns of its view. */
extern void rs_target_check(const RsDefinition *definition, Oid owner);

/* Raise 23502 if the target forbids a NULL in these columns of the key, which count from 0. */
extern void rs_target_check_nulls(const RsDefinition *definition, const Bitmapset *nulls);

/* Raise an error if a derived column has got another name, so that nothing would write it. */
extern void rs_target_check_names(const RsDefinition *stored);

/* ---------------------------------------------------------------- grants.c */

/* As the owner of a new target, revoke the default privileges that a role lacks on the view. */
extern void rs_limit_default_grants(const RsView *view, Oid target);

/* ---------------------------------------------------------------- lookup.c */

typedef struct RsLookup RsLookup;

/* Return a SELECT of these columns of a side, which is its first FROM item. */
extern RsSelect *rs_select_columns(RsSide side, List *names);

/*
 * The same for the rows whose columns "matched" have these values.  A NULL in that list means
 * IS NULL.  See rs_push_down_key.
 */
extern RsSelect *rs_select_key(RsSide side, List *names, List *matched, List *values,
							   List **buckets);

/*
 * Return a lookup of the columns "names" in those rows whose columns "matched" have given values.
 */
extern RsLookup *rs_lookup_create(RsSide side, List *names, List *matched, TupleDesc key);

/*
 * The same for columns that were not traced.  The view is computed as a whole, because a condition
 * on such a column can change its result: the planner moves "n::text = '1.0'" below "GROUP BY n".
 */
extern RsLookup *rs_lookup_create_whole(RsSide side, List *names, List *matched, TupleDesc key);

/* The keys must be distinct and sorted.  NULL matches NULL. */
extern void rs_lookup_run(const RsScope *scope, RsLookup *lookup, RsRows *keys, RsSink sink,
						  void *arg);

/* Return the statement for these columns of the rows in a range of the run key. */
extern RsStatement *rs_range_statement(const RsDefinition *definition, RsSide side, List *names,
									   RsRange range);

/* Read these rows.  Unlike that statement, this includes the rows with NULL in the last range. */
extern void rs_range_read(const RsScope *scope, const RsDefinition *definition, RsSide side,
						  List *names, RsRange range, RsSink sink, void *arg);

/* --------------------------------------------------------------- mapping.c */

/*
 * Give a source its codec, and compile its mappings.  A mapping joins the old rows of other
 * sources, so call the first function for all sources before the second.
 */
extern void rs_compile_changed_rows(RsSource *source);
extern void rs_compile_mappings(const RsCompiled *compiled, const RsDefinition *definition,
								const RsTracedSource *traced, RsSource *source);

/* The method "map" of a derived table. */
extern void rs_map_traced(RsRun *run, const RsSource *source, RsRows *changed, RsRows *keys);

/* ----------------------------------------------------------------- clock.c */

/* Return what periodic refreshes need.  The interval is 0 if the view needs none. */
extern RsClock rs_compile_clock(const RsDerived *derived);

/* The method "map_span" of a derived table. */
extern bool rs_map_span(RsRun *run, int expression, RsSpan span, RsRows *keys);

/* --------------------------------------------------------------- compare.c */

/* Compares rows of the view with those of the target.  Their columns begin with the key. */
typedef struct RsComparer
{
	const RsDefinition *definition;
	List *names;
	TupleDesc columns;
	Bitmapset *stamps;  /* their positions in "names", from 0 */
	List *target_names; /* the same as "names", and for a materialized view also its ctid */
	TupleDesc target_columns;
	RsLookup *view;
	RsLookup *target;
} RsComparer;

typedef struct RsGroup RsGroup;

/* A comparison in progress. */
typedef struct RsComparison
{
	const RsScope *scope;
	const RsComparer *comparer;
	RsSorter *view;
	RsSorter *target;
	TupleTableSlot *view_row; /* those that come next, or NULL */
	TupleTableSlot *target_row;
	RsGroup *group; /* its differences come before those rows; or NULL */
} RsComparison;

/* Rows with one key that differ.  One of them may be NULL. */
typedef struct RsDifference
{
	TupleTableSlot *view_row;
	TupleTableSlot *target_row;
	bool is_duplicate; /* the target is a table, and the view has had another row with this key */
} RsDifference;

/* "is_traced" is false if no source has a mapping; see rs_lookup_create_whole. */
extern RsComparer *rs_comparer_create(const RsDefinition *definition, TupleDesc run_key,
									  bool is_traced);

/* Read both sides for these run keys, or else for a range. */
extern RsComparison *rs_comparison_begin(const RsScope *scope, const RsComparer *comparer,
										 RsRows *keys, RsRange range);

/* Find the next difference, in the order of the key.  It is valid until the next call. */
extern bool rs_comparison_next(RsComparison *comparison, RsDifference *difference);
extern void rs_comparison_end(RsComparison *comparison);

/* Return the ctid of a row of a materialized view. */
extern ItemPointer rs_tid_of(const TupleTableSlot *target_row);

/*
 * Return true if two rows have the same bytes in a column, which counts from 0.  For a stamp, it
 * matters only whether it is NULL, as it can be after an outer join.
 */
extern bool rs_is_same_value(const RsComparer *comparer, const TupleTableSlot *left,
							 const TupleTableSlot *right, int column);

/* Raise 23505 for a row of the view, which begins with its key. */
extern void rs_refuse_duplicate(const RsDefinition *definition, const TupleTableSlot *row);

/* Raise that error if the first rows of the view have a duplicate. */
extern void rs_probe_duplicates(const RsDefinition *definition);

/* Raise 55000 if a table has a key that its view does not return. */
extern void rs_refuse_extra_rows(const RsDefinition *definition);

/* ----------------------------------------------------------------- group.c */

/* Collect the rows that both sides have for one key. */
extern RsGroup *rs_group_begin(const RsScope *scope, const RsComparer *comparer);
extern void rs_group_add_view_row(const RsGroup *group, const TupleTableSlot *row);
extern void rs_group_add_target_row(const RsGroup *group, const TupleTableSlot *row);

/* Cancel identical rows against each other.  Call this once, after all rows have been added. */
extern void rs_group_match(const RsGroup *group);

/* Find the next difference among the remaining rows.  It is valid until the next call. */
extern bool rs_group_next(const RsGroup *group, RsDifference *difference);
extern void rs_group_end(RsGroup *group);

/* --------------------------------------------------------------- methods.c */

/*
 * Compile a derived table in the current context, and add all that it reads to
 * subscription->relations.
 */
extern RsCompiled *rs_compile_derived(RsSubscription *subscription, uint64 generation,
									  const RsDerived *derived);
extern const RsComparer *rs_comparer_of(const RsCompiled *compiled);

/* --------------------------------------------------------------- matview.c */

/*
 * Write all differences of a comparison, and return their number.  Error: 42501 unless the current
 * user owns the view.
 */
extern int64 rs_matview_write(const RsScope *scope, RsComparison *comparison);

/* ---------------------------------------------------------------- verify.c */

/*
 * Add the keys whose rows differ to a result.  If "repairs" is true, also append them to the log.
 */
extern void rs_verify(RsCompiled *compiled, bool repairs, ReturnSetInfo *result);

/* Raise 55000, because a target cannot be verified now. */
extern void rs_refuse_verify(const RsSubscription *subscription, Oid target, const char *reason);

#endif /* RUSTSTREAM_APPLY_H */
