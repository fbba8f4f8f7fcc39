/*-------------------------------------------------------------------------
 *
 * batch.c
 *	  Write the acks of several rows together.
 *
 * The acks of a batch share one transaction.  On MySQL they also share their statements, because
 * each statement is a round trip.  Advisory locks are the exception: there, an ack compares the
 * row's own key and attempt.
 *
 * This file handles only rows that the delivery still owns.  The caller settles the others one by
 * one, and so finds out whether they were cancelled or lost.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

static bool
is_plain_ack(const rs_row *row)
{
	return !row->is_over && !row->has_error && row->answer.outcome == RS_OUTCOME_ACK;
}

/* Set shares_ack for the rows that the handler has acked.  Return true if there are several. */
bool
rs_choose_shared_acks(rs_claim *claim)
{
	int count = 0;

	rs_each_row (row, claim)
	{
		if (is_plain_ack(row))
			count++;
	}
	if (count < 2)
		return false;
	rs_each_row (row, claim)
	{
		row->shares_ack = is_plain_ack(row);
		if (row->shares_ack)
			rs_decide(row);
	}
	return true;
}

static bool
has_id(const rs_rows *rows, const rs_value *id)
{
	for (int i = 0; i < rows->count; i++)
	{
		if (rs_value_equal(&rows->row[i][0], id))
			return true;
	}
	return false;
}

/* Ack rows that this transaction has locked.  Fail if a trigger undoes an ack. */
static bool
ack_locked(rs_binding *with, const rs_value *ids, int count)
{
	if (!rs_run_for_ids(with, RS_OP_ACK_MANY, ids, count, NULL))
		return false;
	if (with->session->found < count && rs_count_statements(with, RS_OP_ACK_MANY_COMPLETED) > 0 &&
		!rs_run_for_ids(with, RS_OP_ACK_MANY_COMPLETED, ids, count, NULL))
		return false;
	/* A trigger of MySQL cannot undo a DELETE. */
	if (!rs_table_keeps_ended(&with->plan->table))
		return true;
	if (!rs_run_for_ids(with, RS_OP_ANY_CLAIMABLE, ids, count, NULL))
		return false;
	if (with->session->found == 0)
		return true;
	return rs_raise(with->session, RUSTSTREAM_DATABASE, "55000",
					"Change the trigger of the queue that keeps the row.",
					"the settlement of a row was undone");
}

/* Ack rows that have the same tokens. */
static bool
ack_list(rs_row **rows, int count)
{
	rs_binding with = rs_binding_of_row(rows[0]);
	rs_rows owned = {.arena = &rows[0]->worker->arena};
	rs_value ids[RS_MAX_IDS];
	int locked = 0;

	assert(count > 0 && count <= RS_MAX_IDS);
	for (int i = 0; i < count; i++)
		ids[i] = rows[i]->id;
	if (!rs_run_for_ids(&with, RS_OP_LOCK_OWNED, ids, count, &owned))
		return false;
	for (int i = 0; i < count; i++)
	{
		rows[i]->shares_ack = has_id(&owned, &rows[i]->id);
		if (rows[i]->shares_ack)
			ids[locked++] = rows[i]->id;
	}
	return locked == 0 || ack_locked(&with, ids, locked);
}

/* The watch renews leases one by one, so the rows of a claim can have different tokens. */
static bool
have_same_tokens(const rs_row *one, const rs_row *other)
{
	return strcmp(one->token.text, other->token.text) == 0 &&
		   strcmp(one->announced.text, other->announced.text) == 0;
}

static bool
ack_in_lists(rs_claim *claim)
{
	rs_row *list[RS_MAX_IDS];
	int count = 0;

	rs_each_row (row, claim)
	{
		if (!row->shares_ack)
			continue;
		rs_watch_stop(&claim->worker->watch, row);
		if (count == RS_MAX_IDS || (count > 0 && !have_same_tokens(list[0], row)))
		{
			if (!ack_list(list, count))
				return false;
			count = 0;
		}
		list[count++] = row;
	}
	if (!ack_list(list, count))
		return false;
	rs_each_row (row, claim)
	{
		if (row->shares_ack)
			rs_trace(claim->worker, RS_STEP_SETTLE, rs_outcome_word(RS_OUTCOME_ACK));
	}
	return true;
}

static bool
ack_one_by_one(rs_claim *claim)
{
	rs_each_row (row, claim)
	{
		if (row->shares_ack && !rs_holds_keys(row))
			row->shares_ack = false;
		if (!row->shares_ack || rs_write_settlement(row))
			continue;
		if (!row->is_lost)
			return false;
		row->shares_ack = row->is_lost = false;
	}
	return true;
}

/*
 * Find the row that has made a shared statement fail, by repeating the acks one by one.  Otherwise
 * only smaller batches could isolate that row, and each would call the handler again.  The caller
 * must roll back in any case, because the error may have undone the handler's writes.
 */
static void
find_failed_ack(rs_claim *claim)
{
	rs_error error = claim->worker->handle->error;

	rs_each_row (row, claim)
	{
		if (row->shares_ack && !rs_write_settlement(row))
		{
			claim->settling = row;
			return;
		}
	}
	claim->worker->handle->error = error;
}

/*
 * Ack the rows with shares_ack in the open transaction.  Clear that flag for each row that needs a
 * separate settlement.  Return false if the caller must call rs_recover.
 */
bool
rs_write_shared_acks(rs_claim *claim)
{
	ruststream_worker *worker = claim->worker;
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);

	if (rs_count_statements(&with, RS_OP_ACK_MANY) == 0)
		return ack_one_by_one(claim);
	if (ack_in_lists(claim))
		return rs_check_new_cascade(worker);
	if (claim->one_transaction && worker->handle->error.kind == RS_FAILED)
		find_failed_ack(claim);
	return false;
}
