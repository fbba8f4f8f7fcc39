/*-------------------------------------------------------------------------
 *
 * methods.c
 *	  Compile a derived table, and write the differences between its view and its target.
 *
 * Statements that read are built as trees, but those that write are SQL text.  They name no
 * function, operator or type, so search_path cannot affect them.  They do name the target, whose
 * OID is checked each time the server has parsed them.
 *
 * SQL text cannot name an operator by its OID.  So the MERGE is parsed with ON true, and
 * join_by_key puts the real condition into its tree.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/catalog/table_triggers.h"
#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_inherits.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_type_d.h"
#include "nodes/makefuncs.h"
#include "optimizer/optimizer.h"
#include "parser/parsetree.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* A refresh goes through ranges if its first one costs at most this part of the whole view. */
#define SELECTIVE_COST 0.25

/* Besides, all ranges together may cost only this many times as much as one pass. */
#define ALL_RANGES_COST 3

/*
 * They may cost this many cpu_tuple_cost more for each row of the view.  That is a few index
 * searches, which matter little beside comparing and writing the row.
 */
#define ROW_ALLOWANCE 150

#define WRITE_STEP "write the target"

/* What the methods need to know about a derived table.  RsCompiled.data points to it. */
typedef struct Writer
{
	RsDefinition definition;
	const RsComparer *comparer;
	TupleDesc differences; /* the comparer's columns, and whether only the target has the row */
	const char *merge_text;
	List *merges;
	RsStatement *insert;  /* much cheaper, if the target has none of the keys */
	RsStatement *one_row; /* in place of these, for write_matview */
} Writer;

/* The MERGE for the keys that have NULL in the same columns. */
typedef struct Merge
{
	Writer *writer;
	Bitmapset *nulls;
	RsStatement *statement;
} Merge;

const RsComparer *
rs_comparer_of(const RsCompiled *compiled)
{
	return ((const Writer *) compiled->data)->comparer;
}

/* --------------------------------------------------------------- statements */

/* After a rename, the name in a statement's text could belong to another table. */
static void
check_target(Query *query, void *writer)
{
	Oid target = ((const Writer *) writer)->definition.target;

	rs_require_same(rt_fetch(query->resultRelation, query->rtable)->relid == target,
					rs_relation_label(target));
}

/*
 * Replace the ON of the MERGE by the equalities of the key.  As in lookup.c, a column that is NULL
 * in these keys gets IS NULL, because no index serves IS NOT DISTINCT FROM.
 */
static void
join_by_key(Query *query, void *arg)
{
	const Merge *merge = arg;
	const Writer *writer = merge->writer;
	List *equalities = NIL;
	int input = 1;
	ListCell *cell;

	check_target(query, merge->writer);
	while (rt_fetch(input, query->rtable)->rtekind != RTE_NAMEDTUPLESTORE)
		input++;
	foreach (cell, writer->definition.key)
	{
		Form_pg_attribute column = TupleDescAttr(writer->differences, foreach_current_index(cell));
		AttrNumber number = rs_column_number(rs_target_side(&writer->definition), lfirst(cell));
		Var *given = makeVar(input, column->attnum, column->atttypid, column->atttypmod,
							 column->attcollation, 0);
		Var *present = makeVar(query->resultRelation, number, InvalidOid, -1, InvalidOid, 0);

		get_atttypetypmodcoll(writer->definition.target, number, &present->vartype,
							  &present->vartypmod, &present->varcollid);
		if (bms_is_member(foreach_current_index(cell), merge->nulls))
			equalities = lappend(equalities, rs_null_test((Node *) present));
		else
			equalities = lappend(
				equalities, rs_comparison((Node *) present, BTEqualStrategyNumber, (Node *) given));
	}
	rs_merge_condition(query) = (Node *) make_ands_explicit(equalities);
}

/*
 * The input of these statements has the comparer's columns as c1, c2 and so on.  It has only rows
 * that differ, so the UPDATE needs no condition.
 */
