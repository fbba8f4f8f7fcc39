/*-------------------------------------------------------------------------
 *
 * map.c
 *	  Read the entries of the log, and map their rows to keys.
 *
 * Reading only sorts the entries by source, and keeps their texts.  Decoding and mapping can fail,
 * so they come later, in a subtransaction per group of entries.  try_map decides what an error
 * means.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/change.h"
#include "derive/change/steps.h"
#include "backend/compat.h"

#include "catalog/pg_type_d.h"
#include "common/hashfn.h"
#include "nodes/makefuncs.h"
#include "parser/parsetree.h"
#include "storage/lmgr.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/datum.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

/* The columns of RsChanges.entries.  An entry has either values or a table. */
enum
{
	VALUES,
	HAS_OLD,
	TABLE,
	NATTS
};

static const RsSource *
find_source(const RsCompiled *compiled, int32 id)
{
	ListCell *cell;

	foreach (cell, compiled->sources)
	{
		if (((RsSource *) lfirst(cell))->id == id)
			return lfirst(cell);
	}
	return NULL;
}

/* ------------------------------------------------------------------ reading */

static RsChanges *
create_changes(RsRun *run, const RsSource *source, bool is_bulk)
{
	static const Oid types[NATTS] = {TEXTARRAYOID, BOOLOID, OIDOID};
	TupleDesc columns = CreateTemplateTupleDesc(NATTS);
	RsChanges *changes = palloc(sizeof(RsChanges));

	for (int i = 0; i < NATTS; i++)
		TupleDescInitEntry(columns, i + 1, NULL, types[i], -1, 0);
	rs_finish_columns(columns);
	*changes = (RsChanges){source, is_bulk, rs_rows_create(&run->scope, columns)};
	return changes;
}

/* Add an entry.  If "texts" is 0, it stands for the rows of a partition, or else of the source. */
static void
add_entry(RsChanges *changes, Datum texts, bool has_old, Oid part)
{
	Oid table = part;

	if (!OidIsValid(part) && changes->source != NULL)
		table = changes->source->relation;
	rs_rows_add_values(changes->entries,
					   (Datum[NATTS]){texts, BoolGetDatum(has_old), ObjectIdGetDatum(table)},
					   (bool[NATTS]){[VALUES] = texts == 0});
	changes->has_old |= has_old;
}

static RsChanges *
changes_for(RsRun *run, const RsSource *source, bool is_bulk)
{
	ListCell *cell;

	foreach (cell, run->changes)
	{
		RsChanges *changes = lfirst(cell);

		if (changes->source == source && changes->is_bulk == is_bulk)
			return changes;
	}
	run->changes = lappend(run->changes, create_changes(run, source, is_bulk));
	return llast(run->changes);
}

typedef struct Reading
{
	RsRun *run;
	RsConsumed consumed;
} Reading;

/* Add an entry to the summary, and its rows to run->changes.  Never ends the search. */
static bool
read_entry(const RsLogEntry *entry, void *arg)
{
	RsRun *run = ((Reading *) arg)->run;
	RsConsumed *consumed = &((Reading *) arg)->consumed;
	const RsSource *source = find_source(run->compiled, entry->source);

	run->changed_rows += entry->rows;
	run->is_requested |= rs_is_request(entry);
	consumed->origin_xid = rs_older_xid(consumed->origin_xid, entry->origin_xid);
	consumed->oldest = Min(consumed->oldest, entry->at);
	consumed->has_gap |= entry->kind != RS_ENTRY_ROWS || source == NULL;
	if (entry->kind == RS_ENTRY_REFRESH)
	{
		consumed->wants_all = true;
		rs_note_reason(run, rs_reason_of(entry));
	}
	else if (entry->kind == RS_ENTRY_KEYS)
		add_entry(changes_for(run, NULL, entry->is_bulk), entry->values, false, InvalidOid);
	/* A definition that removes or replaces a source asks for a refresh, if that is necessary. */
	else if (source != NULL)
	{
		Datum texts = 0;

		if (entry->kind == RS_ENTRY_ROWS)
			texts = entry->values;
		consumed->wants_all |= source->is_untraced;
		consumed->has_untraced |= source->is_untraced;
		add_entry(changes_for(run, source, entry->is_bulk), texts, entry->has_old, entry->part);
	}
	return true;
}

