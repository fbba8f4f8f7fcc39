/*-------------------------------------------------------------------------
 *
 * check_subscription.c
 *	  Check the settings of a subscription.
 *
 * The checks run in subscribe, and again when a worker starts, because tables may have changed.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"
#include "client/catalog/check_size.h"
#include "client/handler/handler.h"

#define DESTINATION_HINT                                                                           \
	"Attach the queue with --processed-at and --outcome, or set dead_letter to a group."

/* Turn the database's error into a refusal, unless it is transient.  Return false. */
static bool
refuse_if_lasting(rs_session *session)
{
	if (session->error->code == RUSTSTREAM_DATABASE && session->error->kind == RS_FAILED)
		session->error->code = RUSTSTREAM_REFUSED;
	return false;
}

bool
rs_require_indexes(rs_session *session, rs_plan *plan)
{
	for (rs_index index = 0; index < RS_FIRST_OPTIONAL_INDEX; index++)
	{
		const char *missing;
		const char *hint;

		if (!rs_missing_index(session, plan, index, &missing))
			return false;
		if (missing == NULL)
			continue;
		hint = rs_print(&plan->arena, "Use --create-index, or run: %s", missing);
		/* A truncated statement would fail, or create another index. */
		if (hint == NULL || strlen(hint) >= sizeof(session->error->hint))
			hint = "Use --create-index.";
		return rs_refuse(session, hint, "table \"%s\" has no index for its %s", plan->table.name,
						 rs_index_purpose(index));
	}
	return rs_check_memory(session, &plan->arena);
}

/*
 * Return true if a worker can do without the missing indexes.  On SQLite, they only serve speed,
 * and most migrations of a framework drop them.  On MySQL, they also decide which rows a claim
 * locks. If a new column has replaced that of processed_at, all finished rows would run again.
 */
static bool
tolerates_missing_indexes(const rs_session *session, const rs_plan *plan)
{
	return session->driver->dialect == RS_DIALECT_SQLITE &&
		   (plan->index[RS_INDEX_CLAIM] != NULL || !plan->has_replaced_column);
}

static bool
bind_handler(rs_session *session, rs_plan *plan)
{
	const ruststream_subscription *from = &plan->subscription;

	if (from->transactional != NULL)
		plan->policy.transactional = strcmp(from->transactional, "on") == 0;
	else
		plan->policy.transactional = from->program == NULL;
	if (from->handler != NULL && from->program != NULL)
		return rs_refuse(session, "Give one of them.",
						 "a subscription has a handler or a program, not both");
	if (from->http_headers != NULL && !rs_is_http(from->program))
		return rs_refuse(session, "Omit http_headers.", "HTTP headers need a URL as the handler");
	if (!rs_http_check_headers(from->http_headers, false, session->error))
		return false;
	if (from->program != NULL && plan->policy.transactional)
		return rs_refuse(session,
						 "Omit transactional. Only an SQL handler or a callback can write in the "
						 "delivery's transaction.",
						 "a program or URL cannot be transactional");
	if (!rs_is_http(from->program) && from->concurrency > 0)
		return rs_refuse(session, "Use --workers for other handlers.", "concurrency needs a URL");
	if (rs_is_http(from->program) && from->batch_size > 0)
		return rs_refuse(session, "Use --concurrency for parallel requests.",
						 "an HTTP handler takes no batches");
	if (rs_is_http(from->program) && plan->form != RS_FORM_LEASE)
		return rs_refuse(session,
						 "Use create-queue with --form lease, or attach with --locked-until. "
						 "An existing table first needs a column such as locked_until DATETIME.",
						 RS_HTTP_NEEDS_LEASES);
	if (rs_is_http(from->program) && plan->queue.retry_after_column == NULL)
		return rs_refuse(session, "Attach the queue with a column for retry_after.",
						 RS_HTTP_NEEDS_DELAY);
	if (rs_is_http(from->program) && !rs_http_check(from->program, false, session->error))
		return false;
	if (from->batch_size > 0 && plan->policy.transactional)
		return rs_refuse(session, "Set transactional to off, or omit batch_size.",
						 "a batch subscription cannot be transactional");
	if (from->batch_size > 0 && rs_table_ordering(&plan->table) != RS_ORDERING_NONE)
		return rs_refuse(
			session, "Omit batch_size, because such rows are processed one at a time.",
			"the client library does not support batches with %s, which queue \"%s\" has",
			plan->table.fifo ? "FIFO groups" : "partition keys", plan->table.name);
	if (!rs_check_utf8(session, "the handler", from->handler))
		return false;
	if (from->handler != NULL && rs_is_empty_sql(session->driver->dialect, from->handler))
		return rs_refuse(session, "Write at least one statement.", "the handler is empty");
	if (from->handler == NULL || plan->trusts_handler ||
		session->driver->check_handler(session, plan))
		return true;
	return refuse_if_lasting(session);
}

/*
 * Deliveries can share commits only if a worker can interrupt the handler and undo all its work.
 * Otherwise, refuse a subscription that asks for shared commits.
 */
