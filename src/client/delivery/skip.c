/*-------------------------------------------------------------------------
 *
 * skip.c
 *	  Keep rows that come back without a delay from starving other rows, and from running in a loop.
 *
 * A row comes back after the outcome retry, or after a failure that cannot be delayed.  Its worker
 * lists the row, and skips it until the end of a round.  A round ends when a claim finds nothing.
 * A busy queue may never be empty, so a round also ends when the worker has delivered as many rows
 * as were due.  The row also waits for the backoff, which grows each time that the row comes back.
 * Only its first retry waits for nothing but the round.  Other workers may take a skipped row.
 *
 * If the list is full, the row becomes the lower bound instead, and claims skip all rows up to the
 * lower bound in claim order.  Earlier claims have tried these rows.  They wait together, for a
 * backoff that grows with each such round.  A new row below the lower bound must wait too, so the
 * list is long.
 *
 * A failed row with a delay goes to the end of its priority.  If retries keep failing, each such
 * row is the lower bound of the next claim, and so yields that claim to the less urgent rows.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Counting reads the whole queue, so a round does it only after this many deliveries. */
#define SHORT_ROUND 64

/* Retries begin to yield when this many have failed since a claim last found nothing. */
#define FAILED_RETRIES 10

/* A claim of MySQL has two parameters for each listed row, and at most 65,535 in all. */
#define MAX_LISTED 10000

/* A row that has come back this many times is no longer awaited by a drain. */
#define DRAIN_TIMES 5

#define MINUTE (60 * RS_SECOND)

/* --------------------------------------------------------------- the list */

/* Copy an id out of the worker's arena.  Return NULL if memory is exhausted. */
static rs_value
copy_id(rs_value id)
{
	char *text = malloc(id.length + 1);

	if (text == NULL)
		return RS_VALUE_NULL;
	memcpy(text, id.text, id.length + 1);
	id.text = text;
	return id;
}

static void
replace_id(rs_value *id, rs_value by)
{
	free((char *) id->text);
	*id = by;
}

/* Add a row, and take over the text of its id.  If memory is exhausted, drop the row. */
static void
add_row(rs_returned_rows *rows, rs_returned row)
{
	rs_returned *grown = NULL;
	int at;

	if (row.id.kind != RS_NULL)
		grown = realloc(rows->row, sizeof(row) * (size_t) (rows->count + 1));
	if (grown == NULL)
	{
		free((char *) row.id.text);
		return;
	}
	rows->row = grown;
	(void) rs_find_returned(rows, &row.id, &at);
	memmove(grown + at + 1, grown + at, sizeof(row) * (size_t) (rows->count++ - at));
	grown[at] = row;
}

/* Remove the row with this id.  Return how often it had come back, or 0 if rows lacks it. */
static int64_t
remove_row(rs_returned_rows *rows, const rs_value *id)
{
	rs_returned row;
	int at;

	if (!rs_find_returned(rows, id, &at))
		return 0;
	row = rows->row[at];
	memmove(rows->row + at, rows->row + at + 1, sizeof(row) * (size_t) (--rows->count - at));
	free((char *) row.id.text);
	return row.times;
}

static int
count_rows(const rs_skip_list *skipped)
{
	return skipped->listed.count + skipped->released.count;
}

static void
clear_rows(rs_returned_rows *rows)
{
	for (int i = 0; i < rows->count; i++)
		free((char *) rows->row[i].id.text);
	free(rows->row);
}

/* Stop skipping all rows, and begin their backoff again. */
void
rs_forget_skipped(rs_skip_list *skipped)
{
	clear_rows(&skipped->listed);
	clear_rows(&skipped->released);
	free((char *) skipped->lower_bound.text);
	free((char *) skipped->next_yield.text);
	*skipped = (rs_skip_list){0};
}

bool
rs_is_skipping(const rs_skip_list *skipped)
{
	return skipped->listed.count > 0 || skipped->lower_bound.kind != RS_NULL;
}

/* Return the time at which the first wait ends, or INT64_MAX. */
int64_t
rs_skipped_until(const rs_skip_list *skipped)
{
	int64_t first = INT64_MAX;

	if (skipped->lower_bound.kind != RS_NULL)
		first = skipped->lower_bound_until;
	for (int i = 0; i < skipped->listed.count; i++)
		first = MIN(first, skipped->listed.row[i].until);
	return first;
}

/* Return true if a drain must wait for a skipped row, whose wait ends by the deadline. */
bool
rs_drain_waits(const rs_skip_list *skipped, int64_t deadline)
{
	for (int i = 0; i < skipped->listed.count; i++)
	{
		if (skipped->listed.row[i].times < DRAIN_TIMES && skipped->listed.row[i].until <= deadline)
			return true;
	}
	return skipped->lower_bound.kind != RS_NULL && skipped->lower_bound_times < DRAIN_TIMES &&
		   skipped->lower_bound_until <= deadline;
}

