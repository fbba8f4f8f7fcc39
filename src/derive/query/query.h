/*-------------------------------------------------------------------------
 *
 * query.h
 *	  The directory query/: build queries as trees, and run them on rows that spill to disk.
 *
 * Runs use this instead of SQL texts.  A tree names each table, function, operator and type by its
 * OID, so no rename and no search path can change its meaning.
 *
 *	rows.c		sets of rows, and the scope that owns them
 *	sort.c		sorts rows by a key
 *	select.c	builds a SELECT
 *	fence.c		keeps its conditions out of a view that the planner would then refuse
 *	hashed.c	lets it find long values by their hashes
 *	statement.c	plans and executes it
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_QUERY_H
#define RUSTSTREAM_QUERY_H

#include "access/xact.h"
#include "executor/spi.h"
#include "executor/tuptable.h"
#include "nodes/pathnodes.h"
#include "parser/parse_node.h"
#include "utils/sortsupport.h"
#include "utils/tuplesort.h"
#include "utils/tuplestore.h"

/* ------------------------------------------------------------------ rows.c */

/*
 * The memory, the temporary files and the snapshot of one piece of work, such as a run.  They
 * outlast its subtransactions.  An abort of the enclosing transaction ends the scope.
 */
typedef struct RsScope
{
	MemoryContext context;
	MemoryContext outer;
	ResourceOwner owner;
	Snapshot snapshot;    /* all queries of the scope read this */
	const char *subject;  /* see rs_scope_name; NULL: its statements have no label */
	const char *activity; /* for pg_stat_activity between statements; NULL: report nothing */
} RsScope;

/* Begin a scope, take its snapshot, and switch to its memory. */
extern void rs_scope_begin(RsScope *scope);
extern void rs_scope_end(RsScope *scope);

/* Replace the snapshot by one that shows all commits and this transaction's changes until now. */
extern void rs_scope_renew(RsScope *scope);

/* Let the snapshot show this transaction's changes until now, but no further commits. */
extern void rs_scope_advance(RsScope *scope);

/* Rows that use at most work_mem of memory. */
typedef struct RsRows
{
	TupleDesc columns;
	Tuplestorestate *store;
	TupleTableSlot *slot;
	int64 count;
} RsRows;

/* A function that receives the rows of a query. */
typedef void (*RsSink)(TupleTableSlot *row, void *arg);

extern RsRows *rs_rows_create(const RsScope *scope, TupleDesc columns);
extern void rs_rows_free(RsRows *rows);
extern void rs_rows_add_values(RsRows *rows, Datum *values, bool *nulls);
extern void rs_rows_add(TupleTableSlot *row, void *rows);

/* Return the first or the next row, with all its values, or NULL.  The next call overwrites it. */
extern TupleTableSlot *rs_rows_first(RsRows *rows);
extern TupleTableSlot *rs_rows_next(RsRows *rows);

#define rs_each_stored_row(row, rows)                                                              \
	for (TupleTableSlot *row = rs_rows_first(rows); row != NULL; row = rs_rows_next(rows))

/* Rows whose keys have NULL in the same columns, which count from 0. */
typedef struct RsPatternRows
{
	Bitmapset *nulls;
	RsRows *rows;
} RsPatternRows;

/*
 * Return a list of those, for the first "width" columns, and keep the order of the rows.  If no key
 * has a NULL, the only element has the argument itself.
 */
extern List *rs_rows_by_nulls(const RsScope *scope, RsRows *rows, int width);

/* Return a description of rows whose columns have the types of these expressions. */
extern TupleDesc rs_columns_like(List *expressions);

/* ------------------------------------------------------------------ sort.c */

/*
 * Sorts rows by their first "width" columns, the key.  A sorter must end in the subtransaction in
 * which it has begun.  NULL is equal to NULL, and comes last.
 */
typedef struct RsSorter
{
	int width;
	SortSupport order;
	Tuplesortstate *state;
	Tuplestorestate *unsorted; /* in its place, if the key has no columns */
	bool is_sorted;
	TupleTableSlot *row;
	TupleTableSlot *previous;
	bool is_repeated; /* the row has the key of the previous one */
	int64 count;
} RsSorter;