static bool
bind_sharing(rs_session *session, rs_plan *plan)
{
	const ruststream_subscription *from = &plan->subscription;

	plan->can_share = session->driver->dialect == RS_DIALECT_SQLITE && from->schedule == NULL &&
					  from->batch_size <= 0 && from->handler != NULL &&
					  plan->policy.transactional && plan->form == RS_FORM_LEASE;
	if (plan->can_share || from->deliveries_per_commit <= 1)
		return true;
	if (session->driver->dialect != RS_DIALECT_SQLITE)
		return rs_refuse(
			session,
			"Use batches (batch_size) on a queue with row locks, which commit once per batch.",
			"deliveries_per_commit needs SQLite or PostgreSQL");
	if (from->schedule != NULL)
		return rs_refuse(session, "Omit deliveries_per_commit.",
						 "the runs of a schedule cannot share a commit");
	if (from->batch_size > 0)
		return rs_refuse(session, "Omit one of them.",
						 "batch_size and deliveries_per_commit cannot be combined");
	if (from->handler == NULL || !plan->policy.transactional)
		return rs_refuse(
			session,
			"Omit deliveries_per_commit, or give a handler in SQL and leave transactional on.",
			"deliveries_per_commit needs a transactional SQL handler");
	return rs_refuse(session, "Use create-queue with --form lease, or attach with --locked-until.",
					 "deliveries_per_commit needs a queue of the lease form");
}

static bool
bind_dead_letter(rs_session *session, rs_plan *plan)
{
	const ruststream_subscription *from = &plan->subscription;

	plan->policy.dead_letter_in_place =
		from->dead_letter == NULL && plan->queue.outcome_column != NULL;
	/* A schedule needs no dead_letter: the failed run ends, and the schedule continues. */
	plan->policy.has_dead_letter =
		from->dead_letter != NULL || plan->policy.dead_letter_in_place || from->schedule != NULL;
	plan->policy.max_attempts = from->max_attempts;
	if (from->max_attempts > 0 && !plan->policy.has_dead_letter)
		return rs_refuse(session, DESTINATION_HINT,
						 "max_attempts needs an outcome column or a dead_letter");
	if (from->max_attempts > 0 && plan->queue.attempt_column == NULL)
		return rs_refuse(session, "Attach the queue with a column for the attempt.",
						 "max_attempts needs a queue that counts attempts");
	if (from->dead_letter == NULL)
		return true;
	if (plan->queue.group_column == NULL)
		return rs_refuse(session, "Omit dead_letter, and attach the queue with --outcome.",
						 "dead_letter names a group, but queue \"%s\" has no groups",
						 plan->table.name);
	if (strcmp(from->dead_letter, plan->group) != 0)
		return true;
	return rs_refuse(session, "Name another group.",
					 "the dead letters of group \"%s\" cannot go into the same group", plan->group);
}

static bool
bind_policy(rs_session *session, rs_plan *plan)
{
	const ruststream_subscription *from = &plan->subscription;
	rs_policy *policy = &plan->policy;

	(void) rs_backoff_find(from->backoff, &policy->backoff);
	policy->retry_delay = rs_microseconds(from->retry_delay);
	policy->max_retry_delay = rs_microseconds(from->max_retry_delay);
	plan->lease = (from->lease + 999) / 1000 * RS_SECOND;
	if (from->on_error == NULL || !rs_outcome_find(from->on_error, &policy->on_error))
		policy->on_error = rs_default_on_error(&plan->table);
	if (from->on_decode_error == NULL ||
		!rs_outcome_find(from->on_decode_error, &policy->on_decode_error))
		policy->on_decode_error =
			rs_default_on_decode_error(&plan->table, policy->on_error, policy->has_dead_letter);
	if (policy->has_dead_letter || (policy->on_error != RS_OUTCOME_DEAD_LETTER &&
									policy->on_decode_error != RS_OUTCOME_DEAD_LETTER))
		return true;
	return rs_refuse(session, DESTINATION_HINT,
					 "%s is dead_letter, but there is no outcome column or dead-letter group",
					 policy->on_error == RS_OUTCOME_DEAD_LETTER ? "on_error" : "on_decode_error");
}

bool
rs_bind_subscription(rs_session *session, rs_plan *plan)
{
	const ruststream_subscription *from = &plan->subscription;

	plan->group = from->group_name != NULL ? from->group_name : from->name;
	if (strcmp(plan->group, "*") == 0 && plan->queue.group_column != NULL)
		return rs_refuse(session, "Create a subscription for each group.",
						 "the client library does not support the group \"*\"");
	if (!rs_check_schedule(session, from))
		return false;

	if (!rs_bind_queue(session, plan))
		return false;
	if (!rs_check_order(session, plan))
		return false;
	if (!tolerates_missing_indexes(session, plan) && !rs_require_indexes(session, plan))
		return false;

	if (!bind_handler(session, plan) || !bind_sharing(session, plan))
		return false;
	/* The default policies depend on the dead letter. */
	if (!bind_dead_letter(session, plan) || !bind_policy(session, plan))
		return false;
	if (session->driver->check_plan == NULL)
		return true;
	return session->driver->check_plan(session, plan);
}

bool
rs_check_settlements(rs_session *session, rs_plan *plan)
{
	static const rs_operation operations[] = {RS_OP_CLAIM_ROW,   RS_OP_TAKE_ROW,  RS_OP_ACK,
											  RS_OP_END,         RS_OP_SNOOZE,    RS_OP_RETRY,
											  RS_OP_RELEASE,     RS_OP_HAND_BACK, RS_OP_UNCOUNT,
											  RS_OP_RETRY_AFTER, RS_OP_EXTEND,    RS_OP_MOVE_GROUP};
	rs_binding with = rs_binding_of(session, plan);

	for (int i = 0; i < RS_COUNT_OF(operations); i++)
	{
		/* The account may lack the privilege for a column that this subscription never writes. */
		if (operations[i] == RS_OP_MOVE_GROUP && plan->subscription.dead_letter == NULL)
			continue;
		if (rs_count_statements(&with, operations[i]) > 0 &&
			!rs_check_operation(&with, operations[i]))
			return refuse_if_lasting(session);
	}
	return true;
}
