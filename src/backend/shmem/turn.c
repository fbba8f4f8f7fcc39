/*-------------------------------------------------------------------------
 *
 * turn.c
 *	  Share the position of the turns between sessions.  delivery/search/fair.c explains its use.
 *
 * The position is beside the subscription's counters.  Each process also has a copy, which it
 * follows until another process changes the shared position.  So the turns of one process also go
 * on without shared memory, and past a key that is too long for it.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/turn.h"

#include "lib/stringinfo.h"
#include "utils/datum.h"
#include "utils/hsearch.h"
#include "utils/lsyscache.h"
#include "utils/memutils.h"

typedef struct OwnTurn
{
	int32 subscription;
	uint64 version; /* of the shared position that this process saw last */
	Oid key_type;
	int16 key_length;
	bool key_byval;
	StringInfoData round; /* an RsRound, and then its key; empty if no key had a turn yet */
} OwnTurn;

static OwnTurn *
own_turn(const RsSubscription *subscription)
{
	static HTAB *turns = NULL;
	OwnTurn *own;

	if (turns == NULL)
	{
		HASHCTL control = {.keysize = sizeof(int32), .entrysize = sizeof(OwnTurn)};

		turns = hash_create("ruststream turns", 16, &control, HASH_ELEM | HASH_BLOBS);
	}
	own = hash_search(turns, &subscription->id, HASH_FIND, NULL);
	if (own == NULL)
	{
		MemoryContext save = MemoryContextSwitchTo(TopMemoryContext);
		OwnTurn empty = {.subscription = subscription->id};

		initStringInfo(&empty.round);
		enlargeStringInfo(&empty.round, RS_TURN_BYTES);
		MemoryContextSwitchTo(save);
		own = hash_search(turns, &subscription->id, HASH_ENTER, NULL);
		*own = empty;
	}
	return own;
}

RsRound
rs_turn_get(const RsSubscription *subscription, MemoryContext context)
{
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	RsRound round = {.last_turn.isnull = true};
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
		round.last_turn.value = datumRestore(&bytes, &round.last_turn.isnull);
		MemoryContextSwitchTo(save);
	}
	return round;
}

void
rs_turn_set(const RsSubscription *subscription, const RsRound *round)
{
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	NullableDatum key = round->last_turn;
	Size size = sizeof(RsRound) +
				datumEstimateSpace(key.value, key.isnull, own->key_byval, own->key_length);
	char *bytes;

	resetStringInfo(&own->round);
	enlargeStringInfo(&own->round, (int) size);
	memcpy(own->round.data, round, sizeof(RsRound));
	bytes = own->round.data + sizeof(RsRound);
	datumSerialize(key.value, key.isnull, own->key_byval, own->key_length, &bytes);
	own->round.len = (int) size;
	if (shared == NULL || own->round.len > RS_TURN_BYTES)
		return;
	SpinLockAcquire(&shared->mutex);
	memcpy(shared->round, own->round.data, own->round.len);
	shared->size = own->round.len;
	shared->key_type = own->key_type;
	own->version = ++shared->version;
	SpinLockRelease(&shared->mutex);
}
