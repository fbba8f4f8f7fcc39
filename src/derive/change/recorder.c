/*-------------------------------------------------------------------------
 *
 * recorder.c
 *	  Find the columns that a subscription records of a table, and turn their values into text.
 *
 * A source's row stores its columns twice: by number, so that they can be renamed, and by name,
 * because a restored table may number its columns differently.  So may a partition.
 *
 * While the owner of a derived table lacks its privileges on a source, the source is lapsed.  Its
 * writers then record no value, but ask for a refresh, which runs when the privileges are back.
 * That request commits with the write.  So it does not matter whether any other session has seen
 * the lapse, or how late a writer notices its end.  A lapse without a write needs no refresh.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/change.h"
#include "backend/compat.h"
#include "backend/derive_methods.h"

#include "catalog/namespace.h"
#include "catalog/partition.h"
#include "catalog/pg_type.h"
#include "nodes/value.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/float.h"
#include "utils/guc.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/rel.h"

/* ------------------------------------------------------------------ columns */

List *
rs_table_and_ancestors(Oid relid)
{
	List *tables = list_make1_oid(relid);

	/* get_partition_ancestors would stop at a partition that is being detached concurrently. */
	while (get_rel_relispartition(llast_oid(tables)))
		tables = lappend_oid(tables, get_partition_parent(llast_oid(tables), true));
	return tables;
}

/*
 * Return the numbers in "table" of the columns that a source lists by name and by number.  A
 * dropped column has InvalidAttrNumber.
 */
static List *
find_columns(const RsRow *source, AttrNumber names, AttrNumber numbers, bool is_copied, Oid table)
{
	Oid relation = DatumGetObjectId(rs_row_get(source, RS_SOURCE_RELATION));
	AttrNumber stored = is_copied ? names : numbers;
	List *columns = NIL;
	ArrayIterator iterator;
	Datum element;
	bool isnull;

	if (rs_row_isnull(source, stored))
		return NIL;
	iterator = array_create_iterator(DatumGetArrayTypeP(rs_row_get(source, stored)), 0, NULL);
	while (array_iterate(iterator, &element, &isnull))
	{
		const char *name = NULL;
		AttrNumber number = InvalidAttrNumber;

		if (!isnull && is_copied)
			name = NameStr(*DatumGetName(element));
		else if (!isnull)
			name = get_attname(relation, DatumGetInt16(element), true);
		if (name != NULL)
			number = get_attnum(table, name);
		/* A system column, whose number is negative, counts as dropped. */
		columns = lappend_int(columns, Max(number, InvalidAttrNumber));
	}
	return columns;
}

/* Return true if the text of a type may depend on search_path or lc_monetary. */
static bool
uses_settings(Oid type)
{
	type = getBaseType(type);
	if (type_is_array(type))
		return uses_settings(get_element_type(type));
	if (type_is_multirange(type))
		return uses_settings(get_multirange_range(type));
	if (type_is_range(type))
		return uses_settings(get_range_subtype(type));
	switch (type)
	{
		case MONEYOID:
		case REGCLASSOID:
		case REGCOLLATIONOID:
		case REGCONFIGOID:
		case REGDICTIONARYOID:
		case REGOPERATOROID:
		case REGOPEROID:
		case REGPROCEDUREOID:
		case REGPROCOID:
		case REGTYPEOID:
			return true;
		default:
			return type_is_rowtype(type);
	}
}

/* Return the lc_monetary with which the runs of a subscription read values, or NULL. */
static char *
find_monetary(const RsRow *subscription)
{
	Datum name = CStringGetTextDatum("lc_monetary");
	Datum value;
	bool isnull;

	if (rs_row_isnull(subscription, RS_SUBSCRIPTION_SETTINGS))
		return NULL;
	value = jsonb_get_element(DatumGetJsonbP(rs_row_get(subscription, RS_SUBSCRIPTION_SETTINGS)),
							  &name, 1, &isnull, true);
	if (isnull)
		return NULL;
	return TextDatumGetCString(value);
}

/* Return the numbers of the watched columns in "table". */
static List *
find_watched(const RsRow *source, bool is_copied, Relation table)
{
	List *listed = find_columns(source, RS_SOURCE_WATCHED, RS_SOURCE_WATCHED_NUMBERS, is_copied,
								RelationGetRelid(table));
	List *watched = NIL;

	for (int number = 1; number <= RelationGetNumberOfAttributes(table); number++)
	{
		if (!TupleDescAttr(RelationGetDescr(table), number - 1)->attisdropped &&
			(rs_row_isnull(source, RS_SOURCE_WATCHED) || list_member_int(listed, number)))
			watched = lappend_int(watched, number);
	}
	return watched;
}

/* Return true if a role may see all changes of a source of derive.  check_access has the errors. */
static bool
may_see_changes(Oid role, Oid source)
{
	const AclMode needed = ACL_SELECT | ACL_TRIGGER;

	if (rs_has_policies_for(source, role))
		return false;
	return has_privs_of_role(role, rs_relation_owner(source)) ||
		   pg_class_aclmask(source, role, needed, ACLMASK_ALL) == needed;
}

