/*-------------------------------------------------------------------------
 *
 * fair.c
 *	  The setting "fair": partition keys take turns.
 *
 * The keys form a ring, in the order of their index.  The rows without a key are one more member,
 * after the last key.  All sessions share one position in that ring: the key that had the last
 * turn (shmem/turn.c).  A claim reads the next keys by a skip scan, and series.c takes one row of
 * each.  So its cost does not depend on the number of due rows.  A busy key loses its turn.
 *
 * The position moves at the claim, so that the next claim need not pass the keys of this one.  It
 * moves back if claimed rows are released without a delivery.  No lock spans a claim, so claims
 * that overlap begin at the same position, and can give a key one more turn.
 *
 * No index leads past keys whose rows all wait, and there may be a million of them.  So if the ring
 * yields too little, the claim looks whether it can list all due rows instead.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/delivery.h"
#include "backend/shmem/turn.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "utils/typcache.h"

/* After this many portions of the ring, a claim tries to list the due rows. */
#define SHORT_SEARCH 2

/* The size of that list, and of the later portions.  The first portions are smaller. */
#define MAX_CANDIDATES (RS_MAX_GUARDS + 2)

/* After a plain scan has found too few keys, this many portions use only the skip scan. */
#define SKIP_SCANS 16

typedef struct Ring
{
	RsClaim *claim;
	FmgrInfo *compare; /* two keys */
	Oid collation;
	int limit;
	int found;
} Ring;

/* The member after the last key.  A portion that follows it begins with the first key. */
static const NullableDatum no_key = {.isnull = true};

static NullableDatum
key_of(const RsDelivery *delivery)
{
	return (NullableDatum){.value = delivery->row.series, .isnull = !delivery->row.has_series};
}

/* Compare two keys in the order of the index. */
static int
compare_keys(const Ring *ring, NullableDatum left, NullableDatum right)
{
	if (left.isnull || right.isnull)
		return (int) left.isnull - (int) right.isnull;
	return DatumGetInt32(
		FunctionCall2Coll(ring->compare, ring->collation, left.value, right.value));
}

/* Compare two rows by the turns of their keys, counted from the claim's position. */
static int
compare_turns(const void *a, const void *b, void *arg)
{
	const Ring *ring = arg;
	int laps = (int) (compare_keys(ring, key_of(a), ring->claim->last_turn) <= 0) -
			   (int) (compare_keys(ring, key_of(b), ring->claim->last_turn) <= 0);

	return laps != 0 ? laps : compare_keys(ring, key_of(a), key_of(b));
}

/* Give each candidate's key its turn. */
static void
take_turns(Ring *ring, const RsDelivery *rows, int count)
{
	RsClaim *claim = ring->claim;
	int keys = 0;

	while (keys < count && rows[keys].row.has_series)
		keys++;
	ring->found = rs_claim_candidates(claim, rows, keys, ring->found, ring->limit);
	if (keys == count || ring->found == ring->limit)
		return;
	ring->found = rs_claim_candidates(claim, rows + keys, 1, ring->found, ring->found + 1);
	keys++;
	ring->found = rs_claim_candidates(claim, rows + keys, count - keys, ring->found, ring->limit);
}

/*
 * If few rows are due, give a turn to each of their keys that follows the key of "last", and return
 * true.
 */
static bool
take_few(Ring *ring, const RsDelivery *last)
{
	RsDelivery *rows = palloc0(sizeof(RsDelivery) * MAX_CANDIDATES);
	int count = 0;
	int due;

	ring->claim->engine->mark.is_set = false;
	due = rs_find_first(ring->claim, true, rows, MAX_CANDIDATES);
	if (due == MAX_CANDIDATES)
		return false;
	qsort_arg(rows, due, sizeof(RsDelivery), compare_turns, ring);
	for (int i = 0; i < due; i++)
	{
		if (compare_turns(&rows[i], count > 0 ? &rows[count - 1] : last, ring) > 0)
			rows[count++] = rows[i];
	}
	take_turns(ring, rows, count);
	return true;
}

/*
 * Try to read a whole portion by a short plain scan.  If the keys have few rows, that is cheaper
 * than the skip scan, which descends the index for each key.
 */
static bool
read_near(RsEngine *engine, const RsValues *values, RsDelivery *rows, int size)
{
	static const rs_operation operations[3] = {[2] = RS_OP_TURNS_NEAR};

	if (engine->series.skip_scans > 0)
		engine->series.skip_scans--;
	else if (rs_find(engine, operations, true, values, rows) == size)
		return true;
	else
		engine->series.skip_scans = SKIP_SCANS;
	return false;
}

/* Find a candidate for each of the next keys.  After NULL, begin with the first key. */
static int
read_portion(const Ring *ring, NullableDatum after, RsDelivery *rows, int size)
{
	static const rs_operation operations[2][3] = {{[2] = RS_OP_TURNS_BEHIND}, {[2] = RS_OP_TURNS}};
	RsEngine *engine = ring->claim->engine;
	RsValues values;

	rs_claim_values(engine, size, &values);
	if (!after.isnull)
	{
		rs_value_set(&values, RS_PARAM_PARTITION_KEY, after.value);
		if (ring->limit > 1 && read_near(engine, &values, rows, size))
			return size;
	}
	return rs_find(engine, operations[after.isnull], true, &values, rows);
}

