/*-------------------------------------------------------------------------
 *
 * analyze.h
 *	  The directory derive/analyze/: turn a view's tree into a key, mappings and refusals.
 *
 * The results are data.  Nothing here changes the database, or runs the view.
 *
 *	view.c			what the view reads, and why it may be refused
 *	nullable.c		which columns of the view can be NULL
 *	definition.c	the stored definition
 *	unique.c		proves that columns identify the rows of the view
 *	key.c			infers the key
 *	callees.c		finds the functions that the text of a function may call
 *	text_search.c	finds the configurations and dictionaries of text search that it uses
 *	fingerprint.c	notices DDL that can make the target differ from the view
 *	sources.c		the sources, their mappings and their columns
 *	side.c			the view and the target as statements read them
 *	bucket.c		the range of time for a key such as date_trunc('day', at)
 *	pushdown.c		filters the tables of the view by the key of a lookup
 *	block.c			finds the aggregates that can have deltas, and makes the rewritten view
 *	redirect.c		rewrites the expressions of that view
 *	pull_up.c		merges simple views into the query that aggregates them
 *	label.h			recognizes our own nodes in a copy of a tree
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ANALYZE_H
#define RUSTSTREAM_ANALYZE_H

#include "derive/analyze/partials.h"
#include "derive/analyze/label.h"
#include "derive/trace/trace.h"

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
	List *called;   /* those of the functions that are not only called by other functions */
	List *types;    /* those that are not built in, with their elements, base types and fields */
	List *settings; /* the constant arguments of current_setting, as String nodes */
	bool has_in;    /* it has an IN or ANY with a subquery */
	bool has_clock;
	RsObstacle input;   /* the first of those that cannot be watched, apart from the clock */
	RsObstacle problem; /* the first reason to refuse it even with refresh_interval */
} RsView;

/* Read a view from the catalog, without locks.  Return NULL if the relation is no view. */
extern RsView *rs_view_read(Oid view);

/* Raise an error with a hint unless a subscription of this owner can keep the target equal. */
extern void rs_view_check(const RsView *view, const struct RsDefinition *definition, Oid owner);

/* Raise 0A000 if a consistent target would need periodic refreshes.  Only tracing shows that. */
extern void rs_view_check_clock(const RsView *view, const struct RsDefinition *definition);

/* Return true if a view reads a column of a table.  The number 0 stands for the whole row. */
extern bool rs_view_reads_column(const RsView *view, Oid table, AttrNumber number);

/* Return the functions on which a function depends, such as the parts of an aggregate. */
extern List *rs_functions_below(Oid function);

/* Return the Form_pg_attribute of each column of a relation, without a lock. */
extern List *rs_attributes_of(Oid relid);

/* Return their names, as String nodes. */
extern List *rs_column_names(Oid relid);

/* -------------------------------------------------------------- nullable.c */

/* Return the positions of the names, from 0, whose columns in a view can be NULL. */
extern Bitmapset *rs_nullable_columns(const RsView *view, const List *names);

/* Return true if an expression is NULL for no row of the FROM of a level of the view. */
extern bool rs_is_never_null(const RsView *view, const RsPart *level, Node *value);

/* ------------------------------------------------------------ definition.c */

/* A row of ruststream_internal.derived.  The lists of columns have String nodes. */
typedef struct RsDefinition
{
	int32 subscription; /* 0 in a preview, in which an ordinary view has no target either */
	Oid target;         /* InvalidOid: it was a materialized view, and was dropped */
	Oid view;           /* InvalidOid: it was dropped */
	List *key;          /* unique in a table, but perhaps not in a materialized view */
	List *reset;
	List *columns; /* those of the view */
	List *numbers; /* their numbers in the target; NIL after a restore */
	List *run_key; /* the columns of the key that mappings find */
	List *stamps;  /* those that say when a row was written; rs_find_sources sets them */
	Interval *refresh_interval; /* NULL: it was not given */
	bool is_periodic;           /* it has periodic refreshes; rs_find_sources sets this */
	bool is_consistent;
	bool chooses_deltas; /* "deltas" is NULL, so the next field is our own choice */
	bool has_deltas;
	RsPartials *partials; /* with deltas, rs_find_sources sets them */
} RsDefinition;

#define rs_is_in_place(definition) ((definition)->view == (definition)->target)

/* Return the stored definition, or NULL. */
extern RsDefinition *rs_definition_read(int32 subscription);

/* Return its refresh_interval in microseconds, or 0.  Error: 22023 if that is out of range. */
extern int64 rs_refresh_interval(const RsDefinition *definition);

/* Return the column of a relation that has this name, or NULL. */
extern Form_pg_attribute rs_find_column(Oid relid, const String *name);

/* Return true if the type and the collation of a column allow it in a key. */
extern bool rs_can_be_key(Form_pg_attribute column);

/* Return these columns of a view, without domains.  Raise an error unless they can be a key. */
extern TupleDesc rs_key_columns(Oid view, List *names);

/* Return the settings of a derived table's runs, for rs_use_settings. */
extern List *rs_derived_settings(int32 subscription);

/* Append those that all runs of this owner have, whichever session has called derive. */
extern List *rs_add_fixed_settings(List *settings, Oid owner);

/* ---------------------------------------------------------------- unique.c */

/* Return the Form_pg_index of each unique index on columns and all rows, the primary key first. */
extern List *rs_unique_indexes(Oid relid);

/* Return true if the key has no columns because the target has at most one row. */
extern bool rs_has_only_one_row(const RsView *view, const RsDefinition *definition);

/*
 * Return true if no two rows of a view can agree in these columns.  Unless "rules" is NULL, then
 * set it to the names of the clauses and constraints that prove this, as String nodes.
 */
