/*-------------------------------------------------------------------------
 *
 * returns.c
 *	  A hash table of the rows that keep coming back.  delivery/search/backoff.c explains its use.
 *
 * The table has a fixed size, and knows a row by a hash of its database, subscription and id.  A
 * row has one of the PROBES places that follow its hash.  Each delivery looks for its row, and
 * nearly always in vain, so that search takes no lock.  The spinlock guards all other accesses.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/returns.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "storage/shmem.h"

/* The first rows overflow when about two thirds of the places are in use. */
#define SHARED_PLACES 131072
#define PRIVATE_PLACES 16384
#define PROBES 32

typedef struct Place
{
	volatile uint64 key; /* 0: free */
	TransactionId version;
	RsReturn value;
} Place;

struct RsReturns
{
	slock_t mutex;
	volatile bool was_used;
	int size;
	uint64 seed; /* secret, so that a role cannot choose an id that hides the row of another */
	Place places[FLEXIBLE_ARRAY_MEMBER];
};

static RsReturns *shared = NULL;

static Size
size_of(int places)
{
	return offsetof(RsReturns, places) + sizeof(Place) * (places + PROBES);
}

static RsReturns *
initialize(RsReturns *table, int places)
{
	memset(table, 0, size_of(places));
	SpinLockInit(&table->mutex);
	table->size = places;
	return table;
}

Size
rs_returns_shared_size(void)
{
	return size_of(SHARED_PLACES);
}

void
rs_returns_start(void)
{
	bool found;

	shared = ShmemInitStruct("ruststream returns", rs_returns_shared_size(), &found);
	if (!found && !pg_strong_random(&initialize(shared, SHARED_PLACES)->seed, sizeof(uint64)))
		elog(ERROR, "could not generate a random seed");
}

RsReturns *
rs_returns_shared(void)
{
	return shared;
}

RsReturns *
rs_returns_create(MemoryContext context)
{
	return initialize(MemoryContextAlloc(context, size_of(PRIVATE_PLACES)), PRIVATE_PLACES);
}

static uint64
key_of(const RsReturns *table, const RsSubscription *subscription, const char *id)
{
	uint64 seed = table->seed ^ ((uint64) MyDatabaseId << 32 | (uint32) subscription->id);

	return Max(hash_bytes_extended((const unsigned char *) id, (int) strlen(id), seed), 1);
}

static Place *
find(RsReturns *table, uint64 key)
{
	Place *first = &table->places[key % table->size];

	for (Place *place = first; place < first + PROBES; place++)
	{
		if (place->key == key)
			return place;
	}
	return NULL;
}

/* Return the place of a row with the table locked, or NULL without the lock. */
static Place *
find_and_lock(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	uint64 key;
	Place *place;

	if (table == NULL || !table->was_used)
		return NULL;
	key = key_of(table, subscription, id);
	place = find(table, key);
	if (place == NULL)
		return NULL;
	SpinLockAcquire(&table->mutex);
	if (place->key == key)
		return place;
	SpinLockRelease(&table->mutex);
	return NULL;
}

RsReturn
rs_returns_get(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	const Place *place = find_and_lock(table, subscription, id);
	RsReturn value = {0};

	if (place == NULL)
		return value;
	if (place->version == subscription->version)
		value = place->value;
	SpinLockRelease(&table->mutex);
	return value;
}

bool
rs_returns_put(RsReturns *table, const RsSubscription *subscription, const char *id, RsReturn value)
{
	uint64 key = key_of(table, subscription, id);
	TimestampTz long_ago = rs_steady_now() - RS_RETURN_LIFE;
	Place *first = &table->places[key % table->size];
	Place *place;

	SpinLockAcquire(&table->mutex);
	place = find(table, key);
	for (int i = 0; i < PROBES && place == NULL; i++)
	{
		if (first[i].key == 0 || first[i].value.until < long_ago)
			place = &first[i];
	}
	if (place != NULL)
		*place = (Place){.key = key, .version = subscription->version, .value = value};
	table->was_used = true;
	SpinLockRelease(&table->mutex);
	return place != NULL;
}

void
rs_returns_delete(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	Place *place = find_and_lock(table, subscription, id);

	if (place == NULL)
		return;
	place->key = 0;
	SpinLockRelease(&table->mutex);
}

int
rs_returns_waiting(const RsReturns *table, const RsSubscription *subscription)
{
	TimestampTz now = rs_steady_now();
	int count = 0;

	if (table == NULL)
		return 0;
	Assert(table != shared);
	for (int i = 0; i < table->size + PROBES; i++)
	{
		const Place *place = &table->places[i];

		if (place->key == 0 || place->version != subscription->version || place->value.is_delayed ||
			place->value.until <= now)
			continue;
		count++;
	}
	return count;
}
