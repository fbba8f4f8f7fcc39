/*-------------------------------------------------------------------------
 *
 * leaves.c
 *	  Serve the leaves of a queue in round robin.  catalog/leaves.c says which queues have leaves.
 *
 * A claim reads one leaf, with that leaf's plans and skipped rows.  A wake-up does not name the
 * leaf, so a search goes through them in a circle, and nothing is due only if it has seen them all.
 * Most leaves have no due row most of the time, which an index probe shows (index_probe.c).
 *
 * A leaf keeps its time slice while it has due rows, for a time that is proportional to that of the
 * search.  So one busy leaf among many empty ones is delivered nearly as fast as an ordinary queue.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"
#include "backend/delivery/search/search.h"

#include "access/table.h"
#include "common/pg_prng.h"
#include "miscadmin.h"
#include "utils/rel.h"
#include "utils/resowner.h"

/* A time slice lasts this many times as long as the search before it, but within these limits. */
#define SLICE_FACTOR 10
#define SHORTEST_SLICE INT64CONST(2000) /* microseconds */
#define LONGEST_SLICE INT64CONST(50000)

/* What an engine keeps for a leaf. */
struct RsLeafState
{
	RsLeaf leaf;
	RsSkipList skipped; /* not valid while the engine has them: see RsLeaves.current */

	/* These are in the subscription's memory, or NULL if they have not been needed yet. */
	RsQueue *queue;
	RsPlans *plans;
	Oid claim_index;
};

/* Give the engine a leaf's skipped rows, and keep those of the previous leaf. */
static void
switch_to(RsEngine *engine, RsLeafState *state)
{
	RsLeaves *leaves = &engine->claims.leaves;
	TimestampTz all_until = engine->claims.skipped.all_until;

	if (leaves->current == state)
		return;
	if (leaves->current != NULL)
		leaves->current->skipped = engine->claims.skipped;
	else
		(void) rs_end_round(engine, DT_NOEND);
	engine->claims.skipped = state != NULL ? state->skipped : (RsSkipList){0};
	engine->claims.skipped.all_until = all_until;
	engine->claims.cursor.is_set = false;
	leaves->current = state;
}

RsSkipList *
rs_leaves_skipped(RsEngine *engine, int number, Oid *relid)
{
	RsLeafState *state = list_nth(engine->claims.leaves.states, number);

	*relid = state->leaf.relid;
	return state == engine->claims.leaves.current ? &engine->claims.skipped : &state->skipped;
}

/* ------------------------------------------------------------------ loading */

/* Remove a leaf's state from a list and return it, or return a new one. */
static RsLeafState *
take_state(List **states, Oid relid)
{
	ListCell *cell;

	foreach (cell, *states)
	{
		RsLeafState *state = lfirst(cell);

		if (state->leaf.relid != relid)
			continue;
		*states = list_delete_cell(*states, cell);
		return state;
	}
	return palloc0(sizeof(RsLeafState));
}

void
rs_leaves_take(RsEngine *engine)
{
	MemoryContext save = MemoryContextSwitchTo(engine->context);
	RsLeaves *leaves = &engine->claims.leaves;
	List *old = leaves->states;
	List *none = NIL;
	List **kept = rs_keeps_skipping(engine) ? &old : &none;
	int count = list_length(old);
	ListCell *cell;

	leaves->states = NIL;
	foreach (cell, engine->subscription->leaves)
	{
		const RsLeaf *leaf = lfirst(cell);
		RsLeafState *state = take_state(kept, leaf->relid);

		state->leaf = *leaf;
		leaves->states = lappend(leaves->states, state);
	}
	/* If the leaves are the same, let the search go on, or frequent reloads could keep it going. */
	if (old != NIL || list_length(leaves->states) != count)
		leaves->unseen = list_length(leaves->states);
	/* Workers that are replaced often must not all begin with the same leaves. */
	if (count == 0 && engine->session != NULL && engine->session->is_process)
		leaves->position = pg_prng_int32p(&pg_global_prng_state) / 2;
	foreach (cell, old)
	{
		switch_to(engine, lfirst(cell));
		(void) rs_end_round(engine, DT_NOEND);
		switch_to(engine, NULL);
	}
	list_free_deep(old);
	MemoryContextSwitchTo(save);
}

void
rs_leaves_forget(RsEngine *engine)
{
	ListCell *cell;

	foreach (cell, engine->claims.leaves.states)
	{
		RsLeafState *state = lfirst(cell);

		if (state->plans != NULL)
			rs_plans_free(state->plans);
		state->plans = NULL;
		state->queue = NULL;
	}
	engine->claims.leaves.has_slice = false;
}

/*
 * Open a leaf that is locked, and describe it at its first use.  Return NULL if it was dropped.
 * The engine must be up to date, because a leaf that has left the queue can have any columns.
 */
static Relation
open_leaf(RsEngine *engine, RsLeafState *state)
{
	Relation relation = try_table_open(state->leaf.relid, NoLock);

	if (relation != NULL && state->queue == NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(engine->subscription->context);
		RsQueue *queue = rs_leaf_queue(&engine->subscription->queue, relation);

		MemoryContextSwitchTo(save);
		state->claim_index = rs_queue_claim_index(queue);
		state->queue = queue;
	}
	return relation;
}

/* ------------------------------------------------------------------ probing */

