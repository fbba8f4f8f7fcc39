/*-------------------------------------------------------------------------
 *
 * skip.c
 *	  Keep failed rows that are due again immediately from starving the rows behind them.
 *
 * An engine skips such a row for retry_delay.  That is not enough, because the first of many rows
 * is due again before the last has failed.  So the engine works in rounds, and skips a row until
 * the end of a round as well.  A round ends when a claim finds nothing.  A busy queue may never be
 * empty, so a round also ends when claims have passed the row that was last in claim order.
 *
 * The list of skipped rows is limited.  If it is full, the row that comes first in claim order
 * leaves it and becomes the floor, and claims skip all rows up to the floor.  Earlier claims have
 * tried these rows.  A row that appears below the floor later waits for the next round.
 *
 * A worker that exits during a round hands over its last failed row, which becomes the floor of the
 * next worker.  Otherwise workers that take turns would all fail on the same rows.  This floor can
 * hide urgent new rows, so it ends soon after the failures do.
 *
 * The walk of series.c does not follow the claim order, so its rows cannot become the floor.  They
 * need no rounds either, because the walk gives each series a turn.  If such a row must leave a
 * full list early, the walk does not begin again before the row's retry_delay has passed.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/shmem.h"

#include "catalog/pg_type_d.h"
#include "utils/datum.h"
#include "utils/typcache.h"

/* A claim compares each row that it reads with each listed row. */
#define MAX_LISTED 1000

/* With a longer list, it is too expensive to begin each claim at the first row. */
#define LONG_LIST 100

/* A floor that was handed over ends after this many claims without a failure. */
#define HANDOVER_CLAIMS 100

/* ---------------------------------------------------------------- positions */

RsPosition
rs_position_of(const RsClaimedRow *row)
{
	return (RsPosition){.priority = row->priority_isnull ? PG_INT64_MIN : row->priority,
						.due = row->was_delayed ? row->due : DT_NOBEGIN,
						.id = row->id};
}

int
rs_compare_positions(const RsQueue *queue, RsPosition left, RsPosition right)
{
	if (left.priority != right.priority)
		return left.priority < right.priority ? -1 : 1;
	if (left.due != right.due)
		return left.due < right.due ? -1 : 1;
	return DatumGetInt32(FunctionCall2Coll(
		&lookup_type_cache(queue->type[RS_ROLE_ID], TYPECACHE_CMP_PROC_FINFO)->cmp_proc_finfo,
		TupleDescAttr(queue->shape, queue->attnum[RS_ROLE_ID] - 1)->attcollation, left.id,
		right.id));
}

static int
compare(const RsEngine *engine, const RsSkipped *left, const RsSkipped *right)
{
	return rs_compare_positions(&engine->subscription->queue, left->position, right->position);
}

static RsSkipped *
create(RsEngine *engine, RsPosition position, TimestampTz until)
{
	MemoryContext save = MemoryContextSwitchTo(engine->context);
	RsSkipped *row = palloc(sizeof(RsSkipped));

	*row = (RsSkipped){.position = position, .until = until};
	row->position.id = datumCopy(position.id, engine->id_type.byval, engine->id_type.length);
	MemoryContextSwitchTo(save);
	return row;
}

/* Free *row, if there is one. */
static void
discard(const RsEngine *engine, RsSkipped **row)
{
	if (*row == NULL)
		return;
	if (!engine->id_type.byval)
		pfree(DatumGetPointer((*row)->position.id));
	pfree(*row);
	*row = NULL;
}

/* ----------------------------------------------------------------- the list */

void
rs_skip_row(RsEngine *engine, const RsDelivery *delivery)
{
	RsSkipped *row = create(engine, rs_position_of(&delivery->row),
							rs_steady_now() + engine->subscription->policy.retry_delay);
	MemoryContext save = MemoryContextSwitchTo(engine->context);

	row->waits_for_round = !delivery->row.is_of_walk && !engine->subscription->queue.table.fifo;
	engine->skipped.rows = lappend(engine->skipped.rows, row);
	MemoryContextSwitchTo(save);
	if (engine->skipped.floor_claims > 0)
		engine->skipped.floor_claims = HANDOVER_CLAIMS;
	if (row->waits_for_round && !delivery->row.was_delayed &&
		list_length(engine->skipped.rows) > LONG_LIST)
		rs_claim_mark(engine, delivery);
}

/* Stop skipping the rows whose delay was over at this time.  Return true if there were any. */
static bool
release(RsEngine *engine, TimestampTz time, bool ends_round)
{
	RsSkipList *skipped = &engine->skipped;
	int before = list_length(skipped->rows);
	ListCell *cell;

	foreach (cell, skipped->rows)
	{
		RsSkipped *row = lfirst(cell);

		if (row->until > time || (row->waits_for_round && !ends_round))
			continue;
		discard(engine, &row);
		skipped->rows = foreach_delete_current(skipped->rows, cell);
	}
	return list_length(skipped->rows) < before;
}

bool
rs_end_round(RsEngine *engine, TimestampTz time)
{
	RsSkipList *skipped = &engine->skipped;
	bool has_released = release(engine, time, true);

	if (skipped->floor != NULL && skipped->floor->until <= time)
	{
		discard(engine, &skipped->floor);
		has_released = true;
	}
	discard(engine, &skipped->last);
	if (has_released)
		engine->mark.is_set = false;
	return has_released;
}

