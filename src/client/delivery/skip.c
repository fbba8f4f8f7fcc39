/*-------------------------------------------------------------------------
 *
 * skip.c
 *	  Keep failed rows that are due again immediately from starving the rows behind them.
 *
 * A worker skips such a row for the retry delay, and until the end of a round.  A round ends when a
 * claim finds nothing.  A busy queue may never be empty, so a round also ends when the worker has
 * delivered as many rows as were due.  Other workers may take a skipped row.
 *
 * If the list of skipped rows is full, its oldest row becomes the floor, and claims skip all rows
 * up to the floor in claim order.  Earlier claims have tried these rows.
 *
 * A failed row with a delay goes to the end of its priority.  If retries keep failing, each such
 * row is the floor of the next claim, and so yields that claim to the less urgent rows.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

/* Counting reads the whole queue, so a round does it only after this many deliveries. */
#define SHORT_ROUND 64

/* Retries begin to yield when this many have failed since a claim last found nothing. */
#define FAILED_RETRIES 10

/* Return the time at which the delay of the first skipped row ends, or INT64_MAX. */
int64_t
rs_skipped_until(const rs_skip_list *skipped)
{
	if (skipped->floor.kind != RS_NULL)
		return skipped->floor_until;
	return skipped->count > 0 ? skipped->until[0] : INT64_MAX;
}

static void
remove_oldest(rs_skip_list *skipped)
{
	size_t count = (size_t) --skipped->count;

	memmove(skipped->ids, skipped->ids + 1, sizeof(skipped->ids[0]) * count);
	memmove(skipped->until, skipped->until + 1, sizeof(skipped->until[0]) * count);
}

/* Stop skipping the rows whose delay was over at this time.  Return true if there were any. */
bool
rs_end_round(rs_skip_list *skipped, int64_t time)
{
	/* The list ends with the floor, or its rows would lift the next floor over untried rows. */
	int64_t limit = skipped->floor.kind != RS_NULL ? INT64_MAX : time;

	skipped->deliveries = skipped->round_length = 0;
	if (skipped->count == 0 || rs_skipped_until(skipped) > time)
		return false;
	free((char *) skipped->floor.text);
	skipped->floor = RS_VALUE_NULL;
	while (skipped->count > 0 && skipped->until[0] <= limit)
	{
		free((char *) skipped->ids[0].text);
		remove_oldest(skipped);
	}
	return true;
}

void
rs_skip_row(const rs_row *row)
{
	rs_skip_list *skipped = &row->worker->skipped;
	char *text = malloc(row->id.length + 1);

	if (text == NULL)
		return;
	if (skipped->count == RS_MAX_SKIPPED)
	{
		free((char *) skipped->floor.text);
		skipped->floor = skipped->ids[0];
		skipped->floor_until = skipped->until[0];
		remove_oldest(skipped);
	}
	skipped->ids[skipped->count] = row->id;
	memcpy(text, row->id.text, row->id.length + 1);
	skipped->ids[skipped->count].text = text;
	skipped->until[skipped->count++] = rs_monotonic() + row->worker->plan.policy.retry_delay;
}

/* Call this for a failed row that was delayed. */
void
rs_yield_after_failure(const rs_row *row)
{
	const rs_table *table = &row->worker->plan.table;
	rs_skip_list *skipped = &row->worker->skipped;
	char *text;

	if (table->column[RS_ROLE_PRIORITY] == NULL || table->fifo ||
		(table->column[RS_ROLE_ATTEMPT] != NULL && row->attempt <= 1))
		return;
	skipped->failed_retries += skipped->failed_retries < FAILED_RETRIES;
	if (skipped->failed_retries < FAILED_RETRIES || (text = malloc(row->id.length + 1)) == NULL)
		return;
	free((char *) skipped->next_yield.text);
	memcpy(text, row->id.text, row->id.length + 1);
	skipped->next_yield = row->id;
	skipped->next_yield.text = text;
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
		(void) rs_end_round(skipped, skipped->counted_at);
}