static void
build_statements(Writer *writer)
{
	const RsComparer *comparer = writer->comparer;
	char *target = rs_relation_label(writer->definition.target);
	char *columns = rs_quoted_names(comparer->names);
	StringInfo values = makeStringInfo();
	StringInfo resets = makeStringInfo();
	int count = comparer->columns->natts;
	ListCell *cell;

	writer->differences = CreateTemplateTupleDesc(count + 1);
	for (int i = 1; i <= count; i++)
	{
		TupleDescCopyEntry(writer->differences, i, comparer->columns, i);
		appendStringInfo(values, "%sd.c%d", i > 1 ? ", " : "", i);
	}
	TupleDescInitEntry(writer->differences, count + 1, "is_extra", BOOLOID, -1, 0);
	rs_finish_columns(writer->differences);
	foreach (cell, writer->definition.reset)
		appendStringInfo(resets, ", %s = DEFAULT", quote_identifier(strVal(lfirst(cell))));
	writer->merge_text =
		psprintf("MERGE INTO %s AS t USING " RS_FIRST_INPUT " AS d ON true "
				 "WHEN MATCHED AND d.is_extra THEN DELETE "
				 "WHEN MATCHED THEN UPDATE SET (%s) = ROW(%s)%s "
				 "WHEN NOT MATCHED AND NOT d.is_extra THEN INSERT (%s) VALUES (%s)",
				 target, columns, values->data, resets->data, columns, values->data);
	writer->insert =
		rs_statement_of_text(psprintf("INSERT INTO %s (%s) SELECT %s FROM " RS_FIRST_INPUT " AS d",
									  target, columns, values->data),
							 writer->differences, check_target, writer);
}

static RsStatement *
merge_for(Writer *writer, const Bitmapset *nulls)
{
	MemoryContext save;
	ListCell *cell;
	Merge *merge;

	foreach (cell, writer->merges)
	{
		merge = lfirst(cell);
		if (bms_equal(merge->nulls, nulls))
			return merge->statement;
	}
	/* Later runs use the statement too, so it must live as long as the writer. */
	save = MemoryContextSwitchTo(GetMemoryChunkContext(writer));
	merge = palloc(sizeof(Merge));
	*merge =
		(Merge){writer, bms_copy(nulls),
				rs_statement_of_text(writer->merge_text, writer->differences, join_by_key, merge)};
	writer->merges = lappend(writer->merges, merge);
	MemoryContextSwitchTo(save);
	return merge->statement;
}

/* Write differences to a table.  "are_new" is true if it has none of their keys. */
static void
run_statements(RsRun *run, RsRows *differences, bool are_new, bool has_nulls)
{
	Writer *writer = run->compiled->data;
	ListCell *cell;

	/* A width of 0 saves the search for NULLs. */
	foreach (cell, rs_rows_by_nulls(&run->scope, differences,
									has_nulls ? list_length(writer->definition.key) : 0))
	{
		const RsPatternRows *pattern = lfirst(cell);

		rs_target_check_nulls(&writer->definition, pattern->nulls);
		if (are_new)
			rs_statement_write(&run->scope, WRITE_STEP, writer->insert, pattern->rows);
		else
			rs_statement_write(&run->scope, WRITE_STEP, merge_for(writer, pattern->nulls),
							   pattern->rows);
		if (pattern->rows != differences)
			rs_rows_free(pattern->rows);
	}
}

/* ------------------------------------------------------------------ methods */

/*
 * Collect all differences first, so that one statement writes many rows.  If there are none, no
 * statement runs, and so no trigger of the target fires.
 */
static void
write_table(RsRun *run, RsComparison *comparison)
{
	const Writer *writer = run->compiled->data;
	RsRows *differences = rs_rows_create(&run->scope, writer->differences);
	bool are_new = comparison->target->count == 0;
	bool has_nulls = false;
	int count = writer->comparer->columns->natts;
	Datum *values = palloc(sizeof(Datum) * (count + 1));
	bool *nulls = palloc0(sizeof(bool) * (count + 1));
	RsDifference difference;

	while (rs_comparison_next(comparison, &difference))
	{
		const TupleTableSlot *row =
			difference.view_row != NULL ? difference.view_row : difference.target_row;

		if (difference.is_duplicate)
			rs_refuse_duplicate(&writer->definition, row);
		memcpy(values, row->tts_values, sizeof(Datum) * count);
		memcpy(nulls, row->tts_isnull, sizeof(bool) * count);
		for (int i = 0; i < list_length(writer->definition.key); i++)
			has_nulls |= nulls[i];
		values[count] = BoolGetDatum(difference.view_row == NULL);
		rs_rows_add_values(differences, values, nulls);
	}
	if (differences->count > 0)
	{
		int nest_level = NewGUCNestLevel();

		/* If the target is a queue, "reset" reopens its rows on purpose. */
		if (writer->definition.reset != NIL)
			rs_use_setting(RS_REOPEN_SETTING, "on");
		rs_begin_writes();
		run_statements(run, differences, are_new, has_nulls);
		rs_end_writes();
		AtEOXact_GUC(true, nest_level);
	}
	run->work.rows_written += differences->count;
	rs_rows_free(differences);
}

