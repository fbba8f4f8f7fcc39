/*-------------------------------------------------------------------------
 *
 * partials.h
 *	  Sums by deltas: a cache below the runs of a derived table.
 *
 * A "block" is the table, or the inner join of tables, below an aggregate.  Its "partial aggregate"
 * is a hidden relation with a count and sums, grouped by all that the rest of the view reads from
 * the block.  The "rewritten view" reads each partial aggregate in place of its block, and keeps
 * its own GROUP BY.  So HAVING, ranks and correlated subqueries need nothing special, and keys are
 * traced as without partial aggregates.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_PARTIALS_H
#define RUSTSTREAM_PARTIALS_H

#include "derive/change/steps.h"

/*
 * The columns of a partial aggregate are in this order.  Those of the first two kinds identify a
 * row.
 */
typedef enum RsPartialKind
{
	RS_PARTIAL_GROUP,
	RS_PARTIAL_CLASS, /* tells apart NULL, NaN, each infinity and each scale of its value */
	RS_PARTIAL_COUNT,
	RS_PARTIAL_SUM,
	RS_PARTIAL_MIN,
	RS_PARTIAL_MAX
} RsPartialKind;

#define rs_is_extreme_kind(kind) ((kind) == RS_PARTIAL_MIN || (kind) == RS_PARTIAL_MAX)

typedef struct RsPartialColumn
{
	RsPartialKind kind;
	Node *value;  /* NULL for the first count, which is that of all rows */
	Oid function; /* the aggregate, for the last three kinds */
	/* As stored.  It is built in, so that a partial aggregate depends on no user's object. */
	Oid type;
	Oid collation;
} RsPartialColumn;

/* A condition of a block such as "at > now() - interval '7 days'".  delta/bound.c explains it. */
typedef struct RsBlockBound
{
	Node *term;    /* the left side, which reads the block */
	Oid test;      /* the operator: <, <=, >= or > */
	Node *value;   /* the right side, which reads the clock and no row */
	bool is_lower; /* the operator is >= or > */

	/* For runs.  The values are valid only in the run that has set them. */
	NullableDatum applied; /* the value that the block's queries use */
	NullableDatum wanted;  /* the value at the run's time */
	RsStatement *entering; /* these read the rows between the two */
	RsStatement *leaving;
} RsBlockBound;

/* The input of a statement that has the values of the bounds.  No table can then use it. */
#define RS_BOUNDS_INPUT (RS_INPUTS - 1)

/*
 * The varno in an expression of a block is a position in "tables" and then "calls", from 1.
 * rs_blocks_fingerprint must cover each field that determines the rows of the partial aggregate.
 */
typedef struct RsBlock
{
	List *tables;        /* at most RS_INPUTS, unless it is refused */
	const char *refusal; /* if set, why it has no partial aggregate, and the rest is not set */
	List *calls;         /* the functions in FROM that read its tables, such as unnest */
	List *conditions;
	List *bounds;  /* of RsBlockBound */
	List *columns; /* of RsPartialColumn */
	int groups;    /* the number of columns of the first kind */
	int width;     /* that of the first two kinds */
	const char *name;
	Oid relation; /* InvalidOid: it has not been created */

	/* For runs.  Bit i of the index stands for the changes of table i + 1, in place of its rows. */
	RsStatement *statements[1 << RS_INPUTS];
	bool has_cheap_rereads; /* one group can be read without scanning a large table */
} RsBlock;

typedef struct RsPartials
{
	MemoryContext context;
	int32 subscription;
	List *blocks;       /* those that have a partial aggregate */
	List *refused;      /* the others */
	uint64 fingerprint; /* of the definitions of "blocks" */
	Query *view;        /* the rewritten view */
	bool is_detaching;  /* DETACH CONCURRENTLY hides rows, whose changes are still recorded */
	bool is_used; /* they are at the snapshot of the present run, so it reads the rewritten view */

	List *bounds;              /* those of all blocks */
	RsStatement *bound_values; /* selects their values; NULL until a run needs it */
	RsCodec *bound_codec;
} RsPartials;

#define rs_partial_name(subscription, number) psprintf("partial_%d_%d", subscription, number)
#define rs_partial_index(name) psprintf("%s_1", name)
#define rs_partial_column(block, index) ((RsPartialColumn *) list_nth((block)->columns, index))

#endif /* RUSTSTREAM_PARTIALS_H */
