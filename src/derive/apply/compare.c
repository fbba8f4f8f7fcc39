/*-------------------------------------------------------------------------
 *
 * compare.c
 *	  Find the rows that differ between a view and its target.
 *
 * Both sides are sorted by the key, and merged.  Values are compared by their bytes, because json
 * has no equality, and because 1.0 is equal to 1.00.
 *
 * A table has one row per key.  In a materialized view, a key names a group of rows, which must
 * become equal as a multiset.  The merge passes such a group to group.c if it meets a difference.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/apply/apply.h"

#include "catalog/pg_type_d.h"
#include "optimizer/optimizer.h"
#include "optimizer/tlist.h"
#include "utils/datum.h"

/* derive looks for a duplicate among this many rows, because a wrong key is a common mistake. */
#define PROBED_ROWS 10000

static TupleDesc
columns_of(const RsSelect *select)
{
	return rs_columns_like(get_tlist_exprs(select->query->targetList, false));
}

RsComparer *
rs_comparer_create(const RsDefinition *definition, TupleDesc run_key, bool is_traced)
{
	RsComparer *comparer = palloc(sizeof(RsComparer));
	List *names = list_concat_unique(list_copy(definition->key), definition->columns);
	List *target_names = names;
	RsSide view = rs_view_side(definition);
	RsSide target = rs_target_side(definition);
	ListCell *cell;

	/* matview.c writes without SQL, so it needs the TID of each row.  That column comes last. */
	if (rs_is_in_place(definition))
		target_names = lappend(list_copy(names), makeString("ctid"));
	comparer->definition = definition;
	comparer->names = names;
	comparer->stamps = NULL;
	foreach (cell, names)
	{
		if (list_member(definition->stamps, lfirst(cell)))
			comparer->stamps = bms_add_member(comparer->stamps, foreach_current_index(cell));
	}
	comparer->columns = columns_of(rs_select_columns(view, names));
	if (is_traced)
		comparer->view = rs_lookup_create(view, names, definition->run_key, run_key);
	else
		comparer->view = rs_lookup_create_whole(view, names, definition->run_key, run_key);
	comparer->target = rs_lookup_create(target, target_names, definition->run_key, run_key);
	comparer->target_names = target_names;
	comparer->target_columns = columns_of(rs_select_columns(target, target_names));
	return comparer;
}

RsComparison *
rs_comparison_begin(const RsScope *scope, const RsComparer *comparer, RsRows *keys, RsRange range)
{
	const RsDefinition *definition = comparer->definition;
	RsComparison *comparison = palloc0(sizeof(RsComparison));

	comparison->scope = scope;
	comparison->comparer = comparer;
	comparison->view = rs_sorter_begin(comparer->columns, list_length(definition->key));
	comparison->target = rs_sorter_begin(comparer->target_columns, list_length(definition->key));
	if (keys != NULL)
	{
		rs_lookup_run(scope, comparer->view, keys, rs_sorter_add, comparison->view);
		rs_lookup_run(scope, comparer->target, keys, rs_sorter_add, comparison->target);
	}
	else
	{
		rs_range_read(scope, definition, rs_view_side(definition), comparer->names, range,
					  rs_sorter_add, comparison->view);
		rs_range_read(scope, definition, rs_target_side(definition), comparer->target_names, range,
					  rs_sorter_add, comparison->target);
	}
	comparison->view_row = rs_sorter_next(comparison->view);
	comparison->target_row = rs_sorter_next(comparison->target);
	return comparison;
}

ItemPointer
rs_tid_of(const TupleTableSlot *target_row)
{
	int last = target_row->tts_tupleDescriptor->natts - 1;

	Assert(TupleDescAttr(target_row->tts_tupleDescriptor, last)->atttypid == TIDOID);
	return (ItemPointer) DatumGetPointer(target_row->tts_values[last]);
}

