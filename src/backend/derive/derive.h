/*-------------------------------------------------------------------------
 *
 * derive.h
 *	  The directory derive/: keep a materialized view fresh, or a table equal to a view.
 *
 * A derived table is a subscription with a row in ruststream_internal.derived.  Its sources and the
 * methods of its runs (change/run.h) follow from the view, so a worker finds them again each time
 * it compiles the subscription.
 *
 * A materialized view is derived "in place".  It is then both the view and the target.
 *
 *	view.c		what the view reads, and why it may be refused
 *	nullable.c	which columns of the view can be NULL
 *	shape.c		notices DDL that can make the target differ from the view
 *	ddl_guard.c	refuses such DDL by the code that we run
 *	target.c	creates the target, and keeps its columns in step with the view
 *	unique.c	proves that columns identify the rows of the view
 *	key.c		infers the key
 *	sources.c	the sources, their mappings and their columns
 *	indexes.c	says if an index serves a condition
 *	advice.c	finds the cost of a change of each source
 *	remedies.c	says how another view or key would lower that cost
 *	costs.c		stores and reports the costs
 *	notices.c	reports other surprises
 *	define.c	stores all that, for a call of derive or after DDL
 *	side.c		describes the view and the target as statements read them
 *	bucket.c	adds a range of time to the view, for a key such as date_trunc('day', at)
 *	lookup.c	reads the rows of given keys from the view or the target
 *	mapping.c	maps changed rows to keys, and says why no key is missed
 *	clock.c		maps the passing of time to keys
 *	compare.c	finds the differences between the view and the target
 *	methods.c	compiles the subscription, and writes the differences into a table
 *	matview.c	writes them into a materialized view
 *	verify.c	reports them
 *
 * tally.h lists the files for "deltas".
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_H
#define RUSTSTREAM_DERIVE_H

#include "backend/change/run.h"
#include "backend/derive/tally.h"
#include "backend/trace/trace.h"

#include "nodes/pathnodes.h"

struct RsDefinition;

/* ------------------------------------------------------------------ view.c */

/* The use of a table by one view. */
typedef struct RsRead
{
	Oid relation;
	Oid reader;
	Bitmapset *columns; /* offset by FirstLowInvalidHeapAttributeNumber; 0 is the whole row */
} RsRead;

/* Why the result of a view can change without a write. */
typedef struct RsObstacle
{
	const char *reason; /* NULL: there is none */
	const char *remedy;
} RsObstacle;

/* A view with all that is below it.  The lists hold OIDs unless they say otherwise. */
typedef struct RsView
{
	Oid oid;
	List *views;   /* it is the first */
	List *queries; /* the Query of each */
	List *reads;   /* of RsRead */
	List *tables;  /* sorted */
	List *functions;
	List *called; /* those of the functions that are not only called by other functions */
	List *types;  /* those that are not built in, with their elements, base types and fields */
	bool has_in;  /* it has an IN or ANY with a subquery */
	bool has_clock;
	RsObstacle input;   /* the first of those that cannot be watched, apart from the clock */
	RsObstacle problem; /* the first reason to refuse it even with refresh_interval */
} RsView;

/* Read a view from the catalog, without locks.  Return NULL if the relation is no view. */
extern RsView *rs_view_read(Oid view);

/* Raise an error with a hint unless a subscription of this owner can keep the target equal. */
extern void rs_view_check(const RsView *view, const struct RsDefinition *definition, Oid owner);

/* Return true if a view reads a column of a table.  The number 0 stands for the whole row. */
extern bool rs_view_reads_column(const RsView *view, Oid table, AttrNumber number);

/* Return the Form_pg_attribute of each column of a relation, without a lock. */
extern List *rs_attributes_of(Oid relid);

/* Return their names, as String nodes. */
extern List *rs_column_names(Oid relid);

/* -------------------------------------------------------------- nullable.c */

/* Return the positions of the names, from 0, whose columns in a view can be NULL. */
extern Bitmapset *rs_nullable_columns(const RsView *view, const List *names);

/* Return true if an expression is NULL for no row of the FROM of a level of the view. */
extern bool rs_is_never_null(const RsView *view, const RsPart *level, Node *value);

/* ---------------------------------------------------------------- target.c */

/* A row of ruststream_internal.derived.  The lists of columns have String nodes. */
typedef struct RsDefinition
{
	int32 subscription;
	Oid target; /* InvalidOid: it was a materialized view, and was dropped */
	Oid view;   /* InvalidOid: it was dropped */
	List *key;
	List *reset;
	List *columns;              /* those of the view */
	List *numbers;              /* their numbers in the target; NIL after a restore */
	List *run_key;              /* the columns of the key that mappings find */
	Interval *refresh_interval; /* NULL: it was not given */
	bool is_consistent;
	bool has_deltas;
	RsTallies *tallies; /* with deltas, rs_find_sources sets them */
} RsDefinition;

