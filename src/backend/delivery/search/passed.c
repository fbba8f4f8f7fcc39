/*-------------------------------------------------------------------------
 *
 * passed.c
 *	  Search for rows whose lock key is free, without reading the same backlog again and again.
 *
 * No index leads past the rows of a held key, so a full search reads all of them.  If that was
 * expensive, the engine avoids further full searches for ten times as long, in two ways:
 *
 * - It searches behind the last row that a full search has found.  New rows usually arrive there.
 * - If the full search has found nothing, a worker also has a cooldown, during which it looks
 *	 nowhere else.  drain has none, because it would return while a row is due.
 *
 * A row that appears among the passed rows therefore waits until that time is over.  But each claim
 * still tries the first due rows (form/advisory.c), so it immediately sees if their key is
 * released.  And no row overtakes the passed rows of its own key, because a candidate whose key was
 * held during the full search causes a new one.
 *
 * A poll's cooldown is much longer, unless a key was released, because only a row that has woken no
 * worker can have appeared.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/search/search.h"

#include "miscadmin.h"
#include "storage/lock.h"
#include "utils/datum.h"
#include "utils/memutils.h"

#define EXPENSIVE INT64CONST(1000) /* microseconds */
#define PAUSE_FACTOR 10
#define POLL_PAUSE_FACTOR 200
#define LONGEST_PAUSE (10 * USECS_PER_SEC)

typedef struct Locks
{
	LOCKTAG *tags; /* sorted */
	int count;
} Locks;

/* The last full search of a queue or a leaf. */
typedef struct Passed
{
	const RsQueue *table;
	TimestampTz ended;
	int64 duration;
	TimestampTz until; /* when the next full search is due; 0: now */
	bool found_nothing;
	Locks held; /* by other sessions, if the search was expensive */

	/* The row behind which the engine searches. */
	bool has_row;
	MemoryContext row_context;
	RsPosition position;
} Passed;

static Passed *
passed_of(RsEngine *engine)
{
	MemoryContext save;
	Passed *passed;
	ListCell *cell;

	foreach (cell, engine->claims.passed)
	{
		passed = lfirst(cell);
		if (passed->table == engine->table)
			return passed;
	}
	save = MemoryContextSwitchTo(engine->subscription->context);
	passed = palloc0(sizeof(Passed));
	passed->table = engine->table;
	passed->held.tags = palloc(0);
	passed->row_context =
		AllocSetContextCreate(CurrentMemoryContext, "ruststream passed", ALLOCSET_SMALL_SIZES);
	engine->claims.passed = lappend(engine->claims.passed, passed);
	MemoryContextSwitchTo(save);
	return passed;
}

static int
compare_tags(const void *left, const void *right)
{
	return memcmp(left, right, sizeof(LOCKTAG));
}

/* Return the advisory locks of other sessions, in the current context. */
static Locks
read_locks(void)
{
	const LockData *all = GetLockStatusData();
	Locks locks = {.tags = palloc(sizeof(LOCKTAG) * all->nelements)};

	for (int i = 0; i < all->nelements; i++)
	{
		const LockInstanceData *lock = &all->locks[i];

		if (lock->locktag.locktag_type == LOCKTAG_ADVISORY && lock->pid != MyProcPid)
			locks.tags[locks.count++] = lock->locktag;
	}
	qsort(locks.tags, locks.count, sizeof(LOCKTAG), compare_tags);
	return locks;
}

static bool
has_lock(Locks locks, const LOCKTAG *tag)
{
	return bsearch(tag, locks.tags, locks.count, sizeof(LOCKTAG), compare_tags) != NULL;
}

static bool
are_still_held(Locks before)
{
	Locks now = read_locks();

	for (int i = 0; i < before.count; i++)
	{
		if (!has_lock(now, &before.tags[i]))
			return false;
	}
	return true;
}

/* Search behind the row.  Return 0 if there are no candidates, or if they must not be taken. */
static int
find_behind(RsEngine *engine, Passed *passed, int limit, RsDelivery *candidates)
{
	TimestampTz began = rs_steady_now();
	RsValues values;
	bool may_overtake = false;
	int count;

	rs_claim_values(engine, limit, &values);
	Assert(passed->has_row);
	rs_search_behind(&values, passed->position);
	count = rs_query_candidates(engine, RS_OP_FREE_CANDIDATES_BEHIND, &values, candidates);
	/* The row is useless if most of the backlog is behind it. */
	passed->has_row = rs_steady_now() - began < passed->duration / 2;
	for (int i = 0; i < count; i++)
		may_overtake |= has_lock(passed->held, &candidates[i].lock.set.tags[0]);
	/* If the time is over, keep the candidates, so that a lone task waits for no full search. */
	if (may_overtake || began >= passed->until)
		passed->until = 0;
	return may_overtake ? 0 : count;
}

void
rs_note_full_search(RsEngine *engine, TimestampTz began, bool found_nothing)
{
	Passed *passed = passed_of(engine);
	TimestampTz now = rs_steady_now();
	Locks held;

	passed->ended = now;
	passed->duration = now - began;
	passed->found_nothing = found_nothing && passed->duration >= EXPENSIVE;
	passed->has_row &= found_nothing;
	passed->until = 0;
	if (passed->duration < EXPENSIVE)
		return;
	passed->until = now + Min(passed->duration * PAUSE_FACTOR, LONGEST_PAUSE);
	held = read_locks();
	passed->held.tags = repalloc(passed->held.tags, sizeof(LOCKTAG) * held.count);
	passed->held.count = held.count;
	memcpy(passed->held.tags, held.tags, sizeof(LOCKTAG) * held.count);
}

/* Return true if the full search must not be repeated yet. */
static bool
in_cooldown(RsClaim *claim, const Passed *passed)
{
	TimestampTz now = rs_steady_now();

	if (!claim->engine->claims_again || !passed->found_nothing)
		return false;
	if (claim->engine->is_polling &&
		now - passed->ended < Min(passed->duration * POLL_PAUSE_FACTOR, LONGEST_PAUSE) &&
		are_still_held(passed->held))
		return true;
	if (now < passed->until)
		rs_note_due(&claim->remaining, GetCurrentTimestamp() + (passed->until - now));
	return now < passed->until;
}

int
rs_find_free(RsClaim *claim, bool may_shorten, int limit, RsDelivery *candidates)
{
	RsEngine *engine = claim->engine;
	Passed *passed = passed_of(engine);
	TimestampTz began;
	RsValues values;
	int count = 0;

	if (may_shorten && passed->has_row && passed->until != 0)
		count = find_behind(engine, passed, limit, candidates);
	if (count > 0 || in_cooldown(claim, passed))
		return count;
	began = rs_steady_now();
	rs_claim_values(engine, limit, &values);
	count = rs_query_candidates(engine, RS_OP_FREE_CANDIDATES, &values, candidates);
	rs_note_full_search(engine, began, count == 0);
	return count;
}

void
rs_note_free_row(RsEngine *engine, const RsClaimedRow *row)
{
	Passed *passed = passed_of(engine);
	MemoryContext save;

	if (passed->duration < EXPENSIVE)
		return;
	/*
	 * A claim behind a cursor would not try the first rows, and so not see that their key is free.
	 */
	engine->claims.cursor.until = DT_NOBEGIN;
	if (passed->has_row)
		return;
	MemoryContextReset(passed->row_context);
	save = MemoryContextSwitchTo(passed->row_context);
	passed->position = rs_position_of(row);
	passed->position.id = datumCopy(row->id, engine->id_type.byval, engine->id_type.length);
	passed->has_row = true;
	MemoryContextSwitchTo(save);
}
