/*-------------------------------------------------------------------------
 *
 * trace.h
 *	  Trace a changed row of a table to the keys of a view that it can affect.
 *
 * The result for one occurrence of a table in the view is a "mapping": the joins that lead from
 * changed rows to a superset of the affected keys, or of a part of their columns.  It is made in
 * three steps:
 *
 *	tree.c		expands the view into a tree of parts
 *	facts.c		finds the rows that must exist, and the conditions that must hold between them, if
 *				a row of the occurrence matters to a key.  Its head says why they hold
 *	route.c		chooses the tables that lead from that row to the key, and their order
 *
 * trace.c combines them, and term.c has small helpers.  Each step may drop a fact, because a
 * mapping with fewer conditions returns more keys.  clock.c finds the rows that the passing of time
 * changes.  Nothing here evaluates an expression.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TRACE_H
#define RUSTSTREAM_TRACE_H

#include "catalog/pg_class.h"
#include "nodes/parsenodes.h"

/*
 * A part of a view.  Each reference to a view or CTE has its own parts.  The node is one of:
 *
 *	Query				a "level": the view, a subquery, a sublink, a CTE or a branch of a UNION
 *	FromExpr, JoinExpr	its children are the joined parts, and then the sublinks of its condition
 *	SetOperationStmt	its children are the two branches
 *	RangeTblEntry		an occurrence of a table, or a function, VALUES and the like
 */
typedef struct RsPart
{
	int id; /* the position in RsTree.parts, from 1 */
	Node *node;
	struct RsPart *parent;
	List *children;
	bool optional;        /* the parent can have a row without a row of this part */
	const char *opaque;   /* if set, why nothing in this part can be traced */
	struct RsPart *level; /* the level that contains the node; for a Query, the part itself */

	/* Only for a level: */
	struct RsPart *outer;    /* the level that varlevelsup = 1 refers to */
	struct RsPart **entries; /* its parts, by their index in the range table */
	SubLink *sublink;        /* the sublink whose query it is, or NULL */
	CommonTableExpr *cte;    /* the CTE whose query it is a copy of, or NULL */
	List *correlations;      /* its RsCorrelations */
} RsPart;

/* An equality that each row of a level has with a value of the levels around it. */
typedef struct RsCorrelation
{
	const OpExpr *test;
	Node *inner; /* one argument, without COLLATE and idle casts */
	Node *outer; /* the other, which reads no column of the level */
} RsCorrelation;

typedef struct RsTree
{
	List *parts;    /* the first is the view */
	List *expanded; /* the CTEs that have parts */
	List *views;    /* the OIDs of the views that have parts */
} RsTree;

/*
 * A "term" is an expression of the view, rewritten to columns of "relations".  The varno of such a
 * column is the id of a table's part, or an id after the last part for the result of a call of a
 * set-returning function.
 */
typedef struct RsFacts
{
	const RsTree *tree;
	const RsPart *source; /* the occurrence */
	List *conditions;     /* terms that are true */
	List *calls;          /* the terms of those calls, in the order of their ids */
	List *key;            /* for each column of the key a term that has its value, or NULL */
	List *reasons;        /* for each column of the key, why a mapping might not find it */
} RsFacts;

/* The key of a view.  The sets have positions in "columns", from 0. */
typedef struct RsTracedKey
{
	List *columns;
	Bitmapset *nullable; /* the columns that can be NULL */
	Bitmapset *split;    /* those of them for which facts may choose between a value and NULL */
} RsTracedKey;

/* The alternatives that one set of facts assumes, such as a branch of each UNION. */
typedef struct RsChoices
{
	List *made;
} RsChoices;

typedef struct RsStep
{
	int relation;
	List *conditions; /* terms that join it to the relations of the earlier steps */

	/* Only in a mapping: */
	Oid table; /* InvalidOid: the relation is the result of a call */
	bool inherits;
	Node *call;
} RsStep;

typedef struct RsRoute
{
	List *steps; /* the first is the source */
	List *key;   /* for each column of the key a term of those relations, or NULL */
	int found;   /* the number of those terms */
} RsRoute;