#define rs_is_in_place(definition) ((definition)->view == (definition)->target)

/* Return the stored definition, or NULL. */
extern RsDefinition *rs_definition_read(int32 subscription);

/* Return its refresh_interval in microseconds, or 0.  Error: 22023 if that is out of range. */
extern int64 rs_refresh_interval(const RsDefinition *definition);

/* Return true if the type and the collation of a column allow it in a key. */
extern bool rs_can_be_key(Form_pg_attribute column);

/* Return these columns of a view, without domains.  Raise an error unless they can be a key. */
extern TupleDesc rs_key_columns(Oid view, List *names);

/* Create a table for a view, unless another session has just done so.  Return its OID. */
extern Oid rs_target_create(RangeVar *name, const RsView *view, List *key, bool *is_created);

/* Refresh a materialized view that has not been populated, and say so. */
extern void rs_target_populate(Oid target);

/* Create an index on the key of a materialized view, unless one serves its run key, and say so. */
extern void rs_target_index(const RsDefinition *definition);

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

/* ---------------------------------------------------------------- unique.c */

/* Return the Form_pg_index of each unique index on columns and all rows, the primary key first. */
extern List *rs_unique_indexes(Oid relid);

/*
 * Return true if no two rows of a view can agree in these columns.  Unless "rules" is NULL, then
 * set it to the names of the clauses and constraints that prove this, as String nodes.
 */
extern bool rs_is_unique(const RsView *view, const RsTree *tree, const Bitmapset *columns,
						 List **rules);

/* ------------------------------------------------------------------- key.c */

/*
 * Return the key for a call of derive that names none.  That is the stored key if it is still
 * valid.  Otherwise infer one and set "origin" to a sentence about it, or raise an error.  The
 * target may be InvalidOid.
 */
extern List *rs_choose_key(const RsView *view, Oid target, const char **origin);

/* Report an inferred key. */
extern void rs_report_key(const RsDefinition *definition, const char *origin);

/* ----------------------------------------------------------------- shape.c */

/* Return a number that changes if DDL may have made a target differ from its view. */
extern int64 rs_derived_shape(const RsView *view, Oid target, const List *key);

/* ------------------------------------------------------------- ddl_guard.c */

/* Install the hook for commands.  Called by _PG_init. */
extern void rs_ddl_guard_init(void);

/* --------------------------------------------------------------- sources.c */

/* A table of the view. */
typedef struct RsTracedSource
{
	Oid relation;
	bool watches_all;
	List *watched;      /* the numbers of the columns that the view reads */
	List *recorded;     /* the numbers of those that mappings read */
	List *mappings;     /* of RsMapping; NIL: a change affects all keys */
	const char *reason; /* why it has no mappings, or why they find only a part of the run key */
} RsTracedSource;

/* A derived table, as the catalog shows it now. */
typedef struct RsDerived
{
	RsDefinition definition;
	const RsView *view;
	List *sources; /* of RsTracedSource */
	List *clock;   /* of RsClockUse */
	List *costs;   /* of RsCost; rs_advise sets them */
} RsDerived;

/* Trace the view, which this locks.  Set the sources, the clock and the run key. */
extern void rs_find_sources(RsDerived *derived);

/* Return the names of the columns of the key that a mapping finds. */
extern List *rs_found_columns(const RsDefinition *definition, const RsMapping *mapping);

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
} RsAccess;

/* Return the accesses among simplified conditions, in which the table is relation "id". */
extern List *rs_find_accesses(Oid table, int id, List *conditions);

/* Return true if one of these accesses has an index. */
extern bool rs_has_index(const List *accesses);

/* Return the statements that create indexes for these accesses, or NIL if none can serve them. */
extern List *rs_index_statements(Oid table, const List *accesses);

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
	Oid relation; /* InvalidOid: it is the cost of a tick */
	RsCostLevel level;
	List *reasons;  /* sentences */
	List *remedies; /* sentences */
	List *indexes;  /* the statements that create the missing ones */
} RsCost;

/* Raise a cost to at least this level.  Each sentence may be NULL. */
extern void rs_cost_add(RsCost *cost, RsCostLevel level, const char *reason, const char *remedy);

/* Return the cost of a source or of a tick, or NULL. */
extern RsCost *rs_cost_of(const RsDerived *derived, Oid relation);