/* Return true if a claim may find rows in a leaf.  Keep no lock, because there are many leaves. */
static bool
may_have_rows(RsEngine *engine, RsLeafState *state, RsRemainingRows *remaining)
{
	ResourceOwner outer = CurrentResourceOwner;
	ResourceOwner owner = ResourceOwnerCreate(outer, "ruststream leaf");
	Relation relation = NULL;
	bool result;

	CurrentResourceOwner = owner;
	/* If the leaf is locked, the claim will wait, or report that it is blocked. */
	result = OidIsValid(rs_try_lock_table(state->leaf.relid, AccessShareLock)) ||
			 rs_engine_is_outdated(engine);
	if (!result)
		relation = open_leaf(engine, state);
	if (relation != NULL)
	{
		result = rs_probe_index(engine->subscription, state->queue, relation, state->claim_index,
								remaining);
		table_close(relation, NoLock);
	}
	CurrentResourceOwner = outer;
	for (int phase = RESOURCE_RELEASE_BEFORE_LOCKS; phase <= RESOURCE_RELEASE_AFTER_LOCKS; phase++)
		ResourceOwnerRelease(owner, phase, false, false);
	ResourceOwnerDelete(owner);
	return result;
}

/* Take the locks that a delivery needs.  Never wait for a shard's move, which can take hours. */
static bool
lock_leaf(RsEngine *engine, const RsLeaf *leaf)
{
	return (!engine->subscription->queue.is_distributed ||
			LockAcquire(&leaf->move_lock, ShareLock, false, true) != LOCKACQUIRE_NOT_AVAIL) &&
		   rs_engine_lock_table(engine, leaf->relid, RowExclusiveLock);
}

/* Let the engine's statements use a leaf that is locked.  Return false if it was dropped. */
static bool
use_leaf(RsEngine *engine, RsLeafState *state)
{
	Relation relation = open_leaf(engine, state);

	if (relation == NULL)
		return false;
	table_close(relation, NoLock);
	if (state->plans == NULL)
		state->plans = rs_plans_create(state->queue, engine->context);
	switch_to(engine, state);
	engine->table = state->queue;
	engine->plans = state->plans;
	return true;
}

/* -------------------------------------------------------------- time slices */

static void
end_slice(RsLeaves *leaves)
{
	leaves->has_slice = false;
	leaves->position++;
}

/*
 * The end of a time slice drops the cursor (claim.c).  Without it, a claim must pass all skipped
 * rows, which can take longer than a time slice.  So a leaf with such rows keeps its time slice
 * while the cursor lasts.
 */
static bool
slice_is_over(const RsEngine *engine, TimestampTz now)
{
	bool needs_cursor = engine->claims.skipped.rows != NIL && engine->claims.cursor.is_set &&
						GetCurrentTimestamp() < engine->claims.cursor.until;

	return now >= engine->claims.leaves.slice_ends_at + (needs_cursor ? RS_CURSOR_MAX_LIFE : 0);
}

void
rs_leaves_begin_search(RsEngine *engine)
{
	RsLeaves *leaves = &engine->claims.leaves;

	leaves->unseen = list_length(leaves->states);
	if (leaves->unseen == 0)
		return;
	leaves->search_began = rs_steady_now();
	if (leaves->has_slice && slice_is_over(engine, leaves->search_began))
		end_slice(leaves);
}

bool
rs_leaves_choose(RsEngine *engine, RsRemainingRows *remaining)
{
	RsLeaves *leaves = &engine->claims.leaves;

	for (; leaves->unseen > 0; leaves->unseen--, end_slice(leaves))
	{
		RsLeafState *state;

		CHECK_FOR_INTERRUPTS();
		Assert(leaves->states != NIL);
		leaves->position %= list_length(leaves->states);
		state = list_nth(leaves->states, leaves->position);
		if (!leaves->has_slice && !may_have_rows(engine, state, remaining))
			continue;
		/* No leaf gets a time slice, and a claim that finds nothing ends the search. */
		if (engine->subscription->claims_whole)
			return true;
		if (!lock_leaf(engine, &state->leaf))
			remaining->was_blocked = true;
		else if (rs_engine_is_outdated(engine) || use_leaf(engine, state))
			break;
	}
	if (leaves->unseen > 0 && !leaves->has_slice)
	{
		TimestampTz now = rs_steady_now();
		int64 slice = (now - leaves->search_began) * SLICE_FACTOR;

		leaves->slice_ends_at = now + Min(Max(slice, SHORTEST_SLICE), LONGEST_SLICE);
		leaves->has_slice = true;
	}
	return leaves->has_slice;
}

bool
rs_leaves_pass(RsEngine *engine)
{
	RsLeaves *leaves = &engine->claims.leaves;

	if (!leaves->has_slice)
		return false;
	end_slice(leaves);
	return --leaves->unseen > 0;
}

bool
rs_leaves_lock_again(RsEngine *engine)
{
	const RsQueue *queue = &engine->subscription->queue;
	const RsLeaf *leaf;
	ListCell *cell;

	if (!queue->is_distributed)
		return rs_lock_partition(engine);
	leaf = &engine->claims.leaves.current->leaf;
	if (!lock_leaf(engine, leaf))
		return false;
	if (!rs_engine_is_outdated(engine))
		return true;
	/* A split of another shard may have given this one another lock. */
	foreach (cell, rs_local_shards(queue->relid))
	{
		const RsLeaf *shard = lfirst(cell);

		if (shard->relid == leaf->relid)
			return memcmp(&shard->move_lock, &leaf->move_lock, sizeof(LOCKTAG)) == 0;
	}
	return false;
}

/*
 * The lock's tag changes with the colocation group, and with a split of any earlier shard.  Neither
 * waits for a delivery, so a move may since have copied the claimed rows to another node.
 */
void
rs_leaves_check_location(RsEngine *engine)
{
	if (!rs_leaves_lock_again(engine))
		ereport(ERROR, errcode(ERRCODE_T_R_SERIALIZATION_FAILURE),
				errmsg("Citus changed the shards of queue %s during a delivery",
					   rs_relation_label(engine->subscription->queue.relid)));
}
