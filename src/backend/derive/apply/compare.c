/*-------------------------------------------------------------------------
 *
 * compare.c
 *	  Find the rows that differ between a view and its target.
 *
 * Both sides are sorted by the key, and merged.  Values are compared by their bytes, because json
 * has no equality, and because 1.0 is equal to 1.00.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive/apply/apply.h"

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

	/* matview.c writes without SQL, so it needs the TID of each row.  That column comes last. */
	if (rs_is_in_place(definition))
		target_names = lappend(list_copy(names), makeString("ctid"));
	comparer->definition = definition;
	comparer->names = names;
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
rs_is_same_value(const TupleTableSlot *left, const TupleTableSlot *right, int column)
{
	Form_pg_attribute attribute = TupleDescAttr(left->tts_tupleDescriptor, column);

	if (left->tts_isnull[column] || right->tts_isnull[column])
		return left->tts_isnull[column] && right->tts_isnull[column];
	return datum_image_eq(left->tts_values[column], right->tts_values[column], attribute->attbyval,
						  attribute->attlen);
}

/* "left" must be the view's row, so that a ctid at the end of the target's row is ignored. */
static bool
is_same_row(const TupleTableSlot *left, const TupleTableSlot *right)
{
	for (int i = 0; i < left->tts_tupleDescriptor->natts; i++)
	{
		if (!rs_is_same_value(left, right, i))
			return false;
	}
	return true;
}

/*
 * This is a full merge join.  "order" is negative if the current key is only in the view, positive
 * if it is only in the target, and 0 if both have it.  A side advances once its row has been used.
 * "order" begins as 0, so the first call advances both.
 *
 * A row of the target matches only once.  So a duplicate in the view is a difference, even if it
 * has the same values as its predecessor.
 */
bool
rs_comparison_next(RsComparison *comparison, RsDifference *difference)
{
	const RsSorter *view = comparison->view;

	do
	{
		if (comparison->order <= 0)
			comparison->view_row = rs_sorter_next(comparison->view);
		if (comparison->order >= 0)
			comparison->target_row = rs_sorter_next(comparison->target);
		if (comparison->view_row == NULL && comparison->target_row == NULL)
			return false;
		/* A side that has ended sorts after all rows of the other. */
		if (comparison->view_row == NULL)
			comparison->order = 1;
		else if (comparison->target_row == NULL)
			comparison->order = -1;
		else
			comparison->order = rs_compare_keys(view, comparison->view_row, comparison->target_row);
	} while (comparison->order == 0 && is_same_row(comparison->view_row, comparison->target_row));

	*difference = (RsDifference){0};
	if (comparison->order <= 0)
	{
		difference->view_row = comparison->view_row;
		difference->is_duplicate = view->is_repeated;
	}
	if (comparison->order >= 0)
		difference->target_row = comparison->target_row;
	return true;
}

void
rs_comparison_end(RsComparison *comparison)
{
	rs_sorter_end(comparison->view);
	rs_sorter_end(comparison->target);
}

void
rs_refuse_duplicate(const RsDefinition *definition, const TupleTableSlot *row)
{
	StringInfo values = makeStringInfo();

	if (definition->key == NIL)
		ereport(ERROR, errcode(ERRCODE_UNIQUE_VIOLATION),
				errmsg("view %s has more than one row", rs_relation_label(definition->view)),
				errdetail("A key without columns is only for a view that has at most one row."),
				errhint("Name the columns that identify a row in key."));
	for (int i = 0; i < list_length(definition->key); i++)
	{
		Oid type = TupleDescAttr(row->tts_tupleDescriptor, i)->atttypid;

		if (i > 0)
			appendStringInfoChar(values, ',');
		if (row->tts_isnull[i])
			appendStringInfoString(values, "null");
		else
			appendStringInfoString(values, rs_encode_value(row->tts_values[i], type));
	}
	ereport(
		ERROR, errcode(ERRCODE_UNIQUE_VIOLATION),
		errmsg("key (%s)=(%s) is not unique in view %s", rs_quoted_names(definition->key),
			   values->data, rs_relation_label(definition->view)),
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
	rs_statement_read(&scope, rs_statement_of_tree(rs_select_end(select), NULL, NULL), NULL, NULL,
					  rs_sorter_add, keys);
	while ((row = rs_sorter_next(keys)) != NULL)
	{
		if (keys->is_repeated)
			rs_refuse_duplicate(definition, row);
	}
	rs_sorter_end(keys);
	rs_scope_end(&scope);
}
