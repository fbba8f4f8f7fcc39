/*-------------------------------------------------------------------------
 *
 * delta_scans.c
 *	  Find the large tables that deltas read completely, for lack of an index.
 *
 * Three kinds of queries read the tables of a block (delta/aggregate.c).  A term begins with the
 * changes of one table, a moved bound with a range of time, and a reread with the values of one
 * group.  Each then joins the other tables, perhaps in a direction that no lookup takes.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/explain/explain.h"

#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"

/* Return the accesses of a block's table, which counts from 1, that need only the joined tables. */
static List *
usable_accesses(const RsBlock *block, int id, List *conditions, const Bitmapset *joined)
{
	Bitmapset *known = bms_copy(joined);
	List *usable = NIL;
	ListCell *cell;

	foreach (cell, block->calls)
	{
		if (bms_is_subset(rs_term_relations(lfirst(cell)), joined))
			known =
				bms_add_member(known, list_length(block->tables) + foreach_current_index(cell) + 1);
	}
	foreach (cell, rs_find_traced_accesses(list_nth_oid(block->tables, id - 1), id, conditions))
	{
		if (bms_is_subset(((RsAccess *) lfirst(cell))->needs, known))
			usable = lappend(usable, lfirst(cell));
	}
	return usable;
}

/* How a table can be joined next.  Earlier ways are better. */
typedef enum Way
{
	BY_INDEX,
	BY_SMALL_SCAN,
	BY_MISSING_INDEX,
	WITHOUT_CONDITION
} Way;

static Way
way_to(Oid table, const List *accesses)
{
	double pages;

	if (accesses == NIL)
		return WITHOUT_CONDITION;
	if (rs_has_index(accesses))
		return BY_INDEX;
	if (rs_estimate_rows(table, &pages) < RS_LARGE_TABLE)
		return BY_SMALL_SCAN;
	return BY_MISSING_INDEX;
}

/* Return the scans for joining the rest of a block to some of its tables, or to none. */
static List *
scans_of_join(const RsBlock *block, List *conditions, Bitmapset *joined, RsScanCause cause)
{
	List *scans = NIL;

	while (bms_num_members(joined) < list_length(block->tables))
	{
		RsDeltaScan *scan = palloc0(sizeof(RsDeltaScan));
		int next = 0;
		double pages;

		for (int id = 1; id <= list_length(block->tables); id++)
		{
			Oid table = list_nth_oid(block->tables, id - 1);
			List *accesses;

			if (bms_is_member(id, joined))
				continue;
			accesses = usable_accesses(block, id, conditions, joined);
			if (next == 0 || way_to(table, accesses) < way_to(scan->table, scan->accesses))
			{
				next = id;
				*scan = (RsDeltaScan){table, accesses, cause, block};
			}
		}
		if (!rs_has_index(scan->accesses) &&
			rs_estimate_rows(scan->table, &pages) >= RS_LARGE_TABLE)
			scans = lappend(scans, scan);
		joined = bms_add_member(joined, next);
	}
	return scans;
}

int
rs_count_extremes(const RsBlock *block)
{
	int count = 0;

	for (int i = block->width; i < list_length(block->columns); i++)
		count += rs_is_extreme_kind(rs_partial_column(block, i)->kind);
	return count;
}

List *
rs_reread_conditions(const RsBlock *block)
{
	List *conditions = list_copy(block->conditions);

	for (int i = 0; i < block->groups; i++)
	{
		Node *value = rs_partial_column(block, i)->value;

		if (!expression_returns_set(value))
			conditions = lappend(conditions, rs_comparison(value, BTEqualStrategyNumber,
														   rs_unknown_value(value, i + 1)));
	}
	return conditions;
}

static List *
scans_of_reread(const RsBlock *block)
{
	if (rs_count_extremes(block) == 0)
		return NIL;
	return scans_of_join(block, rs_reread_conditions(block), NULL, RS_SCAN_FOR_REREAD);
}

static List *
scans_of_bound(const RsBlock *block, const RsBlockBound *bound)
{
	Expr *test = make_opclause(bound->test, BOOLOID, false, (Expr *) bound->term,
							   (Expr *) rs_unknown_value(bound->value, 1), InvalidOid, InvalidOid);

	/* A date moves once a day, and then a periodic refresh reads the same rows anyway. */
	if (exprType(bound->value) == DATEOID)
		return NIL;
	return scans_of_join(block, lappend(list_copy(block->conditions), test), NULL,
						 RS_SCAN_FOR_BOUND);
}

List *
rs_delta_scans(const List *blocks, Oid source)
{
	List *scans = NIL;
	ListCell *cell;
	ListCell *bound;

	foreach (cell, blocks)
	{
		const RsBlock *block = lfirst(cell);

		for (int id = 1; id <= list_length(block->tables); id++)
		{
			if (list_nth_oid(block->tables, id - 1) == source)
				scans =
					list_concat(scans, scans_of_join(block, block->conditions,
													 bms_make_singleton(id), RS_SCAN_FOR_CHANGE));
		}
		if (list_member_oid(block->tables, source))
			scans = list_concat(scans, scans_of_reread(block));
		/* Each run moves all bounds, whichever source has changed. */
		foreach (bound, block->bounds)
			scans = list_concat(scans, scans_of_bound(block, lfirst(bound)));
	}
	return scans;
}

/* For rs_succeeds, because simplifying a condition can fail. */
static void
check_rereads(void *arg)
{
	RsBlock *block = arg;

	block->has_cheap_rereads = scans_of_reread(block) == NIL;
}

void
rs_find_cheap_rereads(const RsDerived *derived)
{
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
		(void) rs_succeeds(check_rereads, lfirst(cell));
}
