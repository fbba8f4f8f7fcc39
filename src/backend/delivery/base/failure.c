/*-------------------------------------------------------------------------
 *
 * failure.c
 *	  The history of failures: ruststream_internal.failure_history.
 *
 * A failure is recorded in the transaction that settles its row, so each failed delivery has
 * exactly one record.  A claim adds one for an expired lease (search/expired.c).  The owner of our
 * catalogs writes it, because the subscription's owner has no privileges on that table.
 *
 * Twin: src/sql/plain/counters/counters.sql
 * Twin: src/sql/plain/delivery/settle/settle.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/base/base.h"
#include "backend/shmem/shmem.h"

#include "catalog/pg_type_d.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/plancache.h"
#include "utils/snapmgr.h"

/*
 * The number of failures that are kept for each subscription.  CppAsString2 below needs a literal.
 */
#define RS_FAILURES_KEPT 1000

/* The largest size of a text, so that the history has a limited size in bytes, too. */
#define RS_FAILURE_TEXT_BYTES 8192

/* The statement that records a failure.  Each backend prepares it once. */
static SPIPlanPtr insert_plan;

static const char insert_text[] =
	"INSERT INTO ruststream_internal.failure_history (at, "
	"subscription_id, subscription, queue, row_id, "
	"attempt, sqlstate, message, detail, hint, context, worker, duration, function) "
	"VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14)";

/*
 * Keep the newest RS_FAILURES_KEPT failures of each subscription, and delete those of deleted
 * subscriptions.  MATERIALIZED makes the server find the newest id to delete ("cut") once per
 * subscription, and not once per failure.  The statement waits for no other transaction, and skips
 * the rows that another one is deleting.
 */
/* clang-format off */
static const char prune_text[] =
	"WITH c AS MATERIALIZED (SELECT d.subscription_id, "
	"    (SELECT h.id FROM ruststream_internal.failure_history AS h "
	"     WHERE h.subscription_id OPERATOR(pg_catalog.=) d.subscription_id "
	"     ORDER BY h.id DESC OFFSET " CppAsString2(RS_FAILURES_KEPT) " LIMIT 1) AS cut, "
	"    EXISTS (SELECT 1 FROM ruststream_internal.subscription AS s "
	"            WHERE s.id OPERATOR(pg_catalog.=) d.subscription_id) AS known "
	"  FROM (SELECT DISTINCT g.subscription_id "
	"        FROM ruststream_internal.failure_history AS g) AS d) "
	"DELETE FROM ruststream_internal.failure_history AS f "
	"WHERE f.id OPERATOR(pg_catalog.=) ANY (ARRAY("
	"  SELECT o.id FROM c JOIN ruststream_internal.failure_history AS o "
	"    ON o.subscription_id OPERATOR(pg_catalog.=) c.subscription_id "
	"  WHERE o.id OPERATOR(pg_catalog.<=) c.cut OR NOT c.known "
	"  FOR UPDATE OF o SKIP LOCKED))";
/* clang-format on */

/* Return a text for the history, truncated at the end of a character. */
static Datum
clipped_text(const char *text)
{
	int length = rs_clipped_length(text, RS_FAILURE_TEXT_BYTES);

	return PointerGetDatum(cstring_to_text_with_len(text, length));
}

/* Do the same for a text that may be NULL, and then set SPI's flag for NULL. */
static Datum
optional_text(const char *text, char *null)
{
	if (text != NULL)
		return clipped_text(text);
	*null = 'n';
	return (Datum) 0;
}

void
rs_failure_record(const RsSubscription *subscription, const RsDelivery *delivery,
				  const ErrorData *error)
{
	static Oid types[] = {TIMESTAMPTZOID, INT4OID, TEXTOID, OIDOID,  TEXTOID, INT8OID,     TEXTOID,
						  TEXTOID,        TEXTOID, TEXTOID, TEXTOID, TEXTOID, INTERVALOID, TEXTOID};
	Datum values[lengthof(types)];
	char nulls[lengthof(types)];
	MemoryContext save_context = CurrentMemoryContext;
	const char *message = error->message != NULL ? error->message : "";
	const char *line_break = strchr(message, '\n');
	const char *detail = error->detail;
	const char *worker =
		delivery->ran.is_here ? psprintf("pid %d", MyProcPid) : delivery->ran.worker;
	RsIdentity before;
	int rc;

	/* PL/pgSQL would expect the old type of any other table's column until we exit (engine.c). */
	if (error->sqlerrcode == ERRCODE_DATATYPE_MISMATCH)
		ResetPlanCache();

	/* Without a detail, the further lines of a message are usually a traceback. */
	if (detail == NULL && line_break != NULL && line_break != message)
	{
		detail = line_break[1] != '\0' ? line_break + 1 : NULL;
		message = pnstrdup(message, line_break - message);
	}

	memset(nulls, ' ', sizeof(nulls));
	values[0] = TimestampTzGetDatum(GetCurrentTimestamp());
	values[1] = Int32GetDatum(subscription->id);
	values[2] = CStringGetTextDatum(subscription->name);
	values[3] = ObjectIdGetDatum(subscription->queue.relid);
	values[4] = CStringGetTextDatum(delivery->row.id_text);
	values[5] = Int64GetDatum(delivery->row.attempt);
	values[6] = CStringGetTextDatum(unpack_sql_state(error->sqlerrcode));
	values[7] = clipped_text(message);
	values[8] = optional_text(detail, &nulls[8]);
	values[9] = optional_text(error->hint, &nulls[9]);
	values[10] = optional_text(error->context, &nulls[10]);
	values[11] = optional_text(worker, &nulls[11]);
	values[12] = PointerGetDatum(&delivery->ran.duration);
	nulls[12] = delivery->ran.has_duration ? ' ' : 'n';
	values[13] = optional_text(delivery->ran.function, &nulls[13]);

	rs_become(rs_objects()->owner, &before);
	PushActiveSnapshot(GetTransactionSnapshot());
	if (insert_plan == NULL)
	{
		SPIPlanPtr plan = SPI_prepare(insert_text, lengthof(types), types);

		if (plan == NULL || SPI_keepplan(plan) != 0)
			elog(ERROR, "could not prepare the record of a failure: %s",
				 SPI_result_code_string(SPI_result));
		insert_plan = plan;
	}
	rc = SPI_execute_plan(insert_plan, values, nulls, false, 0);
	if (rc != SPI_OK_INSERT)
		elog(ERROR, "could not record a failure: %s", SPI_result_code_string(rc));
	PopActiveSnapshot();
	rs_become_again(&before);
	/* SPI has switched to its own memory context. */
	MemoryContextSwitchTo(save_context);
	rs_wake_pruner_at_commit();
}

void
rs_failure_prune(void)
{
	RsIdentity before;
	int rc;

	SPI_connect();
	PushActiveSnapshot(GetTransactionSnapshot());
	rs_become(rs_objects()->owner, &before);
	rc = SPI_execute(prune_text, false, 0);
	if (rc != SPI_OK_DELETE)
		elog(ERROR, "could not prune the history of failures: %s", SPI_result_code_string(rc));
	rs_become_again(&before);
	PopActiveSnapshot();
	SPI_finish();
}
