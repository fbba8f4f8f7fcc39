/*-------------------------------------------------------------------------
 *
 * key_rate.c
 *	  Keep the claims of each partition key within rate_limit_per_key, over all processes.
 *
 * A claim of a key uses a slot of rate_period / rate_limit_per_key, and the key's next claim may
 * begin when that slot has passed.  So a key needs an entry only during its slot.  As in rate.c, no
 * transaction holds anything, and a changed limit applies immediately.
 *
 * The limit must hold even if the entries run out, so a key without an entry waits for one.  A
 * subscription gets at most half of each set, and a role at most its share.
 *
 * Twin: src/sql/plain/delivery/search/key_rate.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "common/hashfn.h"
#include "miscadmin.h"

#include "backend/shmem/key_rate.h"
#include "backend/shmem/slots.h"

/* Include the table, because ids begin again if the extension is created again. */
static uint64
hash_subscription(const RsSubscription *subscription)
{
	uint32 fields[] = {MyDatabaseId, subscription->queue.relid, (uint32) subscription->id};

	return hash_bytes_extended((const unsigned char *) fields, sizeof(fields), 0);
}

static int64
slot_length(const RsSubscription *subscription)
{
	Assert(subscription->rate_limit_per_key > 0);

	/* Round up. */
	return (subscription->rate_period - 1) / subscription->rate_limit_per_key + 1;
}

static RsKeyRate *
set_of(uint64 hash)
{
	return rs_shared->key_rate[hash % RS_KEY_RATE_SETS];
}

/* Return the entry with the last slot of a key, or NULL. */
static RsKeyRate *
find_entry(uint64 hash)
{
	RsKeyRate *set = set_of(hash);

	for (int i = 0; i < RS_KEY_RATE_WAYS; i++)
	{
		if (set[i].slot.hash == hash && set[i].slot.begins != 0)
			return &set[i];
	}
	return NULL;
}

/*
 * Return an entry of the set that the subscription may use for a further key.  If there is none,
 * return NULL, and store in *until when the next slot of the set ends.
 */
static RsKeyRate *
find_room(RsKeyRate *set, const RsSubscription *subscription, TimestampTz now, TimestampTz *until)
{
	uint32 own_hash = (uint32) hash_subscription(subscription);
	int64 length = slot_length(subscription);
	TimestampTz first_end = DT_NOEND;
	RsKeyRate *unused = NULL;
	int of_subscription = 0;
	int of_owner = 0;

	for (int i = 0; i < RS_KEY_RATE_WAYS; i++)
	{
		bool is_own = set[i].slot.begins != 0 && set[i].subscription == own_hash;
		TimestampTz ends = is_own ? set[i].slot.begins + length : set[i].ends;

		if (ends <= now)
		{
			/* A lowered limit can revive a passed slot, so overwrite the oldest one. */
			if (unused == NULL || set[i].slot.begins < unused->slot.begins)
				unused = &set[i];
			continue;
		}
		of_subscription += is_own;
		of_owner += set[i].owner == subscription->owner;
		first_end = Min(first_end, ends);
	}
	if (unused != NULL && of_subscription < RS_KEY_RATE_WAYS / 2 &&
		of_owner < rs_share_of(RS_KEY_RATE_WAYS))
		return unused;
	*until = first_end;
	return NULL;
}

RsKeyWait
rs_key_rate_reserve(const RsSubscription *subscription, const char *key, RsKeySlot *slot)
{
	uint64 seed = hash_subscription(subscription);
	uint64 hash = hash_bytes_extended((const unsigned char *) key, (int) strlen(key), seed);
	int64 length = slot_length(subscription);
	RsKeyWait wait = {0};
	RsKeyRate *entry;
	TimestampTz now;

	LWLockAcquire(rs_shared->lock, slot != NULL ? LW_EXCLUSIVE : LW_SHARED);
	now = rs_steady_now();
	entry = find_entry(hash);
	if (entry != NULL && entry->slot.begins + length > now)
		wait.until = entry->slot.begins + length;
	else
	{
		/* Check the shares even if the key has an entry, because a passed slot does not count. */
		RsKeyRate *unused = find_room(set_of(hash), subscription, now, &wait.until);

		wait.lacks_room = unused == NULL;
		if (entry == NULL)
			entry = unused;
	}
	if (wait.until == 0 && slot != NULL)
	{
		*slot = (RsKeySlot){.hash = hash, .begins = now};
		*entry = (RsKeyRate){.slot = *slot,
							 .ends = now + length,
							 .subscription = (uint32) seed,
							 .owner = subscription->owner};
	}
	LWLockRelease(rs_shared->lock);
	return wait;
}

void
rs_key_rate_release(RsKeySlot *slot)
{
	RsKeyRate *entry;

	if (slot->begins == 0)
		return;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	entry = find_entry(slot->hash);
	/* If another claim has followed, our slot has passed. */
	if (entry != NULL && entry->slot.begins == slot->begins)
		*entry = (RsKeyRate){0};
	LWLockRelease(rs_shared->lock);
	*slot = (RsKeySlot){0};
}

bool
rs_key_rate_is_full(const RsSubscription *subscription)
{
	TimestampTz now = rs_steady_now();
	bool is_full = false;

	/* Lock for each set separately, so that claims do not wait for the whole scan. */
	for (int i = 0; i < RS_KEY_RATE_SETS && !is_full; i++)
	{
		TimestampTz until;

		LWLockAcquire(rs_shared->lock, LW_SHARED);
		is_full = find_room(rs_shared->key_rate[i], subscription, now, &until) == NULL;
		LWLockRelease(rs_shared->lock);
	}
	return is_full;
}
