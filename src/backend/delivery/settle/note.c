/*-------------------------------------------------------------------------
 *
 * note.c
 *	  Finish or move a row with as much of our note as its headers can take.
 *
 * A constraint or a trigger can refuse the headers that origin.c adds.  The task must still become
 * dead, so the statement is repeated with a brief note, and then without any.
 *
 * Twin: src/sql/plain/delivery/settle/note.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/settle/settle.h"
#include "backend/subtransaction.h"

#include "utils/builtins.h"

/* One try of a delivery's statement. */
typedef struct Statement
{
	const RsDelivery *delivery;
	const RsValues *values;
	int64 changed;
} Statement;

static bool
execute_statement(void *arg)
{
	Statement *statement = arg;
	const RsDelivery *delivery = statement->delivery;

	statement->changed =
		rs_execute(delivery->engine->plans, delivery->settlement.operation, statement->values);
	return true;
}

/* Execute the statement below a savepoint.  Return -1 if it fails for a lasting reason. */
static int64
try_statement(const RsDelivery *delivery, const RsValues *values)
{
	Statement statement = {.delivery = delivery, .values = values};
	ErrorData *error = rs_in_subtransaction(execute_statement, &statement);

	if (error == NULL)
		return statement.changed;
	if (rs_may_be_temporary(error))
		ReThrowError(error);
	FreeErrorData(error);
	return -1;
}

/* Set :origin, which is NULL if a row that stays in place has no reason. */
static void
set_note(const RsDelivery *delivery, RsValues *values, bool is_brief)
{
	TimestampTz now = DatumGetTimestampTz(values->value[RS_PARAM_NOW]);

	if (delivery->settlement.operation == RS_OP_END)
		rs_end_values(delivery, values, is_brief);
	else
		rs_value_set(values, RS_PARAM_ORIGIN, rs_origin(delivery, now, is_brief));
}

int64
rs_execute_with_note(const RsDelivery *delivery, RsValues *values)
{
	RsEngine *engine = delivery->engine;
	int64 changed;

	set_note(delivery, values, /* is_brief */ false);
	/* A discard without a reason adds nothing, so it needs no savepoint. */
	if (engine->subscription->queue.attnum[RS_ROLE_HEADERS] == 0 ||
		(values->isnull[RS_PARAM_ORIGIN] && delivery->settlement.outcome == RS_OUTCOME_DISCARD))
		return rs_execute(engine->plans, delivery->settlement.operation, values);
	changed = try_statement(delivery, values);
	if (changed >= 0)
		return changed;
	set_note(delivery, values, /* is_brief */ true);
	changed = try_statement(delivery, values);
	if (changed >= 0)
		return changed;
	/* An empty object leaves the headers unchanged (core/headers_postgresql.h). */
	rs_value_set(values, RS_PARAM_ORIGIN, CStringGetTextDatum("{}"));
	return rs_execute(engine->plans, delivery->settlement.operation, values);
}
