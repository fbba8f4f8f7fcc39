/*-------------------------------------------------------------------------
 *
 * lookup.c
 *	  Read the rows of given keys, or of a range, from a view or a table.
 *
 * There are two statements for keys.  One enters the view once per key, through LATERAL.  The
 * planner copies such an equality across joins and pushdown.c carries it further.  So it normally
 * reads only the rows of the key.  If it cannot, it would read a whole table per key.  The other
 * statement then reads that table only once, with = ANY.
 *
 * For a bucket of time, the first statement reads a range (bucket.c).  If many keys share a bucket,
 * and no index serves their other columns, we read each bucket only once and filter its rows.
 *
 * No index serves IS NOT DISTINCT FROM.  So each pattern of NULLs that occurs in the keys gets its
 * own statements, with = or IS NULL for each column.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"

/* The estimates for = ANY assume only ten keys, so it has to look this much cheaper. */
#define ANY_MARGIN 3

/*
 * Without statistics, two index scans of a small table look more expensive than all its rows.  This
 * margin is below 2, which is the cost of two statements that each compute the whole view.
 */
#define ALL_ROWS_MARGIN 1.5

/*
 * A choice expires once its later uses have taken this many times as long as its first, which
 * included the planning.  So it follows growing tables, and planning stays a small part of the
 * time.
 */
#define CHOICE_LIFETIME 100

/* How to read one pattern of NULLs, for one size class of the number of keys. */
typedef struct Choice
{
	RsStatement *statement;
	bool is_new;
	int64 credit;   /* in microseconds */
	double share;   /* its cost as a part of the cost of all rows; 0: not known yet */
	double buckets; /* it is cheaper to read fewer than this many whole buckets */
} Choice;

/* The statements for the keys that have NULL in the same columns. */
typedef struct Pattern
{
	Bitmapset *nulls;
	RsStatement *per_key; /* NULL: see rs_lookup_create_whole */
	RsStatement *at_once;
	RsLookup *by_bucket; /* NULL unless the key has a bucket and other columns */
	Choice choices[RS_SIZE_CLASSES];
} Pattern;

struct RsLookup
{
	MemoryContext context;
	RsSide side;
	List *names;
	List *matched;
	TupleDesc key;
	bool is_whole;
	List *patterns;
	RsStatement *all_rows; /* NULL until it is needed */
	RsLookup *rewritten;   /* the same for the rewritten view, or NULL */
};

/* Return a column of the first FROM item of rs_select_columns. */
static Node *
named_column(const RsSelect *select, RsSide side, const void *name)
{
	return rs_column(select, 1, rs_column_number(side, name));
}

RsSelect *
rs_select_columns(RsSide side, List *names)
{
	RsSelect *select = rs_select_begin();
	ListCell *cell;

	if (side.query != NULL)
		(void) rs_from_subquery(select, rs_copy_node(side.query), false);
	else
		(void) rs_from_relation(select, side.relation, true);
	foreach (cell, names)
		rs_select_value(select, named_column(select, side, lfirst(cell)));
	return select;
}

RsStatement *
rs_range_statement(const RsDefinition *definition, RsSide side, List *names, RsRange range)
{
	RsSelect *select = rs_select_columns(side, names);

	if (definition->run_key != NIL)
		rs_select_range(
			select, named_column(select, side, list_nth(definition->run_key, range.column)), range);
	return rs_statement_of_tree(rs_select_end(select), NULL, NULL);
}

static bool
is_target(RsSide side)
{
	return side.numbers != NIL;
}

static const char *
step_of_range(RsSide side, RsRange range)
{
	if (range.lower == NULL && range.upper == NULL)
		return is_target(side) ? "read the whole target" : "compute the whole view";
	return is_target(side) ? "read a range of the target" : "compute a range of the view";
}