RsConsumed
rs_read_changes(RsRun *run, bool deletes)
{
	const RsCompiled *compiled = run->compiled;
	RsLogSearch search = {compiled->subscription->id, run->scope.snapshot, compiled->horizon,
						  deletes};
	Reading reading = {run, {.oldest = DT_NOEND}};
	ListCell *cell;

	run->changes = NIL;
	reading.consumed.entries = rs_log_read(&search, read_entry, &reading);
	run->entries = reading.consumed.entries;
	foreach (cell, run->changes)
		((RsChanges *) lfirst(cell))->skips_tables = reading.consumed.wants_all;
	return reading.consumed;
}

/* ------------------------------------------------------------------ mapping */

/* Add the present rows of a source or of one of its partitions.  A range needs a source of keys. */
static void
read_table(RsRun *run, const RsSource *source, Oid table, RsRange range, RsRows *rows)
{
	TupleDesc columns = source->codec->columns;
	RsSelect *select;
	Query *query;
	int item;

	/* The partition may have been dropped or detached since.  A pending DETACH still counts. */
	LockRelationOid(table, AccessShareLock);
	if (!list_member_oid(rs_table_and_ancestors(table), source->relation))
		return;
	select = rs_select_begin();
	item = rs_from_relation(select, table, true);
	/* Select the same values that the trigger would record, and NULL for other columns. */
	for (int i = 0; i < columns->natts; i++)
	{
		Form_pg_attribute column = TupleDescAttr(columns, i);
		Node *value = (Node *) makeNullConst(column->atttypid, -1, column->attcollation);
		ListCell *recorded;
		ListCell *position;

		forboth(recorded, source->recorded, position, source->codec->positions)
		{
			/* A partition may number its columns differently. */
			if (lfirst_int(position) == i + 1)
				value = rs_column(
					select, item,
					get_attnum(table, get_attname(source->relation, lfirst_int(recorded), false)));
		}
		if (source->codec == run->compiled->key && i == range.column)
			rs_select_range(select, value, range);
		rs_select_value(select, rs_cast(value, column->atttypid));
	}
	query = rs_select_end(select);
	/* A GRANT on the source lets a view read the rows of its partitions, but not name them. */
	if (OidIsValid(run->compiled->target) && table != source->relation && !rs_owns_table(table))
	{
		rs_check_right(GetUserId(), source->relation, ACL_SELECT, "SELECT", "SELECT");
		rs_checked_role(query, rt_fetch(item, query->rtable)) = rs_relation_owner(table);
	}
	rs_statement_read(&run->scope, "read a source", rs_statement_of_tree(query, NULL, NULL), NULL,
					  NULL, rs_rows_add, rows);
}

typedef struct Mapping
{
	const RsChanges *changes;
	RsRange range;
	RsRows *keys;
	bool is_decoding; /* after an error: rs_decode has raised it */
	RsRows *changed;
} Mapping;

static void
call_method(RsRun *run, void *arg)
{
	Mapping *mapping = arg;

	run->compiled->methods->map(run, mapping->changes->source, mapping->changed, mapping->keys);
}

/*
 * Decode the entries of a Mapping, and add their keys.  All rows go through one call of the method.
 * Rows that are keys already need no call.
 */