TimestampTz
rs_skipped_until(RsEngine *engine)
{
	const RsSkipList *skipped = &engine->skipped;
	TimestampTz now = rs_steady_now();
	TimestampTz first = skipped->walk_until > now ? skipped->walk_until : DT_NOEND;
	ListCell *cell;

	if (skipped->all_until > now)
		return skipped->all_until;
	(void) release(engine, now, false);
	if (skipped->floor != NULL)
		first = Min(first, skipped->floor->until);
	foreach (cell, skipped->rows)
		first = Min(first, ((RsSkipped *) lfirst(cell))->until);
	return first == DT_NOEND ? 0 : first;
}

/* Remove the first row in claim order from the list, or else the oldest row of the walk. */
static void
shorten(RsEngine *engine)
{
	RsSkipList *skipped = &engine->skipped;
	RsSkipped *first = linitial(skipped->rows);
	ListCell *cell;

	foreach (cell, skipped->rows)
	{
		RsSkipped *row = lfirst(cell);

		if (row->waits_for_round && (!first->waits_for_round || compare(engine, row, first) < 0))
			first = row;
	}
	skipped->rows = list_delete_ptr(skipped->rows, first);
	if (!first->waits_for_round)
		skipped->walk_until = first->until;
	else
	{
		RsSkipped *old = skipped->floor;
		TimestampTz until = old != NULL ? Max(old->until, first->until) : first->until;

		if (old == NULL || compare(engine, first, old) > 0)
		{
			skipped->floor = first;
			first = old;
		}
		skipped->floor->until = until;
		skipped->floor_claims = 0;
	}
	discard(engine, &first);
}

/* ------------------------------------------------------------------- rounds */

/* Remember the last row in claim order, whose claim ends the round. */
static void
find_last(RsEngine *engine, TimestampTz now)
{
	Oid id_type = engine->subscription->queue.type[RS_ROLE_ID];
	RsClaimedRow row = {0};
	RsValues values;
	bool isnull;

	rs_claim_values(engine, 1, &values);
	if (rs_query(engine->plans, RS_OP_LAST, &values) == 1)
	{
		row.id = rs_fetch(0, 1, id_type, &isnull);
		row.priority = DatumGetInt64(rs_fetch(0, 2, INT8OID, &row.priority_isnull));
		row.due = DatumGetTimestampTz(rs_fetch(0, 3, TIMESTAMPTZOID, &isnull));
		row.was_delayed = !isnull;
		engine->skipped.last = create(engine, rs_position_of(&row), now);
	}
	SPI_freetuptable(SPI_tuptable);
}

void
rs_skip_before_claim(RsEngine *engine)
{
	TimestampTz until = rs_skipped_until(engine);
	TimestampTz now;

	if (engine->skipped.floor_claims > 0 && --engine->skipped.floor_claims == 0)
		discard(engine, &engine->skipped.floor);
	if (until == 0)
		return;
	/* This needs the catalog, which rs_skip_row cannot read after a commit. */
	while (list_length(engine->skipped.rows) > MAX_LISTED)
		shorten(engine);
	now = rs_steady_now();
	if (until <= now && engine->skipped.last == NULL)
		find_last(engine, now);
}

void
rs_skip_after_claim(const RsClaim *claim)
{
	RsEngine *engine = claim->engine;
	const RsSkipped *last = engine->skipped.last;

	if (last != NULL &&
		rs_compare_positions(&engine->subscription->queue, rs_position_of(&claim->deliveries->row),
							 last->position) > 0)
		(void) rs_end_round(engine, last->until);
}

bool
rs_is_in_round(const RsEngine *engine, TimestampTz since)
{
	const RsSkipList *skipped = &engine->skipped;

	return skipped->last != NULL && skipped->rows != NIL &&
		   ((RsSkipped *) llast(skipped->rows))->until > since;
}

void
rs_hand_over_round(const RsEngine *engine)
{
	const RsIdType *type = &engine->id_type;
	const RsSkipped *row = engine->skipped.rows != NIL ? llast(engine->skipped.rows) : NULL;
	RsHandover handover = {.id_type = type->oid};
	char *id = handover.id;

	if (row == NULL || !row->waits_for_round ||
		datumEstimateSpace(row->position.id, false, type->byval, type->length) >
			sizeof(handover.id))
		return;
	handover.priority = row->position.priority;
	handover.due = row->position.due;
	datumSerialize(row->position.id, false, type->byval, type->length, &id);
	rs_duty_swap_handover(engine->subscription_id, &handover);
}

void
rs_take_over_round(RsEngine *engine)
{
	RsHandover handover = {.id_type = InvalidOid};
	char *id = handover.id;
	RsPosition position;
	bool isnull;

	if (rs_skipped_until(engine) != 0)
		return;
	rs_duty_swap_handover(engine->subscription_id, &handover);
	if (handover.id_type != engine->id_type.oid)
		return;
	position = (RsPosition){
		.priority = handover.priority, .due = handover.due, .id = datumRestore(&id, &isnull)};
	/* The floor has no delay, so it ends as soon as a claim finds nothing. */
	engine->skipped.floor = create(engine, position, DT_NOBEGIN);
	engine->skipped.floor_claims = HANDOVER_CLAIMS;
}
