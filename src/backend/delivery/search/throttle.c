/*-------------------------------------------------------------------------
 *
 * throttle.c
 *	  A search passes the keys that must wait, for rate_limit_per_key or for a failed row.
 *
 * A throttled key counts as busy, so it loses its turn (fair.c), and no row of it is locked or
 * written.  The search passes it with one step of the skip scan, however many rows it has.
 *
 * A claim with leases writes the row as soon as it finds it.  So the claim reserves the key's slot
 * first, and releases the slot if no delivery follows.
 *
 * Nothing announces the end of a slot, so an empty search reports it as the next due time.
 *
 * The later rows of a key that a failed row holds are due, so no index leads past such keys. During
 * an outage, each new task would wake a worker only to pass all of them again.  So a worker rests
 * after an empty search.  drain, wait_for and ruststream.claim do not, because they take an empty
 * result for an empty queue.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/search/search.h"
#include "backend/shmem/key_rate.h"

/*
 * With many waiting keys, one is always about to become free, and each empty search passes all of
 * them.  So the next search waits at least this long for each key.
 */
#define REST_PER_KEY INT64CONST(50) /* microseconds */

bool
rs_is_throttled(RsClaim *claim, Datum key, RsKeySlot *slot)
{
	const RsSubscription *subscription = claim->engine->subscription;
	RsRemainingRows *remaining = &claim->remaining;
	char *text;
	RsKeyWait wait;

	if (subscription->rate_limit_per_key == 0 || claim->engine->only_peeks)
		return false;
	text = rs_datum_text(key, subscription->queue.type[RS_ROLE_PARTITION_KEY]);
	wait = rs_key_rate_reserve(subscription, text, claim->only_peeks ? NULL : slot);
	pfree(text);
	if (wait.until == 0)
		return false;
	if (remaining->key_free_at == 0 || wait.until < remaining->key_free_at)
		remaining->key_free_at = wait.until;
	claim->throttled_keys++;
	return true;
}

void
rs_note_throttled(RsClaim *claim)
{
	RsRemainingRows *remaining = &claim->remaining;
	int64 wait;

	if (remaining->key_free_at == 0)
		return;
	wait = Max(remaining->key_free_at - rs_steady_now(), claim->throttled_keys * REST_PER_KEY);
	remaining->key_free_at = rs_steady_now() + wait;
	rs_note_due(remaining, GetCurrentTimestamp() + wait);
}

void
rs_rest_after_held_keys(RsClaim *claim)
{
	if (claim->engine->subscription->queue.table.keeps_place)
		claim->engine->claims.skipped.rests_until =
			rs_steady_now() + claim->waiting_keys * REST_PER_KEY;
}

bool
rs_is_resting(RsClaim *claim)
{
	int64 rest = claim->engine->claims.skipped.rests_until - rs_steady_now();
	bool is_in_wait = claim->is_requested && claim->only_peeks; /* of ruststream.wait */

	if (rest <= 0 || !(claim->engine->claims_again || is_in_wait))
		return false;
	rs_note_due(&claim->remaining, GetCurrentTimestamp() + rest);
	return true;
}

void
rs_release_key_slots(RsClaim *claim, int first)
{
	/* A search that has failed has not counted its rows. */
	for (int i = first; i < claim->capacity; i++)
		rs_key_rate_release(&claim->deliveries[i].key_slot);
}