typedef struct RsMapping
{
	Oid source;
	List *steps; /* this and the next two as in its route */
	List *key;
	int found;
	const char *reason; /* why it does not find the whole key, or NULL */
} RsMapping;

/* An expression of the view that depends on the clock, and on no row. */
typedef struct RsClockUse
{
	Node *value;
	Oid table; /* InvalidOid: a new value may change any key, and the rest is not set */
	bool inherits;
	Node *term;   /* the view only compares the value with this.  The table is relation 1 */
	Oid at_least; /* the operators for "term >= value" and "term <= value" */
	Oid at_most;
} RsClockUse;

/* trace.c.  A key is a list of Vars for columns of the view, with their base types. */

/*
 * Return the mappings of all occurrences of tables in a view.  "nullable" has the positions of the
 * key's columns that can be NULL, from 0.  This locks the view's views and tables.
 */
extern List *rs_trace_view(Oid view, List *key, Bitmapset *nullable);

/* The same for a tree of the view that the caller has made. */
extern List *rs_trace_mappings(const RsTree *tree, Oid view, List *key, Bitmapset *nullable);

/*
 * The number of parts and columns that tracing has visited in this process.  A search that traces
 * one key after another stops when this has grown by RS_SEARCH_EFFORT, which takes a few tenths of
 * a second.  Unlike a time limit, that gives the same result on each server.
 */
extern uint64 rs_trace_effort;
#define RS_SEARCH_EFFORT 300000

/* Return the distinct Vars that the key of a mapping needs, and its steps from this one on. */
extern List *rs_mapping_columns(const RsMapping *mapping, int first_step);

/* tree.c */
extern Query *rs_view_query(Oid view);
extern RsTree *rs_trace_tree(Oid view);
extern RsTree *rs_trace_query(Query *query);
extern bool rs_can_watch(const RangeTblEntry *relation);
extern RangeTblEntry *rs_trace_table(const RsTree *tree, int id);
extern bool rs_part_contains(const RsPart *part, const RsPart *inner);
extern Node *rs_level_bare(const RsPart *level, Node *expression);
extern const RsPart *rs_part_of_column(const RsPart *level, const Node *bare);

/* correlation.c */
extern List *rs_find_correlations(const RsPart *part);

/* term.c */
extern Node *rs_part_condition(const RsPart *part);
extern List *rs_conjuncts(Node *condition);
extern Bitmapset *rs_term_relations(Node *term);
extern Node *rs_term_bare(Node *term);
extern bool rs_is_same_column(Node *left, Node *right);
extern bool rs_is_cast(const FuncExpr *call);
extern Node *rs_term_call(Oid function, Oid type, List *arguments);
extern Node *rs_term_collate(Node *term, Oid collation);
extern Node *rs_term_without_collate(Node *term);
extern bool rs_equal_is_identical(Node *term);
extern bool rs_collation_is_exact(Oid collation);
extern bool rs_is_equality_of(const OpExpr *test, Node *value);
extern bool rs_is_extreme(const Aggref *aggregate);
extern bool rs_reads_clock(Node *node);
extern bool rs_has_clock(Node *node);

/* clock.c.  Return the distinct RsClockUse of a view. */
extern List *rs_trace_clock(const RsTree *tree);
extern bool rs_is_clock_value(Node *node);

/*
 * stamp.c.  If a column of the view is only the current timestamp, replace that by NULL in the
 * tree, so that it is no use of the clock.  Return true in that case.
 */
extern bool rs_remove_stamp(const RsTree *tree, AttrNumber column);

/* facts.c */
extern RsFacts *rs_trace_facts(const RsTree *tree, const RsPart *source, const RsTracedKey *key,
							   RsChoices *choices);
extern List *rs_trace_origins(const RsTree *tree, const RsPart *at, Node *expression);
extern bool rs_next_choices(RsChoices *choices);
extern Node *rs_trace_call(const RsFacts *facts, int id);

/* route.c */
extern RsRoute *rs_trace_route(const RsFacts *facts, List *key);

#endif /* RUSTSTREAM_TRACE_H */
