/*-------------------------------------------------------------------------
 *
 * statement.c
 *	  Plan and execute a tree or a text, whose inputs are sets of rows.
 *
 * The server's plan cache takes only texts.  So a tree is prepared as an empty SELECT, and a hook
 * of the parser puts the tree in its place.  That happens again whenever a plan has become invalid.
 *
 * Nothing invalidates a plan if a table grows, and a plan for an empty table can be very slow for a
 * full one.  So a plan expires when it has run a hundred times as long as its first use took.
 *
 * The text of a run's statement begins with a label: a comment that names the target and the step.
 * Its query id is a hash of that text.  The server's own id would not do, because it is the same
 * for all empty SELECTs.  An id of the tree would vary with the NULLs of a key and with the form of
 * a lookup, and would keep an old name in pg_stat_statements after a rename.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/backend.h"
#include "derive/catalog/entrance.h"
#include "backend/compat.h"
#include "derive/query/query.h"

#include "common/hashfn.h"
#include "nodes/nodeFuncs.h"
#include "parser/analyze.h"
#include "rewrite/rewriteHandler.h"
#include "utils/backend_status.h"
#include "utils/memutils.h"
#include "utils/snapmgr.h"

#define PLAN_LIFETIME 100

/* The plan of a statement for inputs of one size class. */
typedef struct SizedPlan
{
	RsStatement *statement;
	SPIPlanPtr plan; /* NULL: not prepared */
	int64 credit;    /* the microseconds of execution until it expires */
} SizedPlan;

struct RsStatement
{
	const char *text;
	bool has_label;
	RsEdit edit;
	void *arg;
	bool may_need_fence; /* "arg" is a tree that has not been planned yet */
	TupleDesc inputs[RS_INPUTS];
	SizedPlan plans[RS_SIZE_CLASSES];
	MemoryContextCallback at_end;
};

const char *const rs_input_names[RS_INPUTS] = {RS_FIRST_INPUT, RS_SECOND_INPUT, "third",
											   "fourth",       "fifth",         "sixth"};

static post_parse_analyze_hook_type previous_hook;

int
rs_size_class(int64 rows)
{
	int class = 0;

	while (class < RS_SIZE_CLASSES - 1 && rows >= INT64CONST(4) << (2 * class))
		class ++;
	return class;
}

/* ------------------------------------------------------------------- labels */

static char *
label_for(const RsScope *scope, const char *step)
{
	return psprintf("/* ruststream %s: %s */", scope->subject, step);
}

static void
show_activity(const RsScope *scope, const char *text)
{
	if (scope->activity != NULL)
		pgstat_report_activity(STATE_RUNNING, text);
}

void
rs_scope_name(RsScope *scope, const char *subject, bool shows_activity)
{
	StringInfo safe = makeStringInfo();

	/* The server parses the label, so a name must neither end its comment nor begin another. */
	for (const char *next = subject; *next != '\0'; next++)
	{
		appendStringInfoChar(safe, *next);
		if ((next[0] == '*' && next[1] == '/') || (next[0] == '/' && next[1] == '*'))
			appendStringInfoChar(safe, ' ');
	}
	scope->subject = safe->data;
	if (shows_activity)
		scope->activity = label_for(scope, "run");
	show_activity(scope, scope->activity);
}

static void
add_label(const RsScope *scope, const char *step, RsStatement *statement)
{
	statement->text =
		MemoryContextStrdup(GetMemoryChunkContext(statement),
							psprintf("%s %s", label_for(scope, step), statement->text));
	statement->has_label = true;
}

static void
set_query_id(Query *query, const char *text)
{
	/* 0 would mean that it has none. */
	query->queryId = hash_bytes_extended((const unsigned char *) text, strlen(text), 0) | 1;
	/* Use the whole text.  From PostgreSQL 18 on, a statement begins after its leading comments. */
	query->stmt_location = 0;
	query->stmt_len = 0;
}

/* ------------------------------------------------------------------ parsing */

/* Our statements have no parameters.  The hook recognizes them by this function. */
static Node *
no_parameter(ParseState *state, ParamRef *reference)
{
	return NULL;
}

static void
set_up_parser(ParseState *state, void *sized)
{
	state->p_paramref_hook = no_parameter;
	state->p_ref_hook_state = sized;
}

static bool
estimate_inputs(Node *node, void *rows)
{
	if (node == NULL)
		return false;
	if (IsA(node, Query))
		return query_tree_walker((Query *) node, estimate_inputs, rows, QTW_EXAMINE_RTES_BEFORE);
	if (!IsA(node, RangeTblEntry))
		return expression_tree_walker(node, estimate_inputs, rows);
	if (((RangeTblEntry *) node)->rtekind == RTE_NAMEDTUPLESTORE)
		((RangeTblEntry *) node)->enrtuples = *(double *) rows;
	return false;
}