/* Store the costs for ruststream.sources.  Write nothing if they have not changed. */
extern void rs_store_costs(const RsDerived *derived);

/* Return a list of String nodes as one text, or NULL if it is empty. */
extern char *rs_joined(const List *strings, const char *separator);

/* Report all costs in one notice. */
extern void rs_report_costs(const RsDerived *derived);

/* ---------------------------------------------------------------- advice.c */

/* Set the costs.  This plans the view, so it must run as the owner. */
extern void rs_advise(RsDerived *derived);

/* -------------------------------------------------------------- remedies.c */

/* Each of these returns a sentence, or NULL if we know of no remedy. */

/* Return how the key could reach a relation that the planner reads completely. */
extern const char *rs_remedy_for_scan(const PlannerInfo *level, const RelOptInfo *relation);

/* Return how a term that is not immutable could be replaced by one that an index serves. */
extern const char *rs_remedy_for_term(Node *term);

/* Return how the key could be extended, so that a source without mappings gets some. */
extern const char *rs_remedy_for_source(const RsDerived *derived, const RsTracedSource *source);

/* --------------------------------------------------------------- notices.c */

/* Report what may surprise the user of a new definition, and of a target that derive created. */
extern void rs_report_advice(const RsDerived *derived);
extern void rs_report_exposure(const RsView *view, Oid target);

/* ---------------------------------------------------------------- define.c */

/*
 * Bring the stored definition up to date with the catalog, as the subscription's owner, and return
 * the derived table.  If nothing has changed, write nothing and wait for nothing.
 */
extern RsDerived *rs_derived_follow(int32 subscription);

/* Return the derived table as it is stored, and write nothing.  Return NULL if that is outdated. */
extern RsDerived *rs_derived_as_stored(int32 subscription);

/* Store the definition that a call of derive wants.  The subscription must exist. */
extern void rs_derived_define(const RsDefinition *wanted);

/* Return the settings of a derived table's runs, for rs_use_settings. */
extern List *rs_derived_settings(int32 subscription);

/* ------------------------------------------------------------------ side.c */

/* The view or the target, as statements read it.  A materialized view is both. */
typedef struct RsSide
{
	Oid relation;
	List *columns; /* the names that the view's columns had when the definition was read */
	List *numbers; /* their numbers in the relation; NIL: their positions */
	Query *query;  /* if set, statements read this in its place */
	const RsTallies *tallies; /* while they are used, a lookup reads their fast view instead */
} RsSide;

/* The view itself, and what the present run reads for it. */
extern RsSide rs_real_side(const RsDefinition *definition);
extern RsSide rs_view_side(const RsDefinition *definition);
extern RsSide rs_target_side(const RsDefinition *definition);

/* Return the side that reads the fast view in place of a view with these columns. */
extern RsSide rs_fast_side(Oid view, List *columns, const RsTallies *tallies);

/*
 * Return the number of a side's column, or of "ctid".  Statements are built on their first use, so
 * they must not ask the catalog, where the name may have passed to a column of another type.
 */
extern AttrNumber rs_column_number(RsSide side, const String *name);

/* ---------------------------------------------------------------- lookup.c */

typedef struct RsLookup RsLookup;

/* The location of each IS NULL that selects a key.  The view's own tests have another one. */
#define RS_NULL_KEY (-3)

/* Return a SELECT of these columns of a side, which is its first FROM item. */
extern RsSelect *rs_select_columns(RsSide side, List *names);

/*
 * The same for the rows whose columns "matched" have these values.  A NULL in that list means
 * IS NULL.  See rs_restrict_buckets.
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

/* ---------------------------------------------------------------- bucket.c */

/*
 * Return a copy of a side's query in which all views are subqueries.  It checks their privileges.
 */
extern Query *rs_expand_view(RsSide side);

/* The location of the comparisons that rs_restrict_buckets adds. */
#define RS_BUCKET_BOUND (-2)

/*
 * Return a side that has the same rows in which the columns "names" are equal to "values", but
 * reads only a range of time for each column that is a bucket.  Set "buckets" to their names.  The
 * values are expressions of the query that reads the side.  A NULL in that list means IS NULL.
 */
extern RsSide rs_restrict_buckets(RsSide side, List *names, List *values, List **buckets);

/* --------------------------------------------------------------- mapping.c */

/* Give a source of a compiled subscription its codec.  Then compile the mappings of each. */
extern void rs_compile_changed_rows(RsSource *source);
extern void rs_compile_mappings(const RsCompiled *compiled, const RsDefinition *definition,
								const RsTracedSource *traced, RsSource *source);