extern RsSorter *rs_sorter_begin(TupleDesc columns, int width);
extern void rs_sorter_add(TupleTableSlot *row, void *sorter);

/* Return the next row, or NULL.  The previous row stays valid until one more call. */
extern TupleTableSlot *rs_sorter_next(RsSorter *sorter);
extern void rs_sorter_end(RsSorter *sorter);

/* Return the default order of the first "width" columns. */
extern SortSupport rs_key_order(TupleDesc columns, int width);

/* Compare the keys of two rows in the order of a sorter. */
extern int rs_compare_keys(const RsSorter *sorter, const TupleTableSlot *left,
						   const TupleTableSlot *right);

/* The same for a merge, in which NULL stands for a side that has ended, and comes last. */
extern int rs_merge_order(const RsSorter *sorter, const TupleTableSlot *left,
						  const TupleTableSlot *right);

/* Return the distinct rows of a list of RsRows, in order.  This frees the inputs. */
extern RsRows *rs_rows_distinct(const RsScope *scope, TupleDesc columns, List *inputs);

/* The same, but leave out the rows that have a NULL. */
extern RsRows *rs_rows_distinct_complete(const RsScope *scope, TupleDesc columns, List *inputs);

/* A result of rs_rows_distinct in memory, for searches. */
typedef struct RsKeySet
{
	int width;
	SortSupport order;
	int count;
	NullableDatum *values; /* rows by columns */
} RsKeySet;

extern RsKeySet *rs_key_set_create(RsRows *keys);
extern bool rs_key_set_has(const RsKeySet *set, const NullableDatum *key);

/* ---------------------------------------------------------------- select.c */

/* A SELECT that is being built.  The rs_from functions return the index of their FROM item. */
typedef struct RsSelect
{
	ParseState *state;
	Query *query;
	List *conditions;
} RsSelect;

/* The names by which a statement reads its inputs. */
#define RS_INPUTS 6
#define RS_FIRST_INPUT "changed"
#define RS_SECOND_INPUT "joined"
extern const char *const rs_input_names[RS_INPUTS];

extern RsSelect *rs_select_begin(void);
extern int rs_from_input(RsSelect *select, const char *name, TupleDesc columns);
extern int rs_from_relation(RsSelect *select, Oid relid, bool inherits);
extern int rs_from_subquery(RsSelect *select, Query *subquery, bool is_lateral);
extern int rs_from_call(RsSelect *select, Node *call);
extern Node *rs_column(const RsSelect *select, int item, AttrNumber number);
extern void rs_select_value(RsSelect *select, Node *value);
extern void rs_select_where(RsSelect *select, Node *condition);
extern void rs_select_distinct(RsSelect *select);

/* Group by the values so far.  Those that follow may be aggregates. */
extern void rs_select_group(RsSelect *select);

/* Afterwards, add a further value by which to group. */
extern void rs_select_grouped_value(RsSelect *select, Node *value);

/* Sort by the first value. */
extern void rs_select_order(RsSelect *select);

/* A negative count means no limit.  OFFSET 0 keeps the planner from merging a subquery. */
extern void rs_select_limit(RsSelect *select, int64 offset, int64 count);
extern Query *rs_select_end(RsSelect *select);

/* Return a comparison in the default order of the left type.  The strategy is that of a B-tree. */
extern Node *rs_comparison(Node *left, StrategyNumber strategy, Node *right);

/* Return "value IS NULL". */
extern Node *rs_null_test(Node *value);

extern Node *rs_bigint(int64 value);

/* Return a call of an aggregate.  If the argument is NULL, it is count(*). */
extern Node *rs_aggregate(Oid function, Oid type, Node *argument);

/* Return a value as another type that has the same bytes. */
extern Node *rs_relabel(Node *value, Oid type, Oid collation);

/* Return a cast to a type.  Error: 42804 if there is none. */
extern Node *rs_cast(Node *value, Oid type);