static void
edit_query(ParseState *state, Query *query, RsJumble jumble)
{
	if (state->p_paramref_hook == no_parameter)
	{
		const SizedPlan *sized = state->p_ref_hook_state;
		double rows = 1 << (2 * (sized - sized->statement->plans));
		bool computes_ids = query->queryId != 0;

		sized->statement->edit(query, sized->statement->arg);
		(void) estimate_inputs((Node *) query, &rows);
		if (computes_ids && sized->statement->has_label)
			set_query_id(query, state->p_sourcetext);
	}
	if (previous_hook != NULL)
		previous_hook(state, query, jumble);
}

void
rs_query_init(void)
{
	previous_hook = post_parse_analyze_hook;
	post_parse_analyze_hook = edit_query;
}

static void
replace_by_tree(Query *query, void *tree)
{
	*query = *(Query *) rs_copy_node(tree);
	AcquireRewriteLocks(query, true, false);
}

/* --------------------------------------------------------------- statements */

static void
forget_plan(SizedPlan *sized)
{
	if (sized->plan != NULL)
		SPI_freeplan(sized->plan);
	sized->plan = NULL;
}

static void
forget_plans(void *statement)
{
	for (int i = 0; i < RS_SIZE_CLASSES; i++)
		forget_plan(&((RsStatement *) statement)->plans[i]);
}

RsStatement *
rs_statement_of_text(const char *text, TupleDesc first, RsEdit edit, void *arg)
{
	RsStatement *statement = palloc(sizeof(RsStatement));

	*statement = (RsStatement){.text = text,
							   .edit = edit,
							   .arg = arg,
							   .inputs = {first},
							   .at_end = {.func = forget_plans, .arg = statement}};
	for (int i = 0; i < RS_SIZE_CLASSES; i++)
		statement->plans[i].statement = statement;
	MemoryContextRegisterResetCallback(CurrentMemoryContext, &statement->at_end);
	return statement;
}

RsStatement *
rs_statement_of_tree(Query *query, TupleDesc first, TupleDesc second)
{
	RsStatement *statement = rs_statement_of_text("SELECT", first, replace_by_tree, query);

	statement->inputs[1] = second;
	statement->may_need_fence = true;
	return statement;
}

RsStatement *
rs_statement_of_inputs(Query *query, const TupleDesc *inputs)
{
	RsStatement *statement = rs_statement_of_tree(query, NULL, NULL);

	memcpy(statement->inputs, inputs, sizeof(statement->inputs));
	return statement;
}

/* Connect to SPI, and let it find the inputs by their names.  An input may be NULL for planning. */
static void
connect_with_inputs(const RsStatement *statement, RsRows *const *inputs)
{
	rs_require_entrance();
	SPI_connect();
	for (int i = 0; i < RS_INPUTS; i++)
	{
		EphemeralNamedRelation input;

		if (statement->inputs[i] == NULL)
			continue;
		input = palloc0(sizeof(EphemeralNamedRelationData));
		input->md.name = (char *) rs_input_names[i];
		input->md.tupdesc = statement->inputs[i];
		input->md.enrtype = ENR_NAMED_TUPLESTORE;
		input->reldata = inputs[i] != NULL ? inputs[i]->store : NULL;
		SPI_register_relation(input);
	}
}

static SPIPlanPtr
prepare(SizedPlan *sized)
{
	SPIPlanPtr plan = SPI_prepare_params(sized->statement->text, set_up_parser, sized, 0);

	if (list_length(SPI_plan_get_plan_sources(plan)) != 1)
		ereport(ERROR, errcode(ERRCODE_SYNTAX_ERROR), errmsg("it is not a single statement"));
	return plan;
}

static int64
most_rows(RsRows *const *inputs)
{
	int64 rows = 0;

	for (int i = 0; i < RS_INPUTS; i++)
		rows = Max(rows, inputs[i] != NULL ? inputs[i]->count : 0);
	return rows;
}

/* Any execution may plan the statement again. */
static void
execute_plan(const RsStatement *statement, SPIPlanPtr plan, const SPIExecuteOptions *options)
{
	bool had_hashes = rs_plan_with_hashes(true);

	PG_TRY();
	{
		if (SPI_execute_plan_extended(plan, options) < 0)
			elog(ERROR, "could not execute \"%s\"", statement->text);
	}
	PG_FINALLY();
	{
		(void) rs_plan_with_hashes(had_hashes);
	}
	PG_END_TRY();
}