/* The arguments of write_matview, and the memory of its caller. */
typedef struct MatviewWrite
{
	RsRun *run;
	RsComparison *comparison;
	MemoryContext context;
} MatviewWrite;

static void
write_as_sink(TupleTableSlot *row, void *arg)
{
	const MatviewWrite *write = arg;
	MemoryContext save = MemoryContextSwitchTo(write->context);

	write->run->work.rows_written += rs_matview_write(&write->run->scope, write->comparison);
	MemoryContextSwitchTo(save);
}

/*
 * No statement can write a materialized view.  So write it while an empty SELECT delivers its only
 * row, which lets pg_stat_statements and auto_explain measure the work.
 */
static void
write_matview(RsRun *run, RsComparison *comparison)
{
	const Writer *writer = run->compiled->data;
	MatviewWrite write = {run, comparison, CurrentMemoryContext};

	rs_statement_read(&run->scope, WRITE_STEP, writer->one_row, NULL, NULL, write_as_sink, &write);
}

/*
 * Let the planner count only rows.  Without statistics, each row of a range seems to cost a page of
 * its own, so each range would read whole tables.
 */
static void
ignore_pages(void)
{
	rs_use_setting("random_page_cost", "0");
	rs_use_setting("seq_page_cost", "0");
}

/* The arguments and the result of rs_comparison_begin. */
typedef struct Reading
{
	RsRows *keys;
	RsRange range;
	RsComparison *comparison;
} Reading;

static void
read_sides(RsRun *run, void *arg)
{
	Reading *reading = arg;
	int64 began = rs_cpu_time();

	reading->comparison = rs_comparison_begin(&run->scope, rs_comparer_of(run->compiled),
											  reading->keys, reading->range);
	run->lookup_time += rs_cpu_time() - began;
}

/* Read both sides.  That is a shortcut if the fallback is available, and would read differently. */
static RsComparison *
begin_comparison(RsRun *run, RsRows *keys, RsRange range)
{
	RsPartials *partials = ((const Writer *) run->compiled->data)->definition.partials;
	Reading reading = {keys, range};
	bool is_shortcut = keys != NULL || range.lower != NULL || range.upper != NULL;

	if (partials != NULL)
	{
		partials->is_used &= !run->has_tried_fallback;
		is_shortcut |= partials->is_used;
	}
	if (is_shortcut && rs_falls_back_after(run, RS_SHORTCUT_SLOW))
		rs_take_shortcut(run, read_sides, &reading);
	else
		read_sides(run, &reading);
	return reading.comparison;
}

/*
 * Make the target equal to the view for these keys, or for the range if "keys" is NULL.  Return the
 * number of rows that the view has for them.
 */
static int64
write_differences(RsRun *run, RsRows *keys, RsRange range)
{
	const Writer *writer = run->compiled->data;
	int nest_level = NewGUCNestLevel();
	RsComparison *comparison;
	int64 rows;

	rs_protect_view(writer->definition.view, writer->definition.target);
	/* Read a range with the kind of plan that is_selective has judged. */
	if (range.upper != NULL)
		ignore_pages();
	comparison = begin_comparison(run, keys, range);
	AtEOXact_GUC(false, nest_level);
	rows = comparison->view->count;
	if (rs_is_in_place(&writer->definition))
		write_matview(run, comparison);
	else
		write_table(run, comparison);
	rs_comparison_end(comparison);
	return rows;
}

