/*-------------------------------------------------------------------------
 *
 * function.c
 *	  Compile a subscription of on_change, and call its function.
 *
 * The function's arguments define the key.  It takes either one key per call, or one array per
 * column with all keys of a write.  We do not know which tables it writes.  So a refresh can list
 * only the keys that the sources have now, and not those that have vanished.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/citus_commit.h"
#include "backend/catalog/own_statement.h"
#include "derive/change/steps.h"
#include "backend/compat.h"

#include "executor/executor.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/lsyscache.h"
#include "utils/snapmgr.h"

/* --------------------------------------------------------------------- keys */

RsCodec *
rs_key_of_function(Oid function)
{
	List *values = NIL;
	Oid *types;
	int count;

	(void) get_func_signature(function, &types, &count);
	for (int i = 0; i < count; i++)
	{
		Oid element = get_base_element_type(types[i]);
		Oid type = getBaseType(OidIsValid(element) ? element : types[i]);

		values = lappend(values, makeNullConst(type, -1, get_typcollation(type)));
	}
	return rs_key_codec_create(rs_columns_like(values));
}

static void
map(RsRun *run, const RsSource *source, RsRows *changed, RsRows *keys)
{
	rs_key_query_run(&run->scope, source->mapping, changed, keys);
}

/* Add the keys of the present rows of all sources, as if each row in the range had changed. */
static void
list_range(RsRun *run, RsRange range, RsRows *keys)
{
	int nest_level = NewGUCNestLevel();
	ListCell *cell;

	rs_use_plain_queries();
	foreach (cell, run->compiled->sources)
		rs_try_map_table(run, lfirst(cell), range, keys);
	AtEOXact_GUC(false, nest_level);
}

/* ----------------------------------------------------------------- the call */

/* Return the call of a function.  Its parameters are the columns of a key, or arrays of them. */
static Expr *
build_call(Oid function, const RsCompiled *compiled)
{
	List *arguments = NIL;
	Oid collation = InvalidOid;
	Oid *types;
	int count;
	Oid result = get_func_signature(function, &types, &count);

	for (int i = 0; i < count; i++)
	{
		Form_pg_attribute column = TupleDescAttr(compiled->key->columns, i);
		Param *parameter = makeNode(Param);

		parameter->paramkind = PARAM_EXTERN;
		parameter->paramid = i + 1;
		parameter->paramtype = column->atttypid;
		if (compiled->writes_sets)
			parameter->paramtype = get_array_type(column->atttypid);
		parameter->paramtypmod = -1;
		parameter->paramcollid = column->attcollation;
		if (!OidIsValid(collation))
			collation = column->attcollation;
		arguments = lappend(arguments, rs_cast((Node *) parameter, types[i]));
	}
	return (Expr *) makeFuncExpr(function, result, arguments, InvalidOid, collation,
								 COERCE_EXPLICIT_CALL);
}

/* Call the function once, in a new snapshot that shows the effects of the previous call. */
static void
evaluate(ExprState *call, ExprContext *context)
{
	bool isnull;

	CommandCounterIncrement();
	/* Nothing locks a function, and its call for the previous key may even have dropped it. */
	rs_require_same(OidIsValid(rs_function_owner(castNode(FuncExpr, call->expr)->funcid)),
					"of the function");
	PushActiveSnapshot(GetTransactionSnapshot());
	(void) ExecEvalExprSwitchContext(call, context, &isnull);
	PopActiveSnapshot();
	ResetExprContext(context);
}

static Datum
array_of_column(RsRows *keys, int column)
{
	Oid type = TupleDescAttr(keys->columns, column)->atttypid;
	ArrayBuildState *array = initArrayResult(type, CurrentMemoryContext, false);

	/* rs_distinct_keys has removed the keys that contain NULL. */
	rs_each_stored_row (key, keys)
		accumArrayResult(array, key->tts_values[column], false, type, CurrentMemoryContext);
	return makeArrayResult(array, CurrentMemoryContext);
}

