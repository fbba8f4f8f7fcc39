/*-------------------------------------------------------------------------
 *
 * tally.h
 *	  Sums by deltas: a cache below the runs of a derived table.
 *
 * A "block" is the table, or the inner join of tables, below an aggregate.  Its "tally" is a hidden
 * relation with a count and sums, grouped by all that the rest of the view reads from the block.
 * The "fast view" reads each tally in place of its block, and keeps its own GROUP BY.  So HAVING,
 * ranks and correlated subqueries need nothing special, and keys are traced as without tallies.
 *
 *	tally_access.c	finds the hidden relations, and keeps readers away from them
 *	block.c			finds the blocks, and makes the fast view
 *	tally_define.c	creates the hidden relations, and explains them to the user
 *	tally_query.c	aggregates the rows of a block, or their changes
 *	tally_write.c	adds such results to a tally
 *	tally.c			brings all tallies to the snapshot of a take, and says why that is right
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TALLY_H
#define RUSTSTREAM_TALLY_H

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

/* tally_access.c.  Return the relation for the name of a block, or InvalidOid. */
extern Oid rs_find_tally(const char *name);

/* Install the hook that refuses queries of a tally. */
extern void rs_tally_init(void);

/* block.c.  Find the blocks of a query whose views are expanded.  This changes the query. */
extern RsTallies *rs_find_blocks(Query *view, int32 subscription);

/* Return the numbers of the columns of a table that its tallies read. */
extern Bitmapset *rs_tallied_columns(const RsTallies *tallies, Oid table);

/* tally_query.c.  A result has the columns that identify a row, a sign, and the other columns. */

/*
 * Return the query for a block's whole tally, or for one term of its change.  "changed" has for
 * each table NULL, or else the description of its signed rows.  If "group" is not NULL, the query
 * returns only the rows whose columns of the first kind have these values.
 */
extern Query *rs_tally_query(const RsBlock *block, const TupleDesc *changed,
							 const TupleTableSlot *group);
extern TupleDesc rs_tally_result(const RsBlock *block);

/* Return a call of an aggregate.  If the argument is NULL, it is count(*). */
extern Node *rs_aggregate(Oid function, Oid type, Node *argument);

/* Return a value as another type that has the same bytes. */
extern Node *rs_relabel(Node *value, Oid type, Oid collation);

/* tally_write.c */

extern void rs_tally_clear(const RsScope *scope, const RsBlock *block);

/*
 * Add results of those queries to a tally.  Return false if so many minima or maxima have left that
 * a fill is cheaper.  Error: XX001 if a count becomes impossible.  Without "has_old", tables have
 * only gained rows.  A negative result then cancels a repetition, and no minimum or maximum leaves.
 */
extern bool rs_tally_add(const RsScope *scope, const RsBlock *block, RsSorter *results,
						 bool has_old);

/* tally.c.  Return true if the tallies were wrong, so that any row of the target may be. */
extern bool rs_tallies_update(RsRun *run, RsTallies *tallies, const RsTaken *taken);

#endif /* RUSTSTREAM_TALLY_H */
