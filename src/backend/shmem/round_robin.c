/*-------------------------------------------------------------------------
 *
 * round_robin.c
 *	  Share the position of the round robin between sessions.  See delivery/search/fair.c.
 *
 * The position is beside the subscription's counters.  Each process also has a copy, which it
 * follows until another process changes the shared position.  So the round of one process also goes
 * on without shared memory, and past a key that is too long for it.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/round_robin.h"

#include "lib/stringinfo.h"
#include "utils/datum.h"
#include "utils/hsearch.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

typedef struct OwnRound
{
	int32 subscription;
	uint64 version; /* of the shared position that this process saw last */
	Oid key_type;
	int16 key_length;
	bool key_byval;
	StringInfoData round; /* an RsRound, and then its key; empty if no key was served yet */
} OwnRound;

static OwnRound *
own_round(const RsSubscription *subscription)
{
	static HTAB *rounds = NULL;
	OwnRound *own;

	if (rounds == NULL)
	{
		HASHCTL control = {.keysize = sizeof(int32), .entrysize = sizeof(OwnRound)};

		rounds = hash_create("ruststream rounds", 16, &control, HASH_ELEM | HASH_BLOBS);
	}
	own = hash_search(rounds, &subscription->id, HASH_FIND, NULL);
	if (own == NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(TopMemoryContext);
		OwnRound empty = {.subscription = subscription->id};

		initStringInfo(&empty.round);
		enlargeStringInfo(&empty.round, RS_ROUND_BYTES);
		MemoryContextSwitchTo(save);
		own = hash_search(rounds, &subscription->id, HASH_ENTER, NULL);
		*own = empty;
	}
	return own;
}

RsRound
rs_round_get(const RsSubscription *subscription, MemoryContext context)
{
	RsSharedRound *shared = rs_stats_round();
	OwnRound *own = own_round(subscription);
	RsRound round = {.last_key.isnull = true};
	Oid key_type = subscription->queue.type[RS_ROLE_PARTITION_KEY];

	/* If the column has another type now, begin a new round. */
	if (own->key_type != key_type)
	{
		get_typlenbyval(key_type, &own->key_length, &own->key_byval);
		own->key_type = key_type;
		own->round.len = 0;
	}
	if (shared != NULL)
	{
		SpinLockAcquire(&shared->mutex);
		if (shared->version != own->version && shared->key_type == own->key_type)
		{
			memcpy(own->round.data, shared->round, shared->size);
			own->round.len = shared->size;
			own->version = shared->version;
		}
		SpinLockRelease(&shared->mutex);
	}
	if (own->round.len > 0)
	{
		MemoryContext save = MemoryContextSwitchTo(context);
		char *bytes = own->round.data + sizeof(RsRound);

		/* The key in this copy may point into another process, so replace it. */
		memcpy(&round, own->round.data, sizeof(RsRound));
		round.last_key.value = datumRestore(&bytes, &round.last_key.isnull);
		MemoryContextSwitchTo(save);
	}
	return round;
}

void
rs_round_set(const RsSubscription *subscription, const RsRound *round)
{
	RsSharedRound *shared = rs_stats_round();
	OwnRound *own = own_round(subscription);
	NullableDatum key = round->last_key;
	Size size = sizeof(RsRound) +
				datumEstimateSpace(key.value, key.isnull, own->key_byval, own->key_length);
	char *bytes;

	/* rs_round_get has looked up the key's type. */
	Assert(OidIsValid(own->key_type));

	resetStringInfo(&own->round);
	enlargeStringInfo(&own->round, (int) size);
	memcpy(own->round.data, round, sizeof(RsRound));
	bytes = own->round.data + sizeof(RsRound);
	datumSerialize(key.value, key.isnull, own->key_byval, own->key_length, &bytes);
	own->round.len = (int) size;
	if (shared == NULL || own->round.len > RS_ROUND_BYTES)
		return;
	SpinLockAcquire(&shared->mutex);
	memcpy(shared->round, own->round.data, own->round.len);
	shared->size = own->round.len;
	shared->key_type = own->key_type;
	own->version = ++shared->version;
	SpinLockRelease(&shared->mutex);
}
