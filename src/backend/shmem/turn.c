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

typedef struct ValueType
{
	Oid oid;
	int16 length;
	bool byval;
} ValueType;

typedef struct OwnTurn
{
	int32 subscription;
	uint64 version; /* of the shared position that this process saw last */
	ValueType key_type;
	ValueType id_type;
	StringInfoData round; /* an RsRound, and then its values; empty if no key had a turn yet */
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

/* If a column has another type now, begin a new round. */
static void
update_type(OwnTurn *own, ValueType *type, Oid current)
{
	if (type->oid == current)
		return;
	get_typlenbyval(current, &type->length, &type->byval);
	type->oid = current;
	own->round.len = 0;
}

static void
write_value(OwnTurn *own, const ValueType *type, Datum value, bool isnull)
{
	int size = (int) datumEstimateSpace(value, isnull, type->byval, type->length);
	char *bytes;

	enlargeStringInfo(&own->round, size);
	bytes = own->round.data + own->round.len;
	datumSerialize(value, isnull, type->byval, type->length, &bytes);
	own->round.len += size;
}

static void
write_cutoff(OwnTurn *own, const RsCutoff *cutoff)
{
	if (!cutoff->is_set)
		return;
	write_value(own, &own->id_type, cutoff->id, false);
	write_value(own, &own->key_type, cutoff->series, false);
}

static void
read_cutoff(char **bytes, RsCutoff *cutoff)
{
	bool isnull;

	if (!cutoff->is_set)
		return;
	cutoff->id = datumRestore(bytes, &isnull);
	cutoff->series = datumRestore(bytes, &isnull);
}

RsRound
rs_turn_get(const RsSubscription *subscription, MemoryContext context)
{
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	RsRound round = {.last_turn.isnull = true};

	update_type(own, &own->key_type, subscription->queue.type[RS_ROLE_PARTITION_KEY]);
	update_type(own, &own->id_type, subscription->queue.type[RS_ROLE_ID]);
	if (shared != NULL)
	{
		SpinLockAcquire(&shared->mutex);
		if (shared->version != own->version && shared->key_type == own->key_type.oid &&
			shared->id_type == own->id_type.oid)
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

		/* The Datums in this copy may point into another process, so replace them. */
		memcpy(&round, own->round.data, sizeof(RsRound));
		round.last_turn.value = datumRestore(&bytes, &round.last_turn.isnull);
		read_cutoff(&bytes, &round.start);
		read_cutoff(&bytes, &round.end);
		MemoryContextSwitchTo(save);
	}
	return round;
}

void
rs_turn_set(const RsSubscription *subscription, const RsRound *round)
{
	RsSharedTurn *shared = rs_stats_turn();
	OwnTurn *own = own_turn(subscription);
	ValueType key_type = own->key_type;

	/* If memory runs out halfway, the missing type makes rs_turn_get discard the bytes. */
	own->key_type.oid = InvalidOid;
	resetStringInfo(&own->round);
	appendBinaryStringInfo(&own->round, (const char *) round, sizeof(RsRound));
	write_value(own, &key_type, round->last_turn.value, round->last_turn.isnull);
	write_cutoff(own, &round->start);
	write_cutoff(own, &round->end);
	own->key_type = key_type;
	if (shared == NULL || own->round.len > RS_TURN_BYTES)
		return;
	SpinLockAcquire(&shared->mutex);
	memcpy(shared->round, own->round.data, own->round.len);
	shared->size = own->round.len;
	shared->key_type = own->key_type.oid;
	shared->id_type = own->id_type.oid;
	own->version = ++shared->version;
	SpinLockRelease(&shared->mutex);
}