/* ----------------------------------------------------------------- fence.c */

/* Return true if a tree or one of its views has a FULL JOIN. */
extern bool rs_has_full_join(Query *query);

/* Change a tree, so that the planner computes each of its views and subqueries as a whole. */
extern void rs_fence(Query *query);

/* ---------------------------------------------------------------- hashed.c */

/*
 * Return true if each value of an expression fits into an entry of a B-tree, of which other columns
 * take up to "used" bytes.  If so, add its size to these.
 */
extern bool rs_reserve_entry(const Node *value, int *used);

/* Return the expression that an index has in place of a long value, or NULL if it has no hash. */
extern Node *rs_hash_of(Node *value, Oid collation);

/* Return the result of that expression, for a type that is not an array. */
extern int32 rs_hash_datum(Datum value, bool is_null, Oid type, Oid collation);

/* Return the value in such an expression, or NULL for any other expression. */
extern Node *rs_hashed_value(const Node *hash);

/* Return true if an index on "hash" serves a test, whose argument "side" (0 or 1) is the table's.
 */
extern bool rs_hash_serves(const Node *hash, const OpExpr *test, int side);

/* Return the RestrictInfos that a scan could check, if the relations that they read come first. */
extern List *rs_scan_clauses(PlannerInfo *level, RelOptInfo *relation);

/* Let the planner use such indexes, or not.  Return the old state, which the caller must restore.
 */
extern bool rs_plan_with_hashes(bool is_wanted);

/* ------------------------------------------------------------- statement.c */

/* Inputs of very different sizes get different plans.  Each class is four times as large. */
#define RS_SIZE_CLASSES 9
extern int rs_size_class(int64 rows);

typedef struct RsStatement RsStatement;

/* Check or change the tree of a text, each time the server has parsed it. */
typedef void (*RsEdit)(Query *query, void *arg);

/*
 * Make a statement of a tree, or of a text.  "first" and "second" describe its inputs, and may be
 * NULL.  The statement and its plans last as long as the current memory context.
 */
extern RsStatement *rs_statement_of_tree(Query *query, TupleDesc first, TupleDesc second);
extern RsStatement *rs_statement_of_text(const char *text, TupleDesc first, RsEdit edit, void *arg);

/*
 * Name the target or the subscription for which a scope works, for the labels of its statements.
 * If "shows_activity" is true, they also replace this process's text in pg_stat_activity.
 */
extern void rs_scope_name(RsScope *scope, const char *subject, bool shows_activity);

/*
 * Run a query in the scope's snapshot.  The inputs must fit the statement.  "step" says in a few
 * constant words what it does, and must be the same for each execution.
 */
extern void rs_statement_read(const RsScope *scope, const char *step, RsStatement *statement,
							  RsRows *first, RsRows *second, RsSink sink, void *arg);

/* The same two for arrays of RS_INPUTS inputs, of which any may be NULL. */
extern RsStatement *rs_statement_of_inputs(Query *query, const TupleDesc *inputs);
extern void rs_statement_read_inputs(const RsScope *scope, const char *step, RsStatement *statement,
									 RsRows *const *inputs, RsSink sink, void *arg);

/* Run a statement that changes a table, in a new snapshot. */
extern void rs_statement_write(const RsScope *scope, const char *step, RsStatement *statement,
							   RsRows *first);

/* Return the plan for inputs of this size, without running it. */
extern PlannedStmt *rs_statement_plan(RsStatement *statement, int64 rows);

/* Fence a statement's tree if the planner refuses it.  The first use of a statement does this. */
extern void rs_statement_settle(RsStatement *statement);

/*
 * Call a function in a subtransaction, and roll back.  Log an error, and return false.  Only a
 * cancel or a conflict with another transaction is raised.
 */
extern bool rs_succeeds(void (*work)(void *arg), void *arg);

/* Install the hook of the parser.  Called by rs_derive_init. */
extern void rs_query_init(void);

#endif /* RUSTSTREAM_QUERY_H */