/* ------------------------------------------------------------- deliveries */

/* Return the attempt for the backoff of a delayed row.  Without that column, the worker counts. */
int64_t
rs_backoff_attempt(const rs_row *row)
{
	const rs_returned_rows *released = &row->worker->skipped.released;
	int at;

	if (row->worker->plan.table.column[RS_ROLE_ATTEMPT] != NULL)
		return row->attempt;
	if (rs_find_returned(released, &row->id, &at))
		return released->row[at].times + 1;
	return 1;
}

/* Begin the wait of a row that has come back this many times, and return its end. */
static int64_t
begin_wait(const rs_row *row, int64_t times)
{
	const rs_policy *policy = &row->worker->plan.policy;
	int64_t attempt = row->has_error ? times : times - 1;
	int64_t until = rs_monotonic();
	int64_t delay = 0;

	/* A schedule's next run has the same id, so a growing wait would make that run late. */
	if (row->worker->plan.subscription.schedule == NULL)
		delay = rs_backoff_delay(policy->backoff, policy->retry_delay, policy->max_retry_delay,
								 attempt, 0);
	if (attempt > 0)
		until += MAX(delay, policy->retry_delay);
	return until;
}

static void
skip_row(const rs_row *row, int64_t times)
{
	rs_skip_list *skipped = &row->worker->skipped;

	if (count_rows(skipped) < MAX_LISTED)
	{
		add_row(&skipped->listed, (rs_returned){copy_id(row->id), begin_wait(row, times), times});
		return;
	}
	if (skipped->lower_bound.kind == RS_NULL)
		skipped->lower_bound_until = begin_wait(row, ++skipped->lower_bound_times);
	replace_id(&skipped->lower_bound, copy_id(row->id));
}

/* Call this for a row that was delayed, after a failure or by its handler. */
static void
yield_after_delay(const rs_row *row)
{
	const rs_table *table = &row->worker->plan.table;
	rs_skip_list *skipped = &row->worker->skipped;

	if (table->column[RS_ROLE_PRIORITY] == NULL || table->fifo ||
		(table->column[RS_ROLE_ATTEMPT] != NULL && row->attempt <= 1 &&
		 row->settlement.outcome != RS_OUTCOME_SNOOZE))
		return;
	if (skipped->failed_retries < FAILED_RETRIES)
		skipped->failed_retries++;
	if (skipped->failed_retries == FAILED_RETRIES)
		replace_id(&skipped->next_yield, copy_id(row->id));
}

/*
 * Skip a row that keeps being delayed until the drain ends.  Otherwise the drain would never end if
 * a pass over the rows takes longer than their delay.  The core's rs_delay_cycle would end the
 * whole drain instead, although less urgent rows may still be due.
 *
 * With many rows, the list may lack the room to count them all.  But the rows before this one in
 * claim order were delivered as well, so skip them too, and make room for less urgent rows.
 */
static void
skip_until_drain_ends(const rs_row *row)
{
	rs_skip_list *skipped = &row->worker->skipped;

	assert(row->worker->drains); /* only the end of a drain ends a wait until INT64_MAX */
	if (count_rows(skipped) >= MAX_LISTED / 2)
	{
		replace_id(&skipped->lower_bound, copy_id(row->id));
		skipped->lower_bound_until = INT64_MAX;
		clear_rows(&skipped->released);
		skipped->released = (rs_returned_rows){0};
	}
	add_row(&skipped->listed, (rs_returned){copy_id(row->id), INT64_MAX, DRAIN_TIMES});
}

/* Call this at the end of each delivery. */
void
rs_skip_after_delivery(const rs_row *row)
{
	rs_skip_list *skipped = &row->worker->skipped;
	/* A coalesced run may deliver a listed row. */
	int64_t times =
		remove_row(&skipped->released, &row->id) + remove_row(&skipped->listed, &row->id);

	if (rs_is_skipping(skipped))
		skipped->deliveries++;
	if (row->settlement.outcome == RS_OUTCOME_RETRY || row->is_still_due)
		skip_row(row, times + 1);
	else if (rs_outcome_delays(row->settlement.outcome))
	{
		bool drains = row->worker->drains;
		bool needs_count = !row->settlement.delay_is_given &&
						   row->worker->plan.table.column[RS_ROLE_ATTEMPT] == NULL;

		yield_after_delay(row);
		if (drains && times + 1 >= DRAIN_TIMES)
			skip_until_drain_ends(row);
		else if ((drains || needs_count) && count_rows(skipped) < MAX_LISTED)
			add_row(&skipped->released,
					(rs_returned){copy_id(row->id), rs_monotonic() + MINUTE, times + 1});
	}
}

