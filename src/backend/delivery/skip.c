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
 * The walk of series.c does not follow the claim order, so its rows cannot become the floor.  They
 * need no rounds either, because the walk gives each series a turn.  If such a row must leave a
 * full list early, the walk does not begin again before the row's retry_delay has passed.
 *
 * A failed row with a delay goes to the end of its priority, so it can starve only less urgent
 * rows.  A round would make its retry wait for all of them.  Instead, if retries keep failing, each
 * such failure yields one claim to the less urgent rows.  If that row fails too, it yields in turn.
 *
 * A worker that exits hands over its position, or workers that take turns would all fail on the
 * same rows.  Its last failed row becomes the floor of the next worker, which also continues the
 * walk.  This floor can hide urgent new rows, so it ends soon after the failures do.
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

/* Retries begin to yield when this many have failed since a claim last found nothing. */
#define FAILED_RETRIES 10

/* A yielded claim reads all due rows that are more urgent.  Then rest this many times as long. */
#define YIELD_REST 20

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

/* ----------------------------------------------------------------- yielding */

void
rs_yield_after_failure(RsEngine *engine, const RsDelivery *delivery)
{
	const RsQueue *queue = &engine->subscription->queue;
	RsYield *yield = &engine->skipped.yield;
	RsPosition position = rs_position_of(&delivery->row);

	if (queue->attnum[RS_ROLE_PRIORITY] == 0 || queue->table.fifo || !delivery->row.was_delayed)
		return;
	yield->failures = Min(yield->failures + 1, FAILED_RETRIES);
	if (yield->failures < FAILED_RETRIES ||
		(!yield->was_used && rs_steady_now() < yield->rests_until))
		return;
	position.due = DT_NOEND;
	discard(engine, &yield->floor);
	yield->floor = create(engine, position, rs_steady_now());
}

/* Call this after a claim's search.  Return true if the claim was yielded. */
static bool
end_yield(RsEngine *engine)
{
	RsYield *yield = &engine->skipped.yield;

	yield->was_used = yield->floor != NULL;
	if (yield->was_used)
	{
		TimestampTz now = rs_steady_now();

		yield->rests_until =
			Max(yield->rests_until, now) + (now - yield->floor->until) * YIELD_REST;
		discard(engine, &yield->floor);
	}
	return yield->was_used;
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
	bool has_released;

	skipped->yield.failures = 0;
	/* A yielded claim has not looked at all rows. */
	if (end_yield(engine) && time != DT_NOEND)
		return true;
	has_released = release(engine, time, true);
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

	if (engine->skipped.yield.floor != NULL)
		engine->skipped.yield.floor->until = rs_steady_now();
	/* A yielded claim has left due rows in front of its mark. */
	if (engine->skipped.yield.was_used)
		engine->mark.is_set = false;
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

	if (!end_yield(engine) && last != NULL &&
		rs_compare_positions(&engine->subscription->queue, rs_position_of(&claim->deliveries->row),
							 last->position) > 0)
		(void) rs_end_round(engine, last->until);
}

/* ---------------------------------------------------------------- handovers */

/* What a worker leaves to the next one. */
typedef struct Handover
{
	Oid id_type;
	int floor_claims;
	int failures;        /* see RsYield */
	RsPosition floor[2]; /* of the round and of a yield.  A NULL id in "values" means none */
	Oid series_type;     /* InvalidOid: the walk begins with the first series */
	char values[FLEXIBLE_ARRAY_MEMBER]; /* from datumSerialize: the two ids, and the series */
} Handover;

void
rs_hand_over(const RsEngine *engine)
{
	const RsSkipList *skipped = &engine->skipped;
	const RsIdType *id_type = &engine->id_type;
	const RsSkipped *floor[2] = {skipped->floor, skipped->yield.floor};
	int floor_claims = skipped->floor_claims > 0 ? skipped->floor_claims : HANDOVER_CLAIMS;
	RsIdType series_type = {.oid = InvalidOid};
	NullableDatum series = rs_walk_position(engine, &series_type);
	Size size =
		offsetof(Handover, values) +
		datumEstimateSpace(series.value, series.isnull, series_type.byval, series_type.length);
	RsPosition position[2] = {{0}};
	Handover *handover;
	ListCell *cell;
	char *values;

	foreach (cell, skipped->rows)
	{
		if (((RsSkipped *) lfirst(cell))->waits_for_round)
			floor[0] = lfirst(cell);
	}
	if (floor[0] == NULL && skipped->yield.failures == 0 && !OidIsValid(series_type.oid))
		return;
	for (int i = 0; i < 2; i++)
	{
		if (floor[i] != NULL)
			position[i] = floor[i]->position;
		size +=
			datumEstimateSpace(position[i].id, floor[i] == NULL, id_type->byval, id_type->length);
	}
	handover = palloc(Max(size, sizeof(Handover)));
	*handover = (Handover){.id_type = id_type->oid,
						   .floor_claims = floor_claims,
						   .failures = skipped->yield.failures,
						   .floor = {position[0], position[1]},
						   .series_type = series_type.oid};
	values = handover->values;
	for (int i = 0; i < 2; i++)
		datumSerialize(position[i].id, floor[i] == NULL, id_type->byval, id_type->length, &values);
	datumSerialize(series.value, series.isnull, series_type.byval, series_type.length, &values);
	rs_duty_leave_handover(engine->subscription_id, handover, size);
}

void
rs_take_over(RsEngine *engine)
{
	RsSkipList *skipped = &engine->skipped;
	RsSkipped **floor[2] = {&skipped->floor, &skipped->yield.floor};
	Handover *handover;
	NullableDatum series;
	char *values;

	if (rs_skipped_until(engine) != 0)
		return;
	handover = rs_duty_take_handover(engine->subscription_id);
	if (handover == NULL || handover->id_type != engine->id_type.oid)
		return;
	values = handover->values;
	for (int i = 0; i < 2; i++)
	{
		bool isnull;

		handover->floor[i].id = datumRestore(&values, &isnull);
		discard(engine, floor[i]);
		if (!isnull)
			*floor[i] = create(engine, handover->floor[i], rs_steady_now());
	}
	if (skipped->floor != NULL)
	{
		/* The floor has no delay, so it ends as soon as a claim finds nothing. */
		skipped->floor->until = DT_NOBEGIN;
		skipped->floor_claims = handover->floor_claims;
	}
	skipped->yield.failures = handover->failures;
	series.value = datumRestore(&values, &series.isnull);
	rs_continue_walk(engine, handover->series_type, series);
}

void
rs_end_handed_floor(RsEngine *engine)
{
	if (engine->skipped.floor_claims > 0)
		discard(engine, &engine->skipped.floor);
	engine->skipped.floor_claims = 0;
}