static void
map(RsRun *run, void *arg)
{
	Mapping *mapping = arg;
	const RsSource *source = mapping->changes->source;
	const RsCodec *codec = source != NULL ? source->codec : run->compiled->key;
	bool holds_keys = codec == run->compiled->key;
	RsRows *changed;

	/* read_entry has asked for all keys instead. */
	if (source != NULL && source->is_untraced)
		return;
	if (holds_keys)
		changed = mapping->keys;
	else
		changed = rs_rows_create(&run->scope, codec->columns);
	rs_each_stored_row (entry, mapping->changes->entries)
	{
		mapping->is_decoding = !entry->tts_isnull[VALUES];
		if (mapping->is_decoding)
			rs_decode(codec, entry->tts_values[VALUES], changed);
		else if (source != NULL && !mapping->changes->skips_tables)
			read_table(run, source, DatumGetObjectId(entry->tts_values[TABLE]), mapping->range,
					   changed);
	}
	mapping->is_decoding = false;
	if (holds_keys)
		return;
	mapping->changed = changed;
	if (changed->count > 0)
		rs_take_shortcut(run, call_method, mapping);
	rs_rows_free(changed);
}

RsRows *
rs_distinct_keys(const RsRun *run, List *inputs)
{
	if (OidIsValid(run->compiled->target))
		return rs_rows_distinct(&run->scope, run->compiled->key->columns, inputs);
	return rs_rows_distinct_complete(&run->scope, run->compiled->key->columns, inputs);
}

void
rs_map_changes(RsRun *run, const RsChanges *changes, RsRows *keys)
{
	map(run, &(Mapping){.changes = changes, .keys = keys});
}

RsRows *
rs_changed_rows(RsRun *run, const RsSource *source, bool has_old)
{
	RsRows *rows = NULL;
	ListCell *cell;

	foreach (cell, run->changes)
	{
		RsChanges *changes = lfirst(cell);

		if (changes->source != source)
			continue;
		rs_each_stored_row (entry, changes->entries)
		{
			if (DatumGetBool(entry->tts_values[HAS_OLD]) != has_old || entry->tts_isnull[VALUES])
				continue;
			if (rows == NULL)
				rows = rs_rows_create(&run->scope, source->codec->columns);
			rs_decode(source->codec, entry->tts_values[VALUES], rows);
		}
	}
	return rows;
}

RsRows *
rs_old_rows(RsRun *run, const RsSource *source)
{
	ListCell *cell;

	foreach (cell, run->changes)
	{
		RsChanges *changes = lfirst(cell);

		if (changes->source != source || !changes->has_old)
			continue;
		/* The first group of the source that has old rows caches those of all its groups. */
		if (changes->old_rows == NULL)
			changes->old_rows = rs_changed_rows(run, source, true);
		return changes->old_rows;
	}
	return NULL;
}

/* ----------------------------------------------------------------- failures */

/* The number of rows that join the set together after an error. */
#define ROWS_PER_HALVING 1000

/* Return a waiting item for one recorded row, or for a whole table if "texts" is 0. */
static RsWaitingKey *
create_item(const RsSource *source, RsTries tries, Oid table, Datum texts)
{
	RsWaitingKey *item = palloc(sizeof(RsWaitingKey));

	*item = (RsWaitingKey){.tries = tries, .source = source->id, .texts = texts};
	if (texts != 0)
		item->hash = datum_image_hash(texts, false, -1);
	else
	{
		item->hash = table;
		if (table != source->relation)
			item->part = table;
	}
	return item;
}

/*
 * Let the rows of a failed mapping wait, so that later runs find those that have caused the error.
 */
