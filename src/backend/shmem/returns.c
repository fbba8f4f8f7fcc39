/*-------------------------------------------------------------------------
 *
 * returns.c
 *	  A hash table of the rows that keep coming back.  delivery/search/backoff.c explains its use.
 *
 * The table has a fixed size, and knows a row by a hash of its database, subscription and id.  A
 * row has one of the PROBES buckets that follow its hash.  Each delivery looks for its row, and
 * rarely finds it, so that search takes no lock.  The spinlock guards all other accesses.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/returns.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "storage/shmem.h"

/* The first rows overflow when about two thirds of the buckets are in use. */
#define SHARED_BUCKETS 131072
#define PRIVATE_BUCKETS 16384
#define PROBES 32

typedef struct Bucket
{
	volatile uint64 key; /* 0: free */
	TransactionId version;
	RsReturn value;
} Bucket;

struct RsReturns
{
	slock_t mutex;
	volatile bool was_used;
	int size;
	uint64 seed; /* secret, so that a role cannot choose an id that hides the row of another */
	Bucket buckets[FLEXIBLE_ARRAY_MEMBER];
};

static RsReturns *shared = NULL;

static Size
size_of(int buckets)
{
	return offsetof(RsReturns, buckets) + sizeof(Bucket) * (buckets + PROBES);
}

static RsReturns *
initialize(RsReturns *table, int buckets)
{
	memset(table, 0, size_of(buckets));
	SpinLockInit(&table->mutex);
	table->size = buckets;
	return table;
}

Size
rs_returns_shared_size(void)
{
	return size_of(SHARED_BUCKETS);
}

void
rs_returns_start(void)
{
	bool found;

	shared = ShmemInitStruct("ruststream returns", rs_returns_shared_size(), &found);
	if (found)
		return;
	(void) initialize(shared, SHARED_BUCKETS);
	if (!pg_strong_random(&shared->seed, sizeof(uint64)))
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
	return initialize(MemoryContextAlloc(context, size_of(PRIVATE_BUCKETS)), PRIVATE_BUCKETS);
}

static uint64
key_of(const RsReturns *table, const RsSubscription *subscription, const char *id)
{
	uint64 seed = table->seed ^ ((uint64) MyDatabaseId << 32 | (uint32) subscription->id);

	return Max(hash_bytes_extended((const unsigned char *) id, (int) strlen(id), seed), 1);
}

static Bucket *
find(RsReturns *table, uint64 key)
{
	Bucket *first = &table->buckets[key % table->size];

	for (Bucket *bucket = first; bucket < first + PROBES; bucket++)
	{
		if (bucket->key == key)
			return bucket;
	}
	return NULL;
}

/* Return the bucket of a row with the table locked, or NULL without the lock. */
static Bucket *
find_and_lock(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	uint64 key;
	Bucket *bucket;

	if (table == NULL || !table->was_used)
		return NULL;
	key = key_of(table, subscription, id);
	bucket = find(table, key);
	if (bucket == NULL)
		return NULL;
	SpinLockAcquire(&table->mutex);
	if (bucket->key == key)
		return bucket;
	SpinLockRelease(&table->mutex);
	return NULL;
}

RsReturn
rs_returns_get(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	const Bucket *bucket = find_and_lock(table, subscription, id);
	RsReturn value = {0};

	if (bucket == NULL)
		return value;
	if (bucket->version == subscription->version)
		value = bucket->value;
	SpinLockRelease(&table->mutex);
	return value;
}

bool
rs_returns_put(RsReturns *table, const RsSubscription *subscription, const char *id, RsReturn value)
{
	uint64 key = key_of(table, subscription, id);
	TimestampTz long_ago = rs_steady_now() - RS_RETURN_LIFE;
	Bucket *first = &table->buckets[key % table->size];
	Bucket *bucket;

	SpinLockAcquire(&table->mutex);
	bucket = find(table, key);
	for (int i = 0; i < PROBES && bucket == NULL; i++)
	{
		if (first[i].key == 0 || first[i].value.until < long_ago)
			bucket = &first[i];
	}
	if (bucket != NULL)
		*bucket = (Bucket){.key = key, .version = subscription->version, .value = value};
	table->was_used = true;
	SpinLockRelease(&table->mutex);
	return bucket != NULL;
}

void
rs_returns_delete(RsReturns *table, const RsSubscription *subscription, const char *id)
{
	Bucket *bucket = find_and_lock(table, subscription, id);

	if (bucket == NULL)
		return;
	bucket->key = 0;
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
		const Bucket *bucket = &table->buckets[i];

		if (bucket->key == 0 || bucket->version != subscription->version ||
			bucket->value.is_delayed || bucket->value.until <= now)
			continue;
		count++;
	}
	return count;
}