extern bool rs_is_unique(const RsView *view, const RsTree *tree, const Bitmapset *columns,
						 List **rules);

/* Return true if two rows of a view that agree in these columns also agree in the others. */
extern bool rs_determines(const RsView *view, const RsTree *tree, const Bitmapset *columns,
						  const Bitmapset *others);

/*
 * Return true if one row of each of the "given" parts joins at most one row of each of the "joined"
 * parts, for one value of these columns.  No result may rely on this estimate.
 */
extern bool rs_joins_one_row(const RsView *view, const RsTree *tree, const Bitmapset *columns,
							 const List *given, const List *joined);

/* Return true unless each DISTINCT ON of a view provably has only one possible result. */
extern bool rs_has_ties(const RsView *view);

/* ------------------------------------------------------------------- key.c */

/*
 * Return the key for a call of derive that names none.  That is the key of "old" if it is still
 * valid.  Otherwise infer one and set "origin" to a sentence about it.  The target may be
 * InvalidOid, and "old" may be NULL.
 * Error: 42P16 if no unique key is found, unless the target is a materialized view.
 */
extern List *rs_choose_key(const RsView *view, Oid target, const RsDefinition *old,
						   const char **origin);

/*
 * Return the given key of a materialized view without the columns whose types cannot be in a key.
 * If there are any, set "origin" to a sentence about them.
 */
extern List *rs_usable_key(Oid view, List *key, const char **origin);

/* Return a key as a named argument in SQL, for a message. */
extern char *rs_key_argument(List *key);

/* --------------------------------------------------------------- callees.c */

/*
 * Return the sorted OIDs of the further functions that the runs of a target may reach through the
 * text of the view's functions.
 */
extern List *rs_find_callees(const RsView *view, Oid target);

/* ----------------------------------------------------------- text_search.c */

typedef struct RsTextSearch
{
	List *mappings;     /* of Form_pg_ts_config_map */
	List *dictionaries; /* their OIDs, including those of the mappings */
} RsTextSearch;

/* Return what a view and these functions may use for text search, in a fixed order. */
extern RsTextSearch rs_find_text_search(const RsView *view, const List *functions);

/* ----------------------------------------------------------- fingerprint.c */

/* Return a number that changes if DDL may have made a target differ from its view. */
extern int64 rs_derived_fingerprint(const RsView *view, Oid target, const List *key);

/*
 * Return a hash of the whole definitions of these blocks.  The same view can get other blocks, for
 * example when a table gets a primary key.
 */
extern uint64 rs_blocks_fingerprint(const List *blocks);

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

/* Return the RsMapping of all tables of a view, which this locks, for a key of these columns. */
extern List *rs_mappings_to(const RsView *view, List *names);

/* Trace the view, which this locks.  Set the sources, the clock and the run key. */
extern void rs_find_sources(RsDerived *derived);

/* Return the names of the columns of the key that a mapping finds. */
extern List *rs_found_columns(const RsDefinition *definition, const RsMapping *mapping);

/* ------------------------------------------------------------------ side.c */

/* The view or the target, as statements read it.  A materialized view is both. */
typedef struct RsSide
{
	Oid relation;
	List *columns; /* the names that the view's columns had when the definition was read */
	List *numbers; /* their numbers in the relation; NIL: their positions */
	Query *query;  /* if set, statements read this in its place */
	/* While they are used, a lookup reads their rewritten view instead. */
	const RsPartials *partials;
} RsSide;

/* The view itself, and what the present run reads for it. */
extern RsSide rs_real_side(const RsDefinition *definition);
extern RsSide rs_view_side(const RsDefinition *definition);
extern RsSide rs_target_side(const RsDefinition *definition);

/* Return the side that reads the rewritten view in place of a view with these columns. */
extern RsSide rs_rewritten_side(Oid view, List *columns, const RsPartials *partials);

/*
 * Return the number of a side's column, or of "ctid".  Statements are built on their first use, so
 * they must not ask the catalog, where the name may have passed to a column of another type.
 */
extern AttrNumber rs_column_number(RsSide side, const String *name);

/* ---------------------------------------------------------------- bucket.c */

/* Return true if a bucket of time can have this base type. */
extern bool rs_can_be_bucket(Oid type);

/*
 * Return a condition with a range, for the rows of a table in which a term is equal to a value of
 * this type.  A NULL value means IS NULL.  Return NULL if the term is no bucket.
 */
extern Node *rs_bucket_filter(Oid table, Node *term, Node *value, Oid type);

/* -------------------------------------------------------------- pushdown.c */

/*
 * Return a copy of a side's query in which all views are subqueries.  It checks their privileges.
 */
extern Query *rs_expand_view(RsSide side);

/*
 * Return a side that has the same rows in which the columns "names" are equal to "values", but
 * reads less.  Its other rows can be wrong.  Set "buckets" to the names of buckets of time.  The
 * values are expressions of the query that reads the side.  A NULL in that list means IS NULL.
 */
extern RsSide rs_push_down_key(RsSide side, List *names, List *values, List **buckets);

/* ----------------------------------------------------------------- block.c */

/* Return the blocks of the view, whether or not it has deltas. */
extern RsPartials *rs_find_partials(const RsDerived *derived);

/* Return true for a "total": a target of at most one row, all of whose aggregates have deltas. */
extern bool rs_is_total(const RsDerived *derived);

/* Return the blocks that have a partial aggregate, or NIL without deltas. */
extern List *rs_blocks_of(const RsDerived *derived);

/* Return the relation for the name of a block, or InvalidOid. */
extern Oid rs_find_partial(const char *name);

/* Return the numbers of the columns of a table that its partial aggregates read. */
extern Bitmapset *rs_aggregated_columns(const RsPartials *partials, Oid table);

#endif /* RUSTSTREAM_ANALYZE_H */
