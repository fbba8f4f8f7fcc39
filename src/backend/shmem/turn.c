/*-------------------------------------------------------------------------
 *
 * turn.c
 *	  Share the position of the turns between sessions.  delivery/fair.c explains its use.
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
	Oid type;
	int16 length;
	bool byval;
	StringInfoData key; /* from datumSerialize; empty if no key had a turn yet */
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

		initStringInfo(&empty.key);
		enlargeStringInfo(&empty.key, RS_TURN_BYTES);
		MemoryContextSwitchTo(save);
		own = hash_search(turns, &subscription->id, HASH_ENTER, NULL);
		*own = empty;
	}
	return own;
}

NullableDatum
rs_turn_get(const RsSubscription *subscription, MemoryContext context)
{
	Oid type = subscription->queue.type[RS_ROLE_PARTITION_KEY];
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	NullableDatum key = {.isnull = true};

	if (own->type != type)
	{
		get_typlenbyval(type, &own->length, &own->byval);
		own->type = type;
		own->key.len = 0;
	}
	if (shared != NULL)
	{
		SpinLockAcquire(&shared->mutex);
		if (shared->version != own->version && shared->type == type)
		{
			memcpy(own->key.data, shared->key, shared->size);
			own->key.len = shared->size;
			own->version = shared->version;
		}
		SpinLockRelease(&shared->mutex);
	}
	if (own->key.len > 0)
	{
		MemoryContext save = MemoryContextSwitchTo(context);
		char *bytes = own->key.data;

		key.value = datumRestore(&bytes, &key.isnull);
		MemoryContextSwitchTo(save);
	}
	return key;
}

void
rs_turn_set(const RsSubscription *subscription, NullableDatum key)
{
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	int size = (int) datumEstimateSpace(key.value, key.isnull, own->byval, own->length);
	char *bytes;

	own->key.len = 0;
	enlargeStringInfo(&own->key, size);
	bytes = own->key.data;
	datumSerialize(key.value, key.isnull, own->byval, own->length, &bytes);
	own->key.len = size;
	if (shared == NULL || size > RS_TURN_BYTES)
		return;
	SpinLockAcquire(&shared->mutex);
	memcpy(shared->key, own->key.data, size);
	shared->size = size;
	shared->type = own->type;
	own->version = ++shared->version;
	SpinLockRelease(&shared->mutex);
}
