/*-------------------------------------------------------------------------
 *
 * give_up.c
 *	  Stop delivering rows that keep ending their process, or that cannot become dead letters.
 *
 * The delivery of a row may end its process.  The row is then claimed again, so it could crash the
 * server repeatedly.  After max_attempts consecutive crashes (three if it is not set), the
 * row becomes a dead letter without another call of its handler.  If there is no dead-letter
 * destination, or the move also ends the process, the row is quarantined.  It stays in the queue
 * unchanged, so no trigger runs, and the subscription's claims skip it until ruststream.resume is
 * called.  A row is also quarantined if it has reached max_attempts but cannot become a dead
 * letter, for example because a foreign key refers to it.
 *
 * crashes.c counts the crashes.  The column ruststream_internal.subscription.quarantined stores the
 * ids of the rows that are quarantined.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/delivery/settle/settle.h"
#include "backend/shmem/shmem.h"

#include "catalog/pg_type_d.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/snapmgr.h"

#define DEFAULT_LIMIT 3

/* Each claim skips the rows that are quarantined, one by one. */
#define MAX_QUARANTINED 1000

bool
rs_give_up(RsDelivery *delivery)
{
	const rs_policy *policy = &delivery->engine->subscription->policy;
	int crashes = rs_crashes_of_row();
	bool has_cap = policy->max_attempts > 0;
	int limit = has_cap ? policy->max_attempts : DEFAULT_LIMIT;
	/* With leases and advisory locks, "attempt" counts crashes as well as failures. */
	bool is_over_cap = has_cap && delivery->row.attempt > policy->max_attempts;

	if (crashes == 0 || (crashes < limit && !is_over_cap) || RS_DEFECT("never_give_up"))
		return false;
	/* A crash beyond the limit means that the move to the dead letters has crashed, too. */
	delivery->is_quarantined = !policy->has_dead_letter || crashes > limit;
	delivery->answer =
		(RsAnswer){.outcome = delivery->is_quarantined ? RS_OUTCOME_RETRY : RS_OUTCOME_DEAD_LETTER};
	delivery->is_given_up = true;
	return true;
}

static void
describe_quarantine(const RsDelivery *delivery, ErrorData *error)
{
	const RsEngine *engine = delivery->engine;
	const char *detail = error->detail;

	error->detail = "The row is quarantined: no worker claims it any more.";
	if (detail != NULL)
		rs_add_detail(engine, error, detail);
	error->hint = MemoryContextStrdup(engine->claim_context,
									  psprintf("Fix the cause, then SELECT ruststream.resume(%s).",
											   quote_literal_cstr(engine->subscription->name)));
}

ErrorData *
rs_give_up_error(const RsDelivery *delivery)
{
	ErrorData *error = rs_make_error(delivery->engine, ERRCODE_CRASH_SHUTDOWN,
									 "the task has crashed its worker too often",
									 "The server's log has the cause of each crash.", NULL);

	if (delivery->is_quarantined)
		describe_quarantine(delivery, error);
	return error;
}

/* Return true if the error is due to the state of the server, or to another session. */
static bool
may_be_temporary(const ErrorData *error)
{
	switch (ERRCODE_TO_CATEGORY(error->sqlerrcode))
	{
		case ERRCODE_INSUFFICIENT_RESOURCES:
		case ERRCODE_OPERATOR_INTERVENTION:
		case ERRCODE_SYSTEM_ERROR:
			return true;
		default:
			return rs_is_transient_in_settlement(error);
	}
}

bool
rs_give_up_dead_letter(RsDelivery *delivery)
{
	ErrorData *error;

	if (may_be_temporary(delivery->error) ||
		delivery->engine->subscription->quarantined_count >= MAX_QUARANTINED)
		return false;
	delivery->is_quarantined = true;
	/* The rows of a batch may share an error. */
	error = MemoryContextAlloc(delivery->engine->claim_context, sizeof(ErrorData));
	*error = *delivery->error;
	describe_quarantine(delivery, error);
	delivery->error = error;
	return true;
}

void
rs_quarantine(const RsDelivery *delivery)
{
	Oid types[] = {INT4OID, TEXTOID};
	Datum values[] = {Int32GetDatum(delivery->engine->subscription->id),
					  CStringGetTextDatum(delivery->row.id_text)};

	PushActiveSnapshot(GetTransactionSnapshot());
	(void) rs_catalog_execute("UPDATE ruststream_internal.subscription "
							  "SET quarantined = ARRAY(SELECT unnest(quarantined) UNION SELECT $2) "
							  "WHERE id = $1",
							  2, types, values, NULL);
	PopActiveSnapshot();
}