static void
execute(const RsScope *scope, const char *step, RsStatement *statement, RsRows *const *inputs,
		const SPIExecuteOptions *options)
{
	SizedPlan *sized = &statement->plans[rs_size_class(most_rows(inputs))];
	TimestampTz began = rs_steady_now();
	bool is_new = sized->plan == NULL || sized->credit < 0;

	if (!statement->has_label && scope->subject != NULL)
		add_label(scope, step, statement);
	rs_statement_settle(statement);
	connect_with_inputs(statement, inputs);
	if (is_new)
	{
		SPIPlanPtr plan = prepare(sized);

		forget_plan(sized);
		SPI_keepplan(plan);
		sized->plan = plan;
		sized->credit = -1;
	}
	/* This also clears the query id of the process, which the executor then sets. */
	show_activity(scope, statement->text);
	execute_plan(statement, sized->plan, options);
	show_activity(scope, scope->activity);
	SPI_finish();
	sized->credit += (rs_steady_now() - began) * (is_new ? PLAN_LIFETIME : -1);
}

typedef struct Receiver
{
	DestReceiver base;
	RsSink sink;
	void *arg;
} Receiver;

static bool
receive(TupleTableSlot *row, DestReceiver *self)
{
	((Receiver *) self)->sink(row, ((Receiver *) self)->arg);
	return true;
}

void
rs_statement_read_inputs(const RsScope *scope, const char *step, RsStatement *statement,
						 RsRows *const *inputs, RsSink sink, void *arg)
{
	Receiver receiver = {.base = *None_Receiver, .sink = sink, .arg = arg};
	SPIExecuteOptions options = {.read_only = true, .dest = &receiver.base};

	receiver.base.receiveSlot = receive;
	PushActiveSnapshot(scope->snapshot);
	execute(scope, step, statement, inputs, &options);
	PopActiveSnapshot();
}

void
rs_statement_read(const RsScope *scope, const char *step, RsStatement *statement, RsRows *first,
				  RsRows *second, RsSink sink, void *arg)
{
	rs_statement_read_inputs(scope, step, statement, (RsRows *[RS_INPUTS]){first, second}, sink,
							 arg);
}

void
rs_statement_write(const RsScope *scope, const char *step, RsStatement *statement, RsRows *first)
{
	PushActiveSnapshot(GetTransactionSnapshot());
	execute(scope, step, statement, (RsRows *[RS_INPUTS]){first},
			&(SPIExecuteOptions){.dest = None_Receiver});
	PopActiveSnapshot();
}

static CachedPlan *
cached_plan(SPIPlanPtr plan)
{
	bool had_hashes = rs_plan_with_hashes(true);
	CachedPlan *volatile cached = NULL;

	PG_TRY();
	{
		cached = SPI_plan_get_cached_plan(plan);
	}
	PG_FINALLY();
	{
		(void) rs_plan_with_hashes(had_hashes);
	}
	PG_END_TRY();
	return cached;
}

static PlannedStmt *
make_plan(RsStatement *statement, int64 rows)
{
	MemoryContext context = CurrentMemoryContext;
	PlannedStmt *planned;
	CachedPlan *cached;

	PushActiveSnapshot(GetTransactionSnapshot());
	connect_with_inputs(statement, (RsRows *[RS_INPUTS]){NULL});
	cached = cached_plan(prepare(&statement->plans[rs_size_class(rows)]));
	MemoryContextSwitchTo(context);
	planned = rs_copy_node(linitial(cached->stmt_list));
	ReleaseCachedPlan(cached, NULL);
	SPI_finish();
	PopActiveSnapshot();
	return planned;
}

PlannedStmt *
rs_statement_plan(RsStatement *statement, int64 rows)
{
	rs_statement_settle(statement);
	return make_plan(statement, rows);
}

/* ------------------------------------------------------------------- trials */

bool
rs_succeeds(void (*work)(void *arg), void *arg)
{
	MemoryContext context = CurrentMemoryContext;
	ResourceOwner owner = CurrentResourceOwner;
	ErrorData *volatile error = NULL;

	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(context);
	PG_TRY();
	{
		work(arg);
	}
	PG_CATCH();
	{
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
	}
	PG_END_TRY();
	RollbackAndReleaseCurrentSubTransaction();
	MemoryContextSwitchTo(context);
	CurrentResourceOwner = owner;
	if (error != NULL && (error->sqlerrcode == ERRCODE_LOCK_NOT_AVAILABLE ||
						  ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_TRANSACTION_ROLLBACK ||
						  ERRCODE_TO_CATEGORY(error->sqlerrcode) == ERRCODE_OPERATOR_INTERVENTION))
		ReThrowError(error);
	if (error != NULL)
		ereport(LOG_SERVER_ONLY, errcode(error->sqlerrcode),
				errmsg("ruststream gave up an estimate or a trial plan: %s", error->message));
	return error == NULL;
}

static void
try_plan(void *statement)
{
	(void) make_plan(statement, 1);
}

void
rs_statement_settle(RsStatement *statement)
{
	if (statement->may_need_fence && rs_has_full_join(statement->arg) &&
		!rs_succeeds(try_plan, statement))
		rs_fence(statement->arg);
	statement->may_need_fence = false;
}