void
rs_range_read(const RsScope *scope, const RsDefinition *definition, RsSide side, List *names,
			  RsRange range, RsSink sink, void *arg)
{
	RsSelect *select;

	rs_statement_read(scope, step_of_range(side, range),
					  rs_range_statement(definition, side, names, range), NULL, NULL, sink, arg);
	if (range.lower == NULL || range.upper != NULL)
		return;
	/* The last range also has NULL.  An OR could keep the planner from using an index. */
	select = rs_select_columns(side, names);
	rs_select_where(select, rs_null_test(named_column(
								select, side, list_nth(definition->run_key, range.column))));
	rs_statement_read(scope, step_of_range(side, range),
					  rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL, sink,
					  arg);
}

RsSelect *
rs_select_key(RsSide side, List *names, List *matched, List *values, List **buckets)
{
	RsSelect *select = rs_select_columns(rs_push_down_key(side, matched, values, buckets), names);
	ListCell *name;
	ListCell *value;

	forboth(name, matched, value, values)
	{
		Node *column = named_column(select, side, lfirst(name));
		Node *test;

		if (lfirst(value) == NULL)
			test = rs_null_test(column);
		else
			test = rs_comparison(column, BTEqualStrategyNumber, lfirst(value));
		if (IsA(test, NullTest))
			rs_label_null_key((NullTest *) test);
		rs_select_where(select, test);
	}
	return select;
}

/*
 * SELECT r.* FROM changed AS k, LATERAL (SELECT names FROM relation WHERE matched = k.* OFFSET 0) r
 */
static Query *
select_per_key(RsSide side, List *names, List *matched, TupleDesc key, const Bitmapset *nulls,
			   List **buckets)
{
	RsSelect *outer = rs_select_begin();
	int keys = rs_from_input(outer, RS_FIRST_INPUT, key);
	List *values = NIL;
	RsSelect *inner;
	int rows;

	for (int i = 1; i <= key->natts; i++)
		values = lappend(values, bms_is_member(i - 1, nulls) ? NULL : rs_column(outer, keys, i));
	/* The values are used inside the subquery, where they are outer references. */
	IncrementVarSublevelsUp((Node *) values, 1, 0);
	inner = rs_select_key(side, names, matched, values, buckets);
	/* OFFSET 0 keeps the planner from flattening the subquery into an ordinary join. */
	rs_select_limit(inner, 0, -1);
	rows = rs_from_subquery(outer, rs_select_end(inner), true);
	for (int i = 1; i <= list_length(names); i++)
		rs_select_value(outer, rs_column(outer, rows, i));
	return rs_select_end(outer);
}

/* value = ANY (ARRAY(SELECT column FROM changed)) */
static Node *
is_among_keys(Node *value, TupleDesc key, AttrNumber column)
{
	RsSelect *select = rs_select_begin();
	Node *element = rs_column(select, rs_from_input(select, RS_FIRST_INPUT, key), column);
	const OpExpr *equality = (OpExpr *) rs_comparison(value, BTEqualStrategyNumber, element);
	ScalarArrayOpExpr *any = makeNode(ScalarArrayOpExpr);
	SubLink *array = makeNode(SubLink);

	rs_select_value(select, element);
	array->subLinkType = ARRAY_SUBLINK;
	array->subselect = (Node *) rs_select_end(select);
	any->opno = equality->opno;
	any->opfuncid = equality->opfuncid;
	any->useOr = true;
	any->inputcollid = equality->inputcollid;
	any->args = list_make2(linitial(equality->args), array);
	any->location = array->location = -1;
	return (Node *) any;
}

/*
 * Return the statement that enters the view only once.
 *
 * With "filters", each column gets an = ANY, which the planner can move into the view.  Without,
 * there is only a join with the keys, which it does not move there.
 */