RsRecorder *
rs_recorder_make(const RsRow *subscription, const RsRow *source, Relation table)
{
	Oid relation = DatumGetObjectId(rs_row_get(source, RS_SOURCE_RELATION));
	Oid owner = rs_subscription_owner(subscription);
	bool is_traced = DatumGetBool(rs_row_get(source, RS_SOURCE_IS_TRACED));
	bool is_copied = rs_subscription_is_copied(subscription);
	const RsRow *derived =
		rs_derived_row(DatumGetInt32(rs_row_get(subscription, RS_SUBSCRIPTION_ID)));
	RsRecorder *recorder;
	List *recorded;
	ListCell *cell;

	/* A newer version may expect other entries, so the write must fail instead of being lost. */
	rs_refuse_newer_version("ruststream");
	rs_refuse_newer_version(RS_DERIVE_EXTENSION);
	if (!is_traced && !has_privs_of_role(owner, rs_relation_owner(relation)))
		return NULL;
	recorded = find_columns(source, RS_SOURCE_RECORDED, RS_SOURCE_RECORDED_NUMBERS, is_copied,
							RelationGetRelid(table));
	recorder = palloc0(sizeof(RsRecorder));
	recorder->origin = (RsOrigin){
		.subscription = DatumGetInt32(rs_row_get(subscription, RS_SUBSCRIPTION_ID)),
		.source = DatumGetInt32(rs_row_get(source, RS_SOURCE_ID)),
		.holds_keys = rs_row_isnull(source, RS_SOURCE_KEY_QUERY) && !is_traced,
		.is_lapsed = is_traced && !may_see_changes(owner, relation),
		.is_signed = derived != NULL && DatumGetBool(rs_row_get(derived, RS_DERIVED_HAS_DELTAS)),
		/* An array cannot have empty rows, so a row without columns is one NULL. */
		.width = Max(list_length(recorded), 1),
		.log = get_relname_relid("change", get_namespace_oid(RS_INTERNAL_SCHEMA, false)),
	};
	recorder->watched = find_watched(source, is_copied, table);
	recorder->time_zone = pg_tzset(RS_TEXT_TIME_ZONE);
	recorder->monetary = find_monetary(subscription);
	recorder->columns = palloc0(sizeof(RsRecordedColumn) * recorder->origin.width);
	foreach (cell, recorded)
	{
		RsRecordedColumn *column = &recorder->columns[foreach_current_index(cell)];
		Oid type;

		column->number = lfirst_int(cell);
		if (column->number == InvalidAttrNumber)
			continue;
		type = TupleDescAttr(RelationGetDescr(table), column->number - 1)->atttypid;
		rs_text_form_for_output(&column->form, type);
		column->is_trimmed = recorder->origin.holds_keys && getBaseType(type) == BPCHAROID;
		recorder->uses_settings |= uses_settings(type);
	}
	return recorder;
}

/* Warn that a trigger records nothing, once per session and subscription. */
static void
warn_of_orphan(const char *subscription, Relation table, bool exists)
{
	static List *warned = NIL;
	MemoryContext save;

	if (list_member(warned, makeString(pstrdup(subscription))))
		return;
	save = MemoryContextSwitchTo(TopMemoryContext);
	warned = lappend(warned, makeString(pstrdup(subscription)));
	MemoryContextSwitchTo(save);
	ereport(WARNING, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("changes of table %s are not recorded for subscription \"%s\"",
				   rs_relation_label(RelationGetRelid(table)), subscription),
			exists ? errdetail("The subscription does not follow the table.")
				   : errdetail("The subscription does not exist, as after a schema-only restore."),
			errhint("Call ruststream.derive or ruststream.on_change again, or drop the trigger. In "
					"the original database, ruststream.definitions() returns the calls."));
}

/* Return true if a subscription's triggers on one of these tables wait to be dropped. */
static bool
is_retired(const char *subscription, const List *tables)
{
	ListCell *table;
	ListCell *row;

	foreach (table, tables)
	{
		foreach (row, rs_pending_rows_of_table(lfirst_oid(table)))
		{
			const char *name = TextDatumGetCString(rs_row_get(lfirst(row), RS_PENDING_NAME));

			if (strcmp(name, subscription) == 0)
				return true;
		}
	}
	return false;
}

RsRecorder *
rs_recorder_find(const char *subscription, Relation table, bool warns)
{
	RsRow *row = rs_subscription_row_for_writer(subscription);
	List *tables = rs_table_and_ancestors(RelationGetRelid(table));
	List *sources = NIL;
	ListCell *cell;

	/* The caller may cache the result, which DDL on any of these tables must invalidate. */
	foreach (cell, tables)
		rs_watch_relation(lfirst_oid(cell));
	if (row != NULL)
		sources = rs_source_rows(DatumGetInt32(rs_row_get(row, RS_SUBSCRIPTION_ID)));
	foreach (cell, sources)
	{
		if (list_member_oid(tables, DatumGetObjectId(rs_row_get(lfirst(cell), RS_SOURCE_RELATION))))
			return rs_recorder_make(row, lfirst(cell), table);
	}
	if (warns && !is_retired(subscription, tables))
		warn_of_orphan(subscription, table, row != NULL);
	return NULL;
}