bool
rs_is_same_value(const RsComparer *comparer, const TupleTableSlot *left,
				 const TupleTableSlot *right, int column)
{
	Form_pg_attribute attribute = TupleDescAttr(left->tts_tupleDescriptor, column);

	if (left->tts_isnull[column] || right->tts_isnull[column])
		return left->tts_isnull[column] && right->tts_isnull[column];
	if (bms_is_member(column, comparer->stamps))
		return true;
	return datum_image_eq(left->tts_values[column], right->tts_values[column], attribute->attbyval,
						  attribute->attlen);
}

/* "left" must be the view's row, so that a ctid at the end of the target's row is ignored. */
static bool
is_same_row(const RsComparer *comparer, const TupleTableSlot *left, const TupleTableSlot *right)
{
	for (int i = 0; i < left->tts_tupleDescriptor->natts; i++)
	{
		if (!rs_is_same_value(comparer, left, right, i))
			return false;
	}
	return true;
}

/* Return the next row of a side, and read the one after it. */
static TupleTableSlot *
take_row(RsSorter *side, TupleTableSlot **next)
{
	TupleTableSlot *row = *next;

	*next = rs_sorter_next(side);
	return row;
}

/* Return true if the next row of a side has the key of the row that was taken last. */
static bool
continues_key(const RsSorter *side, const TupleTableSlot *next)
{
	return next != NULL && side->is_repeated;
}

/*
 * Continue the full merge join up to the next rows that differ.  Return false at its end.
 *
 * A row matches only once.  So a further copy on one side is a difference.
 */
static bool
merge_next(RsComparison *comparison, RsDifference *difference)
{
	bool needs_unique_key = !rs_is_in_place(comparison->comparer->definition);

	while (comparison->view_row != NULL || comparison->target_row != NULL)
	{
		int order = rs_merge_order(comparison->view, comparison->view_row, comparison->target_row);

		*difference = (RsDifference){0};
		if (order <= 0)
		{
			difference->is_duplicate = needs_unique_key && comparison->view->is_repeated;
			difference->view_row = take_row(comparison->view, &comparison->view_row);
		}
		if (order >= 0)
			difference->target_row = take_row(comparison->target, &comparison->target_row);
		if (order != 0 ||
			!is_same_row(comparison->comparer, difference->view_row, difference->target_row))
			return true;
	}
	return false;
}

/* Return true if a row of the merge's last difference may still match a later row of its key. */
static bool
may_match_later(const RsComparison *comparison, const RsDifference *difference)
{
	if (!rs_is_in_place(comparison->comparer->definition))
		return false;
	/* A row comes alone only if the other side has no more rows of that key. */
	if (difference->view_row == NULL || difference->target_row == NULL)
		return false;
	return continues_key(comparison->view, comparison->view_row) ||
		   continues_key(comparison->target, comparison->target_row);
}

/* Return a matched group of these two rows and the remaining rows of their key. */
static RsGroup *
take_group(RsComparison *comparison, const RsDifference *first)
{
	RsGroup *group = rs_group_begin(comparison->scope, comparison->comparer);

	rs_group_add_view_row(group, first->view_row);
	rs_group_add_target_row(group, first->target_row);
	while (continues_key(comparison->view, comparison->view_row))
		rs_group_add_view_row(group, take_row(comparison->view, &comparison->view_row));
	while (continues_key(comparison->target, comparison->target_row))
		rs_group_add_target_row(group, take_row(comparison->target, &comparison->target_row));
	rs_group_match(group);
	return group;
}

bool
rs_comparison_next(RsComparison *comparison, RsDifference *difference)
{
	for (;;)
	{
		if (comparison->group != NULL)
		{
			if (rs_group_next(comparison->group, difference))
				return true;
			rs_group_end(comparison->group);
			comparison->group = NULL;
		}
		if (!merge_next(comparison, difference))
			return false;
		if (!may_match_later(comparison, difference))
			return true;
		comparison->group = take_group(comparison, difference);
	}
}

void
rs_comparison_end(RsComparison *comparison)
{
	Assert(comparison->group == NULL); /* all callers read to the end */
	rs_sorter_end(comparison->view);
	rs_sorter_end(comparison->target);
}