static Query *
select_at_once(RsSide side, List *names, List *matched, TupleDesc key, const Bitmapset *nulls,
			   bool filters)
{
	RsSelect *select = rs_select_columns(side, names);
	int keys = 0;
	ListCell *cell;

	/* With several columns, the arrays also allow combinations that are no keys. */
	if (key->natts > 1 || !filters)
		keys = rs_from_input(select, RS_FIRST_INPUT, key);
	foreach (cell, matched)
	{
		AttrNumber column = foreach_current_index(cell) + 1;

		if (bms_is_member(column - 1, nulls))
		{
			rs_select_where(select, rs_null_test(named_column(select, side, lfirst(cell))));
			continue;
		}
		if (filters)
			rs_select_where(select,
							is_among_keys(named_column(select, side, lfirst(cell)), key, column));
		if (keys > 0)
			rs_select_where(select,
							rs_comparison(named_column(select, side, lfirst(cell)),
										  BTEqualStrategyNumber, rs_column(select, keys, column)));
	}
	return rs_select_end(select);
}

RsLookup *
rs_lookup_create(RsSide side, List *names, List *matched, TupleDesc key)
{
	RsLookup *lookup = palloc(sizeof(RsLookup));

	*lookup = (RsLookup){CurrentMemoryContext, side, names, matched, key};
	/* Each run decides anew if it can use the partial aggregates, so prepare for both cases. */
	if (side.partials != NULL)
		lookup->rewritten = rs_lookup_create(
			rs_rewritten_side(side.relation, side.columns, side.partials), names, matched, key);
	return lookup;
}

RsLookup *
rs_lookup_create_whole(RsSide side, List *names, List *matched, TupleDesc key)
{
	RsLookup *lookup = rs_lookup_create(side, names, matched, key);

	lookup->is_whole = true;
	if (lookup->rewritten != NULL)
		lookup->rewritten->is_whole = true;
	return lookup;
}

/* ------------------------------------------------------------------ choosing */

/* Return the positions of some names among all, from 0. */
static List *
positions_of(const List *some, const List *all)
{
	List *positions = NIL;
	ListCell *wanted;
	ListCell *name;

	foreach (wanted, some)
		foreach (name, all)
		{
			if (equal(lfirst(name), lfirst(wanted)))
				positions = lappend_int(positions, foreach_current_index(name));
		}
	return positions;
}

/* Return the description of some columns of a lookup's key. */
static TupleDesc
part_of_key(const RsLookup *lookup, const List *names)
{
	List *values = NIL;
	ListCell *cell;

	foreach (cell, positions_of(names, lookup->matched))
	{
		Form_pg_attribute column = TupleDescAttr(lookup->key, lfirst_int(cell));

		values = lappend(values, makeNullConst(column->atttypid, -1, column->attcollation));
	}
	return rs_columns_like(values);
}

/* Build a pattern's statements at its first use, because n columns have 2^n possible patterns. */
static Pattern *
pattern_for(RsLookup *lookup, const Bitmapset *nulls)
{
	TupleDesc key = lookup->key;
	List *buckets = NIL;
	MemoryContext save;
	Pattern *pattern;
	ListCell *cell;

	foreach (cell, lookup->patterns)
	{
		if (bms_equal(((Pattern *) lfirst(cell))->nulls, nulls))
			return lfirst(cell);
	}
	save = MemoryContextSwitchTo(lookup->context);
	pattern = palloc0(sizeof(Pattern));
	pattern->nulls = bms_copy(nulls);
	if (!lookup->is_whole)
		pattern->per_key = rs_statement_of_tree(
			select_per_key(lookup->side, lookup->names, lookup->matched, key, nulls, &buckets), key,
			NULL);
	if (buckets != NIL && !equal(buckets, lookup->matched))
		pattern->by_bucket =
			rs_lookup_create(lookup->side, lookup->names, buckets, part_of_key(lookup, buckets));
	pattern->at_once = rs_statement_of_tree(
		select_at_once(lookup->side, lookup->names, lookup->matched, key, nulls, !lookup->is_whole),
		key, NULL);
	lookup->patterns = lappend(lookup->patterns, pattern);
	MemoryContextSwitchTo(save);
	return pattern;
}

static RsStatement *
all_rows(RsLookup *lookup)
{
	MemoryContext save = MemoryContextSwitchTo(lookup->context);

	if (lookup->all_rows == NULL)
		lookup->all_rows = rs_statement_of_tree(
			rs_select_end(rs_select_columns(lookup->side, lookup->names)), NULL, NULL);
	MemoryContextSwitchTo(save);
	return lookup->all_rows;
}

