/*-------------------------------------------------------------------------
 *
 * block.h
 *	  Sums by deltas: a cache below the runs of a derived table.
 *
 * A "block" is the table, or the inner join of tables, below an aggregate.  Its "tally" is a hidden
 * relation with a count and sums, grouped by all that the rest of the view reads from the block.
 * The "fast view" reads each tally in place of its block, and keeps its own GROUP BY.  So HAVING,
 * ranks and correlated subqueries need nothing special, and keys are traced as without tallies.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_BLOCK_H
#define RUSTSTREAM_BLOCK_H

#include "backend/change/run.h"

/* The columns of a tally are in this order.  Those of the first two kinds identify a row. */
typedef enum RsTallyKind
{
	RS_TALLY_GROUP,
	RS_TALLY_CLASS, /* tells apart NULL, NaN, each infinity and each scale of its value */
	RS_TALLY_COUNT,
	RS_TALLY_SUM,
	RS_TALLY_MIN,
	RS_TALLY_MAX
} RsTallyKind;

typedef struct RsTallyColumn
{
	RsTallyKind kind;
	Node *value;  /* NULL for the first count, which is that of all rows */
	Oid function; /* the aggregate, for the last three kinds */
	Oid type;     /* as stored.  It is built in, so that a tally depends on no user's object */
	Oid collation;
} RsTallyColumn;

/* The varno in an expression of a block is a position in "tables", from 1. */
typedef struct RsBlock
{
	List *tables;        /* at most RS_INPUTS, unless it is refused */
	const char *refusal; /* if set, why it has no tally, and the rest is not set */
	List *conditions;
	List *columns; /* of RsTallyColumn */
	int groups;    /* the number of columns of the first kind */
	int width;     /* that of the first two kinds */
	const char *name;
	Oid relation; /* InvalidOid: it has not been created */

	/* For runs.  Bit i of the index stands for the changes of table i + 1, in place of its rows. */
	RsStatement *statements[1 << RS_INPUTS];
} RsBlock;

typedef struct RsTallies
{
	MemoryContext context;
	int32 subscription;
	List *blocks;      /* those that have a tally */
	List *refused;     /* the others */
	Query *view;       /* the fast view */
	bool is_detaching; /* DETACH CONCURRENTLY hides rows, whose changes are still recorded */
	bool is_used;      /* they are at the snapshot of the present run, so it reads the fast view */
} RsTallies;

#define rs_tally_name(subscription, number) psprintf("tally_%d_%d", subscription, number)
#define rs_tally_index(name) psprintf("%s_1", name)
#define rs_tally_column(block, index) ((RsTallyColumn *) list_nth((block)->columns, index))

#endif /* RUSTSTREAM_BLOCK_H */