/* Return the key of a row for a message, as in "(a, b)=(1,null)". */
static char *
describe_key(const RsDefinition *definition, const TupleTableSlot *row)
{
	StringInfo values = makeStringInfo();
	int count = list_length(definition->key);

	for (int i = 0; i < count; i++)
	{
		Oid type = TupleDescAttr(row->tts_tupleDescriptor, i)->atttypid;

		if (i > 0)
			appendStringInfoChar(values, ',');
		if (row->tts_isnull[i])
			appendStringInfoString(values, "null");
		else
			appendStringInfoString(values, rs_encode_value(row->tts_values[i], type));
	}
	return psprintf("(%s)=(%s)", rs_quoted_names(definition->key), values->data);
}

void
rs_refuse_duplicate(const RsDefinition *definition, const TupleTableSlot *row)
{
	if (definition->key == NIL)
		ereport(ERROR, errcode(ERRCODE_UNIQUE_VIOLATION),
				errmsg("view %s has more than one row", rs_relation_label(definition->view)),
				errdetail("A key without columns is only for a view that has at most one row."),
				errhint("Name the columns that identify a row in key."));
	ereport(
		ERROR, errcode(ERRCODE_UNIQUE_VIOLATION),
		errmsg("key %s is not unique in view %s", describe_key(definition, row),
			   rs_relation_label(definition->view)),
		errhint("Name all columns that identify a row in key, or make the view return one row per "
				"key."));
}

void
rs_probe_duplicates(const RsDefinition *definition)
{
	const TupleTableSlot *row;
	RsSelect *select;
	RsSorter *keys;
	RsScope scope;

	rs_scope_begin(&scope);
	select = rs_select_columns(rs_view_side(definition), definition->key);
	keys = rs_sorter_begin(columns_of(select), list_length(definition->key));
	rs_select_limit(select, 0, PROBED_ROWS);
	rs_statement_read(&scope, "probe for duplicates",
					  rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL,
					  rs_sorter_add, keys);
	while ((row = rs_sorter_next(keys)) != NULL)
	{
		if (keys->is_repeated)
			rs_refuse_duplicate(definition, row);
	}
	rs_sorter_end(keys);
	rs_scope_end(&scope);
}

static RsSorter *
read_keys(const RsScope *scope, const RsDefinition *definition, RsSide side)
{
	RsSelect *select = rs_select_columns(side, definition->key);
	RsSorter *keys = rs_sorter_begin(columns_of(select), list_length(definition->key));

	rs_statement_read(scope, "look for extra rows",
					  rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL,
					  rs_sorter_add, keys);
	return keys;
}

static void
refuse_extra_row(const RsDefinition *definition, const TupleTableSlot *row)
{
	char *target = rs_relation_label(definition->target);

	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("table %s has rows that view %s does not return", target,
				   rs_relation_label(definition->view)),
			definition->key == NIL ? errdetail("Workers would delete them.")
								   : errdetail("Workers would delete them, for example key %s.",
											   describe_key(definition, row)),
			errhint("To keep those rows, move them to another table, and add that table to the "
					"view with UNION ALL. To give them up, delete them first, or run TRUNCATE %s.",
					target));
}

void
rs_refuse_extra_rows(const RsDefinition *definition)
{
	const TupleTableSlot *target_row;
	RsSorter *target;
	RsScope scope;

	rs_scope_begin(&scope);
	target = read_keys(&scope, definition, rs_target_side(definition));
	target_row = rs_sorter_next(target);
	/* Most targets are new, and their view may take long to compute. */
	if (target_row != NULL)
	{
		RsSorter *view = read_keys(&scope, definition, rs_view_side(definition));
		const TupleTableSlot *view_row = rs_sorter_next(view);

		while (target_row != NULL)
		{
			int order = rs_merge_order(view, view_row, target_row);

			if (order > 0)
				refuse_extra_row(definition, target_row);
			else if (order == 0)
				target_row = rs_sorter_next(target);
			view_row = rs_sorter_next(view);
		}
		rs_sorter_end(view);
	}
	rs_sorter_end(target);
	rs_scope_end(&scope);
}
