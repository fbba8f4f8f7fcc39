/*-------------------------------------------------------------------------
 *
 * trace.c
 *	  ruststream_internal.trace: return the mappings of all tables of a view.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "catalog/pg_type_d.h"
#include "funcapi.h"
#include "nodes/makefuncs.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"
#include "utils/tuplestore.h"

#include "backend/compat.h"
#include "backend/trace/trace.h"

/* With more combinations of choices than this, an occurrence is traced without making any. */
#define MAX_COMBINATIONS 64

static void
check_view(Oid view)
{
	if (get_rel_relkind(view) != RELKIND_VIEW)
		ereport(ERROR, errcode(ERRCODE_WRONG_OBJECT_TYPE),
				errmsg("\"%s\" is not a view",
					   DatumGetCString(DirectFunctionCall1(regclassout, ObjectIdGetDatum(view)))),
				errhint("Create a view with the query, and pass its name."));
	if (!rs_class_ownercheck(view, GetUserId()) &&
		pg_class_aclcheck(view, GetUserId(), ACL_SELECT) != ACLCHECK_OK)
		aclcheck_error(ACLCHECK_NO_PRIV, OBJECT_VIEW, get_rel_name(view));
}

/* Return a Var with the base type for each of these columns of a view. */
static List *
find_key(Oid view, ArrayType *names)
{
	ArrayIterator iterator = array_create_iterator(names, 0, NULL);
	List *key = NIL;
	Datum value;
	bool is_null;

	while (array_iterate(iterator, &value, &is_null))
	{
		const char *name = is_null ? "" : NameStr(*DatumGetName(value));
		AttrNumber number = get_attnum(view, name);
		Oid type;
		int32 typmod;
		Oid collation;

		if (number <= 0)
			ereport(ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
					errmsg("view \"%s\" has no column \"%s\"", get_rel_name(view), name),
					errhint("Name columns of the view in the key."));
		get_atttypetypmodcoll(view, number, &type, &typmod, &collation);
		key = lappend(key, makeVar(0, number, getBaseType(type), -1, collation, 0));
	}
	if (key == NIL)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE), errmsg("the key has no columns"),
				errhint("Name the columns that identify a row of the view."));
	return key;
}

static RsMapping *
map(const RsTree *tree, const RsPart *source, Oid view, List *key, RsChoices *choices)
{
	RsFacts *facts = rs_trace_facts(tree, source, key, choices);

	return rs_trace_mapping(facts, rs_trace_route(facts, key), view, key);
}

/* Return the mappings of an occurrence: one if that finds the key, or else one per choice. */
static List *
map_occurrence(const RsTree *tree, const RsPart *source, Oid view, List *key)
{
	RsMapping *single = map(tree, source, view, key, NULL);
	RsChoices choices = {NIL};
	List *mappings = NIL;

	if (single->reason == NULL)
		return list_make1(single);
	do
	{
		RsMapping *mapping = map(tree, source, view, key, &choices);

		if (mapping->query == NULL)
			return list_make1(single->query == NULL ? mapping : single);
		if (list_length(mappings) == MAX_COMBINATIONS)
			return list_make1(single);
		mappings = lappend(mappings, mapping);
	} while (rs_next_choices(&choices));
	return mappings;
}

/* Convert a list of OIDs, integers or names. */
static Datum
to_array(const List *list, Oid type)
{
	ArrayBuildState *array = initArrayResult(type, CurrentMemoryContext, false);
	ListCell *cell;

	foreach (cell, list)
	{
		Datum value;

		if (type == OIDOID)
			value = ObjectIdGetDatum(lfirst_oid(cell));
		else if (type == INT2OID)
			value = Int16GetDatum(lfirst_int(cell));
		else
			value = DirectFunctionCall1(namein, CStringGetDatum(lfirst(cell)));
		accumArrayResult(array, value, false, type, CurrentMemoryContext);
	}
	return makeArrayResult(array, CurrentMemoryContext);
}

static void
put_mapping(ReturnSetInfo *result, const RsMapping *mapping)
{
	Datum values[] = {ObjectIdGetDatum(mapping->source),
					  to_array(mapping->key_columns, NAMEOID),
					  CStringGetTextDatum(mapping->query ? mapping->query : ""),
					  CStringGetTextDatum(mapping->reason ? mapping->reason : ""),
					  to_array(mapping->read_tables, OIDOID),
					  to_array(mapping->read_columns, INT2OID)};
	bool nulls[lengthof(values)] = {false, false, mapping->query == NULL, mapping->reason == NULL};

	tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
}

PG_FUNCTION_INFO_V1(rs_sql_trace);
Datum
rs_sql_trace(PG_FUNCTION_ARGS)
{
	Oid view = PG_GETARG_OID(0);
	MemoryContext caller = CurrentMemoryContext;
	MemoryContext scratch =
		AllocSetContextCreate(caller, "ruststream trace", ALLOCSET_DEFAULT_SIZES);
	List *seen = NIL;
	const RsTree *tree;
	List *key;
	ListCell *part;
	ListCell *cell;

	check_view(view);
	tree = rs_trace_tree(view);
	key = find_key(view, PG_GETARG_ARRAYTYPE_P(1));
	InitMaterializedSRF(fcinfo, 0);
	foreach (part, tree->parts)
	{
		List *mappings;

		if (rs_trace_table(tree, ((RsPart *) lfirst(part))->id) == NULL)
			continue;
		MemoryContextSwitchTo(scratch);
		mappings = map_occurrence(tree, lfirst(part), view, key);
		MemoryContextSwitchTo(caller);
		foreach (cell, mappings)
		{
			const RsMapping *mapping = lfirst(cell);
			String *identity = makeString(psprintf(
				"%u %s", mapping->source, mapping->query ? mapping->query : mapping->reason));

			if (list_member(seen, identity))
				continue;
			seen = lappend(seen, identity);
			put_mapping((ReturnSetInfo *) fcinfo->resultinfo, mapping);
		}
		MemoryContextReset(scratch);
	}
	return (Datum) 0;
}