/* The method "map" of a derived table. */
extern void rs_map_traced(RsRun *run, const RsSource *source, RsRows *changed, RsRows *keys);

/* ----------------------------------------------------------------- clock.c */

extern RsClock rs_compile_clock(const RsDerived *derived);

/* Add the cost of a tick to those of the sources, if the derived table has ticks. */
extern void rs_advise_clock(RsDerived *derived);

/* The method "map_span" of a derived table. */
extern bool rs_map_span(RsRun *run, int expression, RsSpan span, RsRows *keys);

/* ---------------------------------------------------------- tally_define.c */

/* Return the blocks of the view, whether or not it has deltas. */
extern RsTallies *rs_find_tallies(const RsDerived *derived);

/* Error: 0A000 if deltas are wanted, but no block can have a tally. */
extern void rs_require_tally(const RsDerived *derived);

/*
 * Return true if the hidden relations are those of the blocks.  If not, the second makes them so.
 */
extern bool rs_tallies_fit(const RsDerived *derived);
extern void rs_tallies_create(RsDerived *derived);

/* Add to the costs which blocks have a tally. */
extern void rs_advise_tallies(RsDerived *derived);

/* For rs_succeeds: suggest deltas for an RsDerived that has large groups. */
extern void rs_suggest_deltas(void *derived);

/* --------------------------------------------------------------- compare.c */

/* Compares rows of the view with those of the target.  Their columns begin with the key. */
typedef struct RsComparer
{
	const RsDefinition *definition;
	List *names;
	TupleDesc columns;
	List *target_names; /* the same as "names", and for a materialized view also its ctid */
	TupleDesc target_columns;
	RsLookup *view;
	RsLookup *target;
} RsComparer;

/* A comparison in progress. */
typedef struct RsComparison
{
	const RsComparer *comparer;
	RsSorter *view;
	RsSorter *target;
	TupleTableSlot *view_row; /* those that come next, or NULL */
	TupleTableSlot *target_row;
	int order; /* how they compare, when they have been returned */
} RsComparison;

/* Rows with one key that differ.  One of them may be NULL. */
typedef struct RsDifference
{
	TupleTableSlot *view_row;
	TupleTableSlot *target_row;
	bool is_duplicate; /* the view has had another row with this key */
} RsDifference;

extern RsComparer *rs_comparer_create(const RsDefinition *definition, TupleDesc run_key,
									  bool is_traced);

/* Read both sides for these run keys, or else for a range. */
extern RsComparison *rs_comparison_begin(const RsScope *scope, const RsComparer *comparer,
										 RsRows *keys, RsRange range);

/* Find the next difference, in the order of the key.  It is valid until the next call. */
extern bool rs_comparison_next(RsComparison *comparison, RsDifference *difference);
extern void rs_comparison_end(RsComparison *comparison);

/* Return the ctid of a row of a materialized view. */
extern ItemPointer rs_place_of(const TupleTableSlot *target_row);

/* Return true if two rows have the same bytes in a column, which counts from 0. */
extern bool rs_is_same_value(const TupleTableSlot *left, const TupleTableSlot *right, int column);

/* Raise 23505 for a row of the view, which begins with its key. */
extern void rs_refuse_duplicate(const RsDefinition *definition, const TupleTableSlot *row);

/* Raise that error if the first rows of the view have a duplicate. */
extern void rs_probe_duplicates(const RsDefinition *definition);

/* --------------------------------------------------------------- methods.c */

/*
 * Compile a derived table in the current context, and add all that it reads to
 * subscription->relations.
 */
extern RsCompiled *rs_compile_derived(RsSubscription *subscription, uint64 generation,
									  const RsDerived *derived);
extern const RsComparer *rs_comparer_of(const RsCompiled *compiled);

/*
 * Compare a subscription of on_change or derive with the catalog, check it and compile it, in its
 * memory.  This enters as its owner.
 */
extern RsCompiled *rs_compile(RsSubscription *subscription, uint64 generation);

/* --------------------------------------------------------------- matview.c */

/* Write all differences of a comparison.  Error: 42501 unless the current user owns the view. */
extern void rs_matview_write(const RsScope *scope, RsComparison *comparison);

/* ---------------------------------------------------------------- verify.c */

/*
 * Add the keys whose rows differ to a result.  If "repairs" is true, also append them to the log.
 */
extern void rs_verify(RsCompiled *compiled, bool repairs, ReturnSetInfo *result);

/* Raise 55000, because a target cannot be verified now. */
extern void rs_refuse_verify(const RsSubscription *subscription, Oid target, const char *reason);

#endif /* RUSTSTREAM_DERIVE_H */
