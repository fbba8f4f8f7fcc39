/*-------------------------------------------------------------------------
 *
 * redirect.h
 *	  What block.c, which chooses the tables of a block, needs from redirect.c and pull_up.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_REDIRECT_H
#define RUSTSTREAM_REDIRECT_H

#include "derive/analyze/analyze.h"

/* The FROM of a query that has aggregates. */
typedef struct RsFromItems
{
	List *items;       /* the RangeTblRef of each */
	Bitmapset *tables; /* the indexes of those that are tables */
	Bitmapset *calls;  /* those of the lateral functions that a block can contain */
	List *conditions;  /* those of WHERE, and of each ON if all joins are inner joins */
	bool has_outer_join;
} RsFromItems;

/* An attempt to replace some tables of a query, and all its "calls", by a partial aggregate. */
typedef struct RsCut
{
	Query *level;
	const RsFromItems *from;
	Bitmapset *tables;
	RsBlock *block;
	int partial;           /* its index in the range table, which was that of the first table */
	Bitmapset *nulled_by;  /* the outer joins that can replace the block's row by NULLs */
	List *groups;          /* the expressions of GROUP BY */
	bool stores_sets;      /* the block evaluates those of them that return sets */
	int depth;             /* of the subquery that a mutator is in */
	bool is_before_groups; /* a mutator is in an expression that is evaluated for each row */
	bool is_beside_clock;  /* it is in such an expression that also reads the clock */
} RsCut;

/* The clauses of a query that can read its block. */
typedef struct RsClauses
{
	FromExpr *from; /* with WHERE */
	List *groups;   /* those of rs_grouping_step */
	List *outputs;
	Node *having;
} RsClauses;

/*
 * Record why the attempt fails, unless it has a reason already.  In a reason, "they" are the
 * aggregates.  This raises no error, so the caller continues, and its result is discarded.
 */
extern void rs_cut_refuse(RsCut *cut, const char *reason);

/* Return true if the block contains the FROM item that has this index. */
extern bool rs_cut_contains(const RsCut *cut, int index);

/* Return true for an expression that reads the block, and that the block can compute alone. */
extern bool rs_cut_is_local(Node *node, RsCut *cut);

/*
 * Return a copy of an expression whose Vars refer to the block's list of tables.  Deleting a row
 * must subtract exactly what inserting it added, so refuse what could give another result later.
 */
extern Node *rs_cut_into_block(Node *node, RsCut *cut);

/* Add a condition to the bounds of the block.  Return false if it does not have their form. */
extern bool rs_cut_add_bound(RsCut *cut, Node *condition);

/* Return copies of the clauses that read the partial aggregate, and set its columns. */
extern RsClauses rs_cut_redirect(RsCut *cut, RsClauses original);

/* Let each Var of a query refer to its FROM item, and not to a join above that. */
extern void rs_flatten_level(Query *level);

/* Return a copy of such a query with one simple subquery merged into it, or NULL if it has none. */
extern Query *rs_pull_up(const Query *level, const RsFromItems *from);

#endif /* RUSTSTREAM_REDIRECT_H */