static void
write_keys(RsRun *run, RsRows *keys)
{
	(void) write_differences(run, keys, (RsRange){0});
}

static int64
write_range(RsRun *run, RsRange range)
{
	return write_differences(run, NULL, range);
}

/* Add the run keys in a range.  Those of the target count too, as their rows may have to go. */
static void
list_range(RsRun *run, RsRange range, RsRows *keys)
{
	const RsDefinition *definition = &((const Writer *) run->compiled->data)->definition;
	const RsSide sides[] = {rs_view_side(definition), rs_target_side(definition)};

	for (int i = 0; i < (int) lengthof(sides); i++)
		rs_range_read(&run->scope, definition, sides[i], definition->run_key, range, rs_rows_add,
					  keys);
}

static const Plan *
plan_of_range(const RsDefinition *definition, RsRange range)
{
	return rs_statement_plan(
			   rs_range_statement(definition, rs_view_side(definition), definition->columns, range),
			   0)
		->planTree;
}

/*
 * Return true if ranges are cheap enough.  The planner does not copy a range across a join.  So
 * each range could compute all of a grouped subquery, or search for the partner of each row
 * although the view keeps few of them.
 */
static bool
is_selective(RsRun *run, RsRange range, double share)
{
	const RsDefinition *definition = &((const Writer *) run->compiled->data)->definition;
	int nest_level = NewGUCNestLevel();
	const Plan *whole;
	Cost most;
	Cost cost;

	ignore_pages();
	cost = plan_of_range(definition, range)->total_cost;
	whole = plan_of_range(definition, (RsRange){0});
	most = ALL_RANGES_COST * whole->total_cost + ROW_ALLOWANCE * cpu_tuple_cost * whole->plan_rows;
	most = Min(share * most, SELECTIVE_COST * whole->total_cost);
	AtEOXact_GUC(false, nest_level);
	return cost <= most;
}

static bool
update_partials(RsRun *run, const RsConsumed *consumed)
{
	return rs_partials_update(run, ((const Writer *) run->compiled->data)->definition.partials,
							  consumed);
}

static const RsMethods methods = {.map = rs_map_traced,
								  .write_keys = write_keys,
								  .list_range = list_range,
								  .write_range = write_range,
								  .is_selective = is_selective,
								  .map_span = rs_map_span,
								  .update_partials = update_partials,
								  .first_batch = 250,
								  .largest_batch = 10000};

/* ---------------------------------------------------------------- compiling */

static RsKeyColumn *
indexed_column(Oid relation, AttrNumber number, Form_pg_attribute key)
{
	RsKeyColumn *column;

	if (!rs_begins_index(relation, number, key))
		return NULL;
	column = palloc(sizeof(RsKeyColumn));
	*column = (RsKeyColumn){relation, number};
	return column;
}

/*
 * Return the indexed columns of sources that have the values of a column of the key.  Such a column
 * has a mapping without joins, whose term is the column itself.
 */
static List *
find_source_columns(const RsDerived *derived, const String *name, Form_pg_attribute key)
{
	List *columns = NIL;
	ListCell *source;
	ListCell *cell;
	ListCell *key_name;
	ListCell *term;

	foreach (source, derived->sources)
		foreach (cell, ((RsTracedSource *) lfirst(source))->mappings)
			forboth(key_name, derived->definition.key, term, ((RsMapping *) lfirst(cell))->key)
			{
				const RsMapping *mapping = lfirst(cell);
				const Var *var;
				RsKeyColumn *column;

				if (!equal(lfirst(key_name), name) || list_length(mapping->steps) != 1 ||
					lfirst(term) == NULL)
					continue;
				var = (Var *) rs_term_bare(lfirst(term));
				if (!IsA(var, Var))
					continue;
				column = indexed_column(mapping->source, var->varattno, key);
				if (column != NULL)
					columns = lappend(columns, column);
			}
	return columns;
}

