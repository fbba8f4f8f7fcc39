/*-------------------------------------------------------------------------
 *
 * lookup.c
 *	  Read the rows of given keys, or of a range, from a view or a table.
 *
 * There are two statements for keys.  One enters the view once per key, through LATERAL.  The
 * planner copies such an equality across joins and into grouped subqueries, so it normally reads
 * only the rows of the key.  If it cannot, it would read a whole table per key.  The other
 * statement then reads that table only once, with = ANY.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/derive/derive.h"

#include "catalog/pg_type_d.h"
#include "nodes/nodeFuncs.h"
#include "rewrite/rewriteManip.h"
#include "utils/lsyscache.h"

/* The estimates for = ANY assume only ten keys, so it has to look this much cheaper. */
#define ANY_MARGIN 3

/* As a plan does, a choice expires after this many times the duration of its first use. */
#define CHOICE_LIFETIME 100

typedef struct Choice
{
	RsStatement *statement;
	int64 credit; /* in microseconds */
} Choice;

struct RsLookup
{
	RsStatement *per_key; /* NULL: see rs_lookup_create_whole */
	RsStatement *at_once;
	Choice choices[RS_SIZE_CLASSES];
};

RsSide
rs_view_side(const RsDefinition *definition)
{
	return (RsSide){definition->view,
					rs_is_in_place(definition) ? rs_view_query(definition->view) : NULL};
}

RsSide
rs_target_side(const RsDefinition *definition)
{
	return (RsSide){definition->target};
}

/* Return a column of the first FROM item of rs_select_columns. */
static Node *
named_column(const RsSelect *select, RsSide side, const void *name)
{
	return rs_column(select, 1, get_attnum(side.relation, strVal((void *) name)));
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

	rs_select_range(select, named_column(select, side, list_nth(definition->run_key, range.column)),
					range);
	return rs_statement_of_tree(rs_select_end(select), NULL, NULL);
}

RsSelect *
rs_select_key(RsSide side, List *names, List *matched, List *values, List **buckets)
{
	RsSelect *select =
		rs_select_columns(rs_restrict_buckets(side, matched, values, buckets), names);
	ListCell *name;
	ListCell *value;

	forboth(name, matched, value, values)
		rs_select_where(select, rs_comparison(named_column(select, side, lfirst(name)),
											  BTEqualStrategyNumber, lfirst(value)));
	return select;
}

/*
 * SELECT r.* FROM changed AS k, LATERAL (SELECT names FROM relation WHERE matched = k.* OFFSET 0) r
 */
static Query *
select_per_key(RsSide side, List *names, List *matched, TupleDesc key)
{
	RsSelect *outer = rs_select_begin();
	int keys = rs_from_input(outer, RS_FIRST_INPUT, key);
	List *values = NIL;
	List *buckets;
	RsSelect *inner;
	int rows;

	for (int i = 1; i <= key->natts; i++)
		values = lappend(values, rs_column(outer, keys, i));
	IncrementVarSublevelsUp((Node *) values, 1, 0);
	inner = rs_select_key(side, names, matched, values, &buckets);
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

/* Without "filters", there is only a join, which the planner does not move into the view. */
static Query *
select_at_once(RsSide side, List *names, List *matched, TupleDesc key, bool filters)
{
	RsSelect *select = rs_select_columns(side, names);
	/* With several columns, the arrays also allow combinations that are no keys. */
	int keys = key->natts > 1 || !filters ? rs_from_input(select, RS_FIRST_INPUT, key) : 0;
	ListCell *cell;

	foreach (cell, matched)
	{
		AttrNumber column = foreach_current_index(cell) + 1;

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
	RsLookup *lookup = palloc0(sizeof(RsLookup));

	lookup->per_key = rs_statement_of_tree(select_per_key(side, names, matched, key), key, NULL);
	lookup->at_once =
		rs_statement_of_tree(select_at_once(side, names, matched, key, true), key, NULL);
	return lookup;
}

RsLookup *
rs_lookup_create_whole(RsSide side, List *names, List *matched, TupleDesc key)
{
	RsLookup *lookup = palloc0(sizeof(RsLookup));

	lookup->at_once =
		rs_statement_of_tree(select_at_once(side, names, matched, key, false), key, NULL);
	return lookup;
}

static RsStatement *
choose(const RsLookup *lookup, int64 keys)
{
	if (lookup->per_key == NULL)
		return lookup->at_once;
	if (keys <= ANY_MARGIN ||
		rs_statement_plan(lookup->per_key, keys)->planTree->total_cost <=
			ANY_MARGIN * rs_statement_plan(lookup->at_once, keys)->planTree->total_cost)
		return lookup->per_key;
	return lookup->at_once;
}

void
rs_lookup_run(const RsScope *scope, RsLookup *lookup, RsRows *keys, RsSink sink, void *arg)
{
	Choice *choice = &lookup->choices[rs_size_class(keys->count)];
	bool is_new = choice->statement == NULL || choice->credit < 0;
	TimestampTz began = rs_steady_now();

	if (is_new)
		*choice = (Choice){choose(lookup, keys->count)};
	rs_statement_read(scope, choice->statement, keys, NULL, sink, arg);
	choice->credit += (rs_steady_now() - began) * (is_new ? CHOICE_LIFETIME : -1);
}