/* Skip a row until this monotonic time, instead of any earlier wait. */
static void
skip_until(rs_skip_list *skipped, const rs_value *id, int64_t until, int64_t times)
{
	(void) remove_row(&skipped->released, id);
	(void) remove_row(&skipped->listed, id);
	if (count_rows(skipped) < MAX_LISTED)
	{
		add_row(&skipped->listed, (rs_returned){copy_id(*id), until, times});
		return;
	}
	if (skipped->lower_bound.kind == RS_NULL)
	{
		skipped->lower_bound_until = until;
		skipped->lower_bound_times = times;
	}
	replace_id(&skipped->lower_bound, copy_id(*id));
}

/*
 * Skip a row that cannot be claimed, for this many microseconds.  "times" is the number of its
 * failures, or 0 if a drain should not wait for the row.
 */
void
rs_skip_refused(ruststream_worker *worker, const rs_value *id, int64_t wait, int64_t times)
{
	skip_until(&worker->skipped, id, rs_monotonic() + wait, times > 0 ? times : DRAIN_TIMES);
}

/* Skip rows for as long as the row with this id, if that is listed.  Their first column is the id.
 */
void
rs_skip_with(ruststream_worker *worker, const rs_rows *rows, const rs_value *id)
{
	rs_skip_list *skipped = &worker->skipped;
	rs_returned model;
	int at;

	if (!rs_find_returned(&skipped->listed, id, &at))
		return;
	model = skipped->listed.row[at];
	for (int i = 0; i < rows->count; i++)
		skip_until(skipped, &rows->row[i][0], model.until, model.times);
}

/* ----------------------------------------------------------------- rounds */

/* Remove a row if another session has finished or deleted it.  Return true in that case. */
static bool
remove_if_finished(ruststream_worker *worker, rs_returned_rows *rows, int at)
{
	rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);

	assert(at >= 0 && at < rows->count);
	with.value[RS_PARAM_ID] = rows->row[at].id;
	if (!rs_run(&with, RS_OP_UNFINISHED, NULL) || with.session->found > 0)
		return false;
	return remove_row(rows, &rows->row[at].id) > 0;
}

/*
 * Check each released row once per minute.  Of the listed rows, check only that one still exists,
 * because the worker then has a reason to wait.  The others are checked after their release.
 */
static void
remove_finished_rows(ruststream_worker *worker, int64_t time)
{
	rs_returned_rows *listed = &worker->skipped.listed;
	rs_returned_rows *released = &worker->skipped.released;

	for (int i = released->count - 1; i >= 0; i--)
	{
		if (released->row[i].until <= time && !remove_if_finished(worker, released, i))
			released->row[i].until = time + MINUTE;
	}
	while (listed->count > 0 && remove_if_finished(worker, listed, listed->count - 1))
		continue;
}

/*
 * Stop skipping the rows whose wait was over at this time.  Return true if there were any.  No
 * transaction may be open.
 */
bool
rs_end_round(ruststream_worker *worker, int64_t time)
{
	rs_skip_list *skipped = &worker->skipped;
	rs_returned_rows *listed = &skipped->listed;
	bool releases;
	int kept = 0;

	skipped->deliveries = skipped->round_length = 0;
	remove_finished_rows(worker, time);
	/* If all listed rows are gone, the rows below the lower bound are probably gone too. */
	if (count_rows(skipped) == 0)
		skipped->lower_bound_until = 0;
	releases = rs_skipped_until(skipped) <= time;
	if (skipped->lower_bound.kind == RS_NULL)
		skipped->lower_bound_times = 0;
	else if (skipped->lower_bound_until <= time)
		replace_id(&skipped->lower_bound, RS_VALUE_NULL);
	for (int i = 0; i < listed->count; i++)
	{
		if (listed->row[i].until > time)
			listed->row[kept++] = listed->row[i];
		else
			add_row(&skipped->released, listed->row[i]);
	}
	listed->count = kept;
	return releases;
}

/* Return how many deliveries may precede the next call of rs_end_long_round. */
int64_t
rs_rest_of_round(const rs_skip_list *skipped, int64_t now)
{
	if (rs_skipped_until(skipped) > now)
		return INT64_MAX;
	return MAX(skipped->round_length, SHORT_ROUND) - skipped->deliveries;
}

/* End the round if the worker has had enough deliveries.  No transaction may be open. */
void
rs_end_long_round(ruststream_worker *worker, int64_t now)
{
	rs_skip_list *skipped = &worker->skipped;

	if (skipped->deliveries < SHORT_ROUND || rs_skipped_until(skipped) > now)
		return;
	if (skipped->round_length == 0)
	{
		rs_binding with = rs_binding_of(worker->handle->session, &worker->plan);

		with.value[RS_PARAM_LIMIT] = rs_integer(INT32_MAX);
		if (!rs_run(&with, RS_OP_DEPTH, NULL))
		{
			(void) rs_roll_back(with.session);
			return;
		}
		skipped->round_length = skipped->deliveries + with.session->number;
		skipped->counted_at = now;
	}
	if (skipped->deliveries >= skipped->round_length)
		(void) rs_end_round(worker, skipped->counted_at);
}