/* If the whole ring fits into the claim, give each key its turn and return true. */
static bool
take_all(Ring *ring)
{
	RsDelivery *rows = palloc0(sizeof(RsDelivery) * (ring->limit + 1));
	int count = read_portion(ring, no_key, rows, ring->limit + 1);

	if (count > ring->limit)
		return false;
	qsort_arg(rows, count, sizeof(RsDelivery), compare_turns, ring);
	take_turns(ring, rows, count);
	ring->claim->outlook.may_be_more = count > 1;
	return true;
}

/* Go round the ring once, until the claim is full. */
static void
go_round(Ring *ring)
{
	RsClaim *claim = ring->claim;
	NullableDatum after = claim->last_turn;
	RsDelivery *rows = palloc0(sizeof(RsDelivery) * (ring->limit + 1));
	int size = ring->limit + 1; /* one more shows whether another worker would find a row */
	int seen = 0;

	claim->engine->series.is_short = false;
	for (int portions = 1; ring->found < ring->limit; portions++)
	{
		bool has_wrapped = compare_keys(ring, after, claim->last_turn) < 0 ||
						   (after.isnull && !claim->last_turn.isnull);
		int count = read_portion(ring, after, rows, size);
		bool is_end;

		CHECK_FOR_INTERRUPTS();
		while (has_wrapped && count > 0 &&
			   compare_keys(ring, key_of(&rows[count - 1]), claim->last_turn) > 0)
			count--;
		is_end = count < size || !rows[count - 1].row.has_series;
		seen += count;
		take_turns(ring, rows, count);
		after = is_end ? no_key : key_of(&rows[count - 1]);
		if (compare_keys(ring, after, claim->last_turn) == 0 || (is_end && has_wrapped))
		{
			claim->outlook.may_be_more = seen > 1;
			claim->engine->series.is_short = seen <= ring->limit;
			return;
		}
		if (portions >= SHORT_SEARCH && size < MAX_CANDIDATES && !is_end &&
			ring->found < ring->limit)
		{
			if (take_few(ring, &rows[count - 1]))
				return;
			size = MAX_CANDIDATES;
			rows = palloc0(sizeof(RsDelivery) * size);
		}
		/* Rows that have left the list of skipped rows early must not run again yet (skip.c). */
		if (is_end && claim->engine->skipped.walk_until > rs_steady_now())
			return;
	}
}

/* After all turns, fill the claim with rows without a key.  It has this one already. */
static void
fill_up(Ring *ring, RsDelivery *row)
{
	RsSkipList *skipped = &ring->claim->engine->skipped;
	List *claimed = skipped->claimed;

	/* SKIP LOCKED does not skip the rows of this transaction. */
	skipped->claimed = lappend(list_copy(claimed), row);
	PG_TRY();
	{
		ring->found = rs_claim_candidates(ring->claim, row, 1, ring->found, ring->limit);
	}
	PG_FINALLY();
	{
		skipped->claimed = claimed;
	}
	PG_END_TRY();
}

int
rs_claim_fair(RsClaim *claim, int limit)
{
	RsEngine *engine = claim->engine;
	const RsQueue *queue = &engine->subscription->queue;
	TimestampTz began = GetCurrentTimestamp();
	Ring ring = {
		.claim = claim,
		.compare = &lookup_type_cache(queue->type[RS_ROLE_PARTITION_KEY], TYPECACHE_CMP_PROC_FINFO)
						->cmp_proc_finfo,
		.collation =
			TupleDescAttr(queue->shape, queue->attnum[RS_ROLE_PARTITION_KEY] - 1)->attcollation,
		.limit = IsolationUsesXactSnapshot() ? 1 : limit};

	claim->last_turn = rs_turn_get(engine->subscription, engine->claim_context);
	/* Going round needs two statements, because it wraps. */
	if (!engine->series.is_short || engine->skipped.walk_until > rs_steady_now() ||
		!take_all(&ring))
		go_round(&ring);
	if (ring.found == 0)
		rs_look_ahead(claim, began);
	/* Deliver in the order of the turns, because an early commit releases the last rows. */
	qsort_arg(claim->deliveries, ring.found, sizeof(RsDelivery), compare_turns, &ring);
	claim->turns = ring.found;
	for (int i = 0; i < claim->turns && ring.found < ring.limit; i++)
	{
		if (!claim->deliveries[i].row.has_series)
			fill_up(&ring, &claim->deliveries[i]);
	}
	return ring.found;
}

void
rs_pass_turns(const RsClaim *claim, int count)
{
	count = Min(count, claim->turns);
	if (claim->turns > 0 && claim->engine->subscription != NULL)
		rs_turn_set(claim->engine->subscription,
					count > 0 ? key_of(&claim->deliveries[count - 1]) : claim->last_turn);
}