static void
isolate(RsRun *run, const RsChanges *changes, RsTries tries, const ErrorData *error)
{
	MemoryContext context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream rows", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	TupleTableSlot *entry = rs_rows_first(changes->entries);
	List *items = NIL;

	Assert(changes->source != NULL);
	while (entry != NULL)
	{
		if (entry->tts_isnull[VALUES])
			items = lappend(items, create_item(changes->source, tries,
											   DatumGetObjectId(entry->tts_values[TABLE]), 0));
		else
		{
			ArrayIterator rows =
				array_create_iterator(DatumGetArrayTypeP(entry->tts_values[VALUES]), 1, NULL);
			Datum row;
			bool isnull;

			while (array_iterate(rows, &row, &isnull))
				items = lappend(items, create_item(changes->source, tries, InvalidOid, row));
		}
		entry = rs_rows_next(changes->entries);
		if (entry == NULL || list_length(items) >= ROWS_PER_HALVING)
		{
			rs_waiting_put_back(run, items, error);
			MemoryContextReset(context);
			items = NIL;
		}
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
}

/*
 * Return true if an error of rs_decode is permanent, so that the values must be discarded.  An
 * unknown name, as in a regclass, may come back, so the rows of a source wait for it.
 */
static bool
is_unreadable(const RsChanges *changes, const ErrorData *error)
{
	int category = ERRCODE_TO_CATEGORY(error->sqlerrcode);

	return category == ERRCODE_DATA_EXCEPTION ||
		   category == ERRCODE_INTEGRITY_CONSTRAINT_VIOLATION ||
		   (category == ERRCODE_SYNTAX_ERROR_OR_ACCESS_RULE_VIOLATION && changes->source == NULL);
}

/*
 * Map in a subtransaction.  After any error, set mapping->keys to NULL.
 *
 * Return the error if the rows should be tried again.  That happens only for on_change, where no
 * refresh could find the keys of deleted rows.  A derived table has the fallback instead.
 */
static ErrorData *
try_map(RsRun *run, Mapping *mapping)
{
	const RsCompiled *compiled = run->compiled;
	ErrorData *error;

	mapping->keys = rs_rows_create(&run->scope, compiled->key->columns);
	error = rs_attempt(run, map, mapping);
	if (error == NULL)
		return NULL;
	mapping->keys = NULL;
	/* If DDL has caused the error, the rows are not to blame. */
	rs_require_current(run);
	if (mapping->is_decoding && is_unreadable(mapping->changes, error))
	{
		rs_report_unreadable(run);
		return NULL;
	}
	if (mapping->changes->source == NULL)
		ReThrowError(error);
	if (!OidIsValid(compiled->target))
		return error;
	/* Repeating the run is cheaper than a refresh.  The abort restores the entries. */
	if (rs_is_conflict(error))
		ReThrowError(error);
	run->mapping_error = error;
	return NULL;
}

RsRows *
rs_try_map_changes(RsRun *run, const RsChanges *changes, const RsConsumed *consumed)
{
	Mapping mapping = {.changes = changes};
	ErrorData *error = try_map(run, &mapping);

	if (error != NULL)
		isolate(run, changes,
				(RsTries){.origin_xid = consumed->origin_xid, .since = consumed->oldest}, error);
	if (mapping.keys == NULL)
		return NULL;
	return rs_distinct_keys(run, list_make1(mapping.keys));
}

void
rs_try_map_table(RsRun *run, const RsSource *source, RsRange range, RsRows *keys)
{
	const RsRefresh *refresh = &run->progress.refresh;
	RsChanges *changes = create_changes(run, source, true);
	Mapping mapping = {.changes = changes, .range = range};
	ErrorData *error;

	add_entry(changes, 0, false, InvalidOid);
	error = try_map(run, &mapping);
	if (error != NULL)
		isolate(run, changes, (RsTries){.origin_xid = refresh->origin_xid, .since = refresh->since},
				error);
	if (mapping.keys == NULL)
		return;
	rs_each_stored_row (key, mapping.keys)
		rs_rows_add(key, keys);
}

RsRows *
rs_try_map_waiting(RsRun *run, List *items)
{
	int32 id = ((RsWaitingKey *) linitial(items))->source;
	RsChanges *changes = create_changes(run, find_source(run->compiled, id), false);
	Mapping mapping = {.changes = changes};
	ErrorData *error;
	ListCell *cell;

	/* The source has been removed or replaced since, so discard its rows. */
	if (id != 0 && changes->source == NULL)
		return NULL;
	foreach (cell, items)
		add_entry(changes, ((RsWaitingKey *) lfirst(cell))->texts, false,
				  ((RsWaitingKey *) lfirst(cell))->part);
	error = try_map(run, &mapping);
	if (error != NULL)
		rs_waiting_put_back(run, items, error);
	if (mapping.keys == NULL)
		return NULL;
	return rs_distinct_keys(run, list_make1(mapping.keys));
}