List *
rs_recorders_of_matview(Relation view)
{
	List *recorders = NIL;
	ListCell *cell;

	foreach (cell, rs_source_rows_of_table(RelationGetRelid(view)))
	{
		const RsRow *subscription = rs_subscription_row_for_writer_by_id(
			DatumGetInt32(rs_row_get(lfirst(cell), RS_SOURCE_SUBSCRIPTION_ID)));
		RsRecorder *recorder;

		if (subscription == NULL)
			continue;
		recorder = rs_recorder_make(subscription, lfirst(cell), view);
		if (recorder != NULL)
			recorders = lappend(recorders, recorder);
	}
	return recorders;
}

/* ------------------------------------------------------------------- values */

/* Append the values of a row to "text".  Return false if one of them is NULL. */
static bool
append_values(const RsRecorder *recorder, TupleTableSlot *row, StringInfo text)
{
	bool is_complete = true;

	for (int i = 0; i < recorder->origin.width; i++)
	{
		RsRecordedColumn *column = &recorder->columns[i];
		bool isnull = true;
		Datum value = 0;

		if (column->number != InvalidAttrNumber)
			value = slot_getattr(row, column->number, &isnull);
		if (isnull)
		{
			appendStringInfoCharMacro(text, RS_VALUE_NULL);
			is_complete = false;
			continue;
		}
		appendStringInfoCharMacro(text, RS_VALUE_TEXT);
		appendStringInfoString(text, rs_value_to_text(&column->form, value));
		/* At the latest, this stops at RS_VALUE_TEXT. */
		while (column->is_trimmed && text->data[text->len - 1] == ' ')
			text->len--;
		appendStringInfoCharMacro(text, '\0');
	}
	return is_complete;
}

/*
 * Do the same with the settings of rs_use_portable_styles, which give a text the same meaning in
 * every session.  This assigns the variables, because changing the settings would cost more than
 * the rest of the trigger.
 */
static bool
append_portable_values(const RsRecorder *recorder, TupleTableSlot *row, StringInfo text)
{
	int date_style = DateStyle;
	int interval_style = IntervalStyle;
	int float_digits = extra_float_digits;
	pg_tz *time_zone = session_timezone;
	bool is_complete;

	/* The input function misreads or refuses the offset of a zone that is very far away. */
	session_timezone = recorder->time_zone;
	DateStyle = USE_ISO_DATES;
	IntervalStyle = INTSTYLE_POSTGRES;
	extra_float_digits = 1;
	PG_TRY();
	{
		is_complete = append_values(recorder, row, text);
	}
	PG_FINALLY();
	{
		session_timezone = time_zone;
		DateStyle = date_style;
		IntervalStyle = interval_style;
		extra_float_digits = float_digits;
	}
	PG_END_TRY();
	return is_complete;
}

/*
 * Return true if a function has changed a key of its own run.  Recording that could go on forever.
 */
static bool
is_own_change(const RsOrigin *origin, const StringInfoData *key)
{
	const RsWriter *run = rs_writing_run;

	return run != NULL && run->subscription == origin->subscription &&
		   run->width == origin->width && run->is_being_written != NULL &&
		   run->is_being_written(key->data, run->arg);
}

void
rs_record_row(const RsRecorder *recorder, TupleTableSlot *row, RsRowKind kind)
{
	int nest_level = 0;
	StringInfoData text;
	bool is_complete;

	if (kind == RS_ROW_OLD && RS_DEFECT("record_no_old_row"))
		return;
	if (recorder->origin.is_lapsed)
	{
		rs_buffer_add_refresh(&recorder->origin);
		return;
	}
	if (recorder->uses_settings)
	{
		nest_level = NewGUCNestLevel();
		rs_ignore_search_path();
		/* If this server lacks the locale, runs fail, but the writer must not. */
		if (recorder->monetary != NULL &&
			strcmp(recorder->monetary, GetConfigOption("lc_monetary", false, false)) != 0)
			(void) set_config_option("lc_monetary", recorder->monetary, PGC_USERSET, PGC_S_SESSION,
									 GUC_ACTION_SAVE, true, DEBUG1, false);
	}
	initStringInfo(&text);
	is_complete = append_portable_values(recorder, row, &text);
	if (nest_level > 0)
		AtEOXact_GUC(true, nest_level);
	/* A function is not called for a key with NULL, so such a key needs no entry. */
	if (recorder->origin.holds_keys && (!is_complete || is_own_change(&recorder->origin, &text)))
		return;
	rs_buffer_add(&recorder->origin, &text, kind);
}