static void
write_keys(RsRun *run, RsRows *keys)
{
	const RsCompiled *compiled = run->compiled;
	ExprState *call = ExecInitExpr(compiled->data, NULL);
	ExprContext *context = CreateStandaloneExprContext();
	ParamListInfo parameters = makeParamList(keys->columns->natts);

	context->ecxt_param_list_info = parameters;
	for (int i = 0; i < parameters->numParams; i++)
	{
		Oid type = TupleDescAttr(keys->columns, i)->atttypid;

		parameters->params[i] = (ParamExternData){.ptype = type};
		if (compiled->writes_sets)
			parameters->params[i] =
				(ParamExternData){.value = array_of_column(keys, i), .ptype = get_array_type(type)};
	}
	/* A function that publishes tasks can then give them a low priority. */
	if (run->is_bulk)
		(void) set_config_option("ruststream_session.bulk", "on", PGC_USERSET, PGC_S_SESSION,
								 GUC_ACTION_SAVE, true, 0, false);
	rs_fence_commit();
	rs_begin_writes();
	if (compiled->writes_sets)
		evaluate(call, context);
	else
	{
		/* Use a copy, because the trigger of a source reads the keys during a call. */
		const RsKeySet *set = rs_key_set_create(keys);

		for (int64 key = 0; key < set->count; key++)
		{
			for (int i = 0; i < set->width; i++)
				parameters->params[i].value = set->values[key * set->width + i].value;
			evaluate(call, context);
		}
	}
	rs_end_writes();
	FreeExprContext(context, true);
}

/* ---------------------------------------------------------------- compiling */

static const RsMethods methods = {.map = map,
								  .write_keys = write_keys,
								  .list_range = list_range,
								  .first_batch = 10,
								  .largest_batch = 1000};

/*
 * Give a source its key query, and a codec for the rows of "changed".  That relation lacks the
 * dropped columns of the table, so the recorded columns are found by name.
 */
static void
compile_key_query(const RsCompiled *compiled, RsSource *source, const char *text)
{
	TupleDesc changed = rs_changed_columns(source->relation);
	List *positions = NIL;
	ListCell *cell;

	foreach (cell, source->recorded)
		positions = lappend_int(
			positions,
			SPI_fnumber(changed, get_attname(source->relation, lfirst_int(cell), false)));
	source->codec = rs_codec_create(changed, positions);
	source->mapping = rs_key_query_create(text, changed, compiled->key->columns);
}

/* Return the columns that give the ends of ranges, if each source has one. */
static List *
find_range_columns(const RsCompiled *compiled)
{
	List *columns = NIL;
	ListCell *cell;

	foreach (cell, compiled->sources)
	{
		const RsSource *source = lfirst(cell);
		RsKeyColumn *column = palloc(sizeof(RsKeyColumn));

		/* With a key query, a range of keys is no range of the source's rows. */
		if (source->codec != compiled->key)
			return NIL;
		*column = (RsKeyColumn){source->relation, linitial_int(source->recorded)};
		if (!rs_begins_index(column->relation, column->number,
							 TupleDescAttr(compiled->key->columns, 0)))
			return NIL;
		columns = lappend(columns, column);
	}
	return columns;
}

RsCompiled *
rs_compile_function(const RsSubscription *subscription, uint64 generation)
{
	Oid function = subscription->handler.function;
	RsCompiled *compiled = rs_compile_begin(subscription, generation);
	ListCell *cell;
	Oid *types;
	int count;

	/* If the function was dropped during this load, the next load finds its successor. */
	rs_require_same(OidIsValid(rs_function_owner(function)), subscription->handler.name);
	(void) get_func_signature(function, &types, &count);
	compiled->methods = &methods;
	compiled->key = rs_key_of_function(function);
	compiled->writes_sets = OidIsValid(get_base_element_type(types[0]));
	compiled->data = build_call(function, compiled);
	foreach (cell, compiled->sources)
	{
		RsSource *source = lfirst(cell);

		source->codec = compiled->key;
		if (source->key_query != NULL)
			compile_key_query(compiled, source, source->key_query);
	}
	compiled->range_columns = find_range_columns(compiled);
	return compiled;
}