static Cost
cost_of(RsStatement *statement, int64 keys)
{
	return rs_statement_plan(statement, keys)->planTree->total_cost;
}

static RsStatement *
choose(RsLookup *lookup, const Pattern *pattern, int64 keys)
{
	Cost per_key;
	Cost at_once;

	if (pattern->per_key == NULL)
		return pattern->at_once;
	/* So few keys stay within the margin even if each reads a whole table. */
	if (keys <= ANY_MARGIN)
		return pattern->per_key;
	per_key = cost_of(pattern->per_key, keys);
	at_once = cost_of(pattern->at_once, keys);
	if (per_key <= at_once)
		return pattern->per_key;
	/* The margin ends at the cost of all rows, because no number of keys selects more. */
	if (per_key <= ANY_MARGIN * at_once && per_key <= cost_of(all_rows(lookup), 0))
		return pattern->per_key;
	return pattern->at_once;
}

/*
 * Return how many whole buckets could be read for the cost of a statement.  Return 0 if one key
 * costs less than half a bucket, which suggests that an index serves its other columns.
 */
static double
cost_in_buckets(const Pattern *pattern, RsStatement *statement, int64 keys)
{
	Cost bucket = 1 + cost_of(pattern_for(pattern->by_bucket, NULL)->per_key, 1);

	if (2 * cost_of(pattern->per_key, 1) < bucket)
		return 0;
	return cost_of(statement, keys) / bucket;
}

static Choice *
choice_for(RsLookup *lookup, const RsPatternRows *keys)
{
	Pattern *pattern = pattern_for(lookup, keys->nulls);
	Choice *choice = &pattern->choices[rs_size_class(keys->rows->count)];

	if (choice->statement != NULL && choice->credit >= 0)
		return choice;
	*choice = (Choice){choose(lookup, pattern, keys->rows->count), true};
	if (pattern->by_bucket != NULL && rs_size_class(keys->rows->count) > 0)
		choice->buckets = cost_in_buckets(pattern, choice->statement, keys->rows->count);
	return choice;
}

/* Account for one use of a choice; see CHOICE_LIFETIME. */
static void
charge(Choice *choice, TimestampTz began)
{
	int64 elapsed = rs_steady_now() - began;

	if (choice->is_new)
		choice->credit += elapsed * CHOICE_LIFETIME;
	else
		choice->credit -= elapsed;
	choice->is_new = false;
}

/*
 * Return true if it is better to read all rows once than to run a statement for each pattern.  No
 * condition gets below a ROLLUP, for example, so each statement would compute the whole view.
 */
static bool
prefers_all_rows(RsLookup *lookup, const List *patterns)
{
	double total = 0;
	ListCell *cell;

	/* The planner would move IS NULL into the view, which rs_lookup_create_whole must prevent. */
	if (lookup->is_whole)
		return list_length(patterns) > 1 || ((RsPatternRows *) linitial(patterns))->nulls != NULL;
	if (list_length(patterns) == 1)
		return false;
	foreach (cell, patterns)
	{
		const RsPatternRows *keys = lfirst(cell);
		Choice *choice = choice_for(lookup, keys);

		/* Adding 1 avoids a division by zero, and a share of 0, which means "not known". */
		if (choice->share == 0)
			choice->share = (1 + cost_of(choice->statement, keys->rows->count)) /
							(1 + cost_of(all_rows(lookup), 0));
		total += choice->share;
	}
	return total >= ALL_ROWS_MARGIN;
}

/* ------------------------------------------------------------------- running */

/* Passes on the rows of given keys. */
typedef struct Filter
{
	const RsKeySet *keys;
	List *positions; /* of the key's columns in a row */
	NullableDatum *key;
	RsSink sink;
	void *arg;
} Filter;

static void
filter_row(TupleTableSlot *row, void *arg)
{
	Filter *filter = arg;

	for (int i = 0; i < filter->keys->width; i++)
		filter->key[i].value =
			slot_getattr(row, list_nth_int(filter->positions, i) + 1, &filter->key[i].isnull);
	if (rs_key_set_has(filter->keys, filter->key))
		filter->sink(row, filter->arg);
}