/* Choose a column of the run key for ranges.  It needs an index in the target, and in a source. */
static void
choose_range_column(RsCompiled *compiled, const RsDerived *derived)
{
	ListCell *cell;

	foreach (cell, derived->definition.run_key)
	{
		Form_pg_attribute key = TupleDescAttr(compiled->key->columns, foreach_current_index(cell));
		RsKeyColumn *own = indexed_column(
			compiled->target, rs_column_number(rs_target_side(&derived->definition), lfirst(cell)),
			key);
		List *columns;

		if (own == NULL)
			continue;
		columns = find_source_columns(derived, lfirst(cell), key);
		if (columns != NIL)
		{
			compiled->range_column = foreach_current_index(cell);
			compiled->range_columns = lappend(columns, own);
			return;
		}
	}
}

/*
 * Return the tracer's result for a stored source.  Raise an error if they disagree about the
 * recorded columns, because the mappings would then misread the log.
 */
static const RsTracedSource *
traced_source(const RsDerived *derived, const RsSource *source)
{
	ListCell *cell;

	foreach (cell, derived->sources)
	{
		const RsTracedSource *traced = lfirst(cell);

		if (traced->relation == source->relation && equal(traced->recorded, source->recorded))
			return traced;
	}
	rs_require_same(false, rs_relation_label(source->relation));
	return NULL;
}

static bool
has_mappings(const RsDerived *derived)
{
	ListCell *cell;

	foreach (cell, derived->sources)
	{
		if (((RsTracedSource *) lfirst(cell))->mappings != NIL)
			return true;
	}
	return false;
}

/* A key that no table gives may come from the clock or from a volatile function. */
static bool
has_unstable_keys(const RsDerived *derived)
{
	bool is_unstable = derived->clock != NIL;
	ListCell *cell;

	foreach (cell, derived->view->called)
		is_unstable |= func_volatile(lfirst_oid(cell)) == PROVOLATILE_VOLATILE;
	return is_unstable && derived->definition.key != NIL && !has_mappings(derived);
}

RsCompiled *
rs_compile_derived(RsSubscription *subscription, uint64 generation, const RsDerived *derived)
{
	RsCompiled *compiled = rs_compile_begin(subscription, generation);
	Writer *writer = palloc0(sizeof(Writer));
	const RsDefinition *definition = &writer->definition;
	ListCell *cell;

	writer->definition = derived->definition;
	compiled->methods = &methods;
	compiled->data = writer;
	compiled->settings = rs_derived_settings(subscription->id);
	compiled->target = definition->target;
	compiled->is_consistent = definition->is_consistent;
	compiled->has_partials = definition->partials != NULL && definition->partials->blocks != NIL;
	compiled->is_total = rs_is_total(derived);
	compiled->writes_sets = true;
	compiled->has_unstable_keys = has_unstable_keys(derived);
	compiled->clock = rs_compile_clock(derived);
	compiled->key = rs_key_codec_create(rs_key_columns(definition->view, definition->run_key));
	/*
	 * A run locks these before its snapshot, because a table that is rewritten after that looks
	 * empty.
	 */
	subscription->relations = list_concat_unique_oid(subscription->relations, derived->view->views);
	foreach (cell, lappend_oid(list_copy(derived->view->tables), definition->target))
		subscription->relations = list_concat_unique_oid(
			subscription->relations, find_all_inheritors(lfirst_oid(cell), NoLock, NULL));
	if (compiled->has_partials)
	{
		foreach (cell, definition->partials->blocks)
			rs_watch_relation(((RsBlock *) lfirst(cell))->relation);
		/* This only asks whether a partition is being detached.  The list is not needed. */
		foreach (cell, subscription->relations)
			(void) find_inheritance_children_extended(lfirst_oid(cell), false, NoLock,
													  &definition->partials->is_detaching, NULL);
	}
	foreach (cell, compiled->sources)
		rs_compile_changed_rows(lfirst(cell));
	foreach (cell, compiled->sources)
		rs_compile_mappings(compiled, definition, traced_source(derived, lfirst(cell)),
							lfirst(cell));
	choose_range_column(compiled, derived);
	writer->comparer =
		rs_comparer_create(definition, compiled->key->columns, has_mappings(derived));
	if (rs_is_in_place(definition))
		writer->one_row = rs_statement_of_tree(rs_select_end(rs_select_begin()), NULL, NULL);
	else
		build_statements(writer);
	return compiled;
}