static Filter *
filter_for(const RsLookup *lookup, RsRows *keys, RsSink sink, void *arg)
{
	Filter *filter = palloc(sizeof(Filter));

	*filter = (Filter){rs_key_set_create(keys), positions_of(lookup->matched, lookup->names),
					   palloc(sizeof(NullableDatum) * lookup->key->natts), sink, arg};
	return filter;
}

/* Return the distinct buckets of some keys. */
static RsRows *
buckets_of(const RsScope *scope, const RsLookup *lookup, const RsLookup *by_bucket, RsRows *keys)
{
	List *positions = positions_of(by_bucket->matched, lookup->matched);
	RsRows *buckets = rs_rows_create(scope, by_bucket->key);
	Datum *values = palloc(sizeof(Datum) * list_length(positions));
	bool *nulls = palloc(sizeof(bool) * list_length(positions));

	rs_each_stored_row (key, keys)
	{
		for (int i = 0; i < list_length(positions); i++)
			values[i] = slot_getattr(key, list_nth_int(positions, i) + 1, &nulls[i]);
		rs_rows_add_values(buckets, values, nulls);
	}
	return rs_rows_distinct(scope, by_bucket->key, list_make1(buckets));
}

static const char *
step_of_lookup(const RsLookup *lookup)
{
	if (lookup->is_whole)
		return step_of_range(lookup->side, (RsRange){0});
	return is_target(lookup->side) ? "look up keys in the target" : "look up keys in the view";
}

/* Read the rows for the keys of one pattern: by whole buckets if those are few, or else by key. */
static void
read_pattern(const RsScope *scope, RsLookup *lookup, const RsPatternRows *keys,
			 const Choice *choice, RsSink sink, void *arg)
{
	RsLookup *by_bucket = pattern_for(lookup, keys->nulls)->by_bucket;
	RsRows *buckets = NULL;

	if (choice->buckets > 1)
	{
		Assert(by_bucket != NULL);
		buckets = buckets_of(scope, lookup, by_bucket, keys->rows);
	}
	if (buckets != NULL && buckets->count < choice->buckets)
		rs_lookup_run(scope, by_bucket, buckets, filter_row,
					  filter_for(lookup, keys->rows, sink, arg));
	else
		rs_statement_read(scope, step_of_lookup(lookup), choice->statement, keys->rows, NULL, sink,
						  arg);
	if (buckets != NULL)
		rs_rows_free(buckets);
}

static void
look_up(const RsScope *scope, RsLookup *lookup, RsRows *keys, RsSink sink, void *arg)
{
	TimestampTz began = rs_steady_now();
	List *patterns = rs_rows_by_nulls(scope, keys, lookup->key->natts);
	bool reads_all = prefers_all_rows(lookup, patterns);
	ListCell *cell;

	if (reads_all)
		rs_statement_read(scope, step_of_range(lookup->side, (RsRange){0}), all_rows(lookup), NULL,
						  NULL, filter_row, filter_for(lookup, keys, sink, arg));
	foreach (cell, patterns)
	{
		const RsPatternRows *own = lfirst(cell);
		Choice *choice = choice_for(lookup, own);

		if (!reads_all)
			read_pattern(scope, lookup, own, choice, sink, arg);
		charge(choice, began);
		/* A read of all rows has served each pattern.  Otherwise each pays only for its own read.
		 */
		if (!reads_all)
			began = rs_steady_now();
		/* Without NULLs, rs_rows_by_nulls has returned the caller's own set. */
		if (own->rows != keys)
			rs_rows_free(own->rows);
	}
}

void
rs_lookup_run(const RsScope *scope, RsLookup *lookup, RsRows *keys, RsSink sink, void *arg)
{
	if (lookup->rewritten != NULL && lookup->side.partials->is_used)
		lookup = lookup->rewritten;
	look_up(scope, lookup, keys, sink, arg);
}
