/*-------------------------------------------------------------------------
 *
 * shared.c
 *	  Create our shared memory, and remember the last crash.  shared.h describes the
 *	  layout and the locks.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "miscadmin.h"
#include "storage/ipc.h"
#include "storage/shmem.h"

#include "backend/compat.h"
#include "backend/shmem/shared.h"

/*
 * Two crashes count as consecutive if the time between them is at most CRASH_SERIES_MSEC, or at
 * most CRASH_SERIES_DELAYS times ruststream.crash_restart_delay.
 */
#define CRASH_SERIES_MSEC (5 * 60 * 1000)
#define CRASH_SERIES_DELAYS 60
#define CRASH_MAX_FACTOR 30

bool rs_workers_enabled = true;
int rs_max_workers; /* its default depends on max_worker_processes */
int rs_idle_timeout = 10000;
int rs_crash_restart_delay = 1000;

RsShared *rs_shared = NULL;

static shmem_request_hook_type previous_shmem_request = NULL;
static shmem_startup_hook_type previous_shmem_startup = NULL;

/*
 * The postmaster's copy, which survives when the server creates shared memory again after a crash.
 */
static RsCrash last_crash;

bool
rs_preloaded(void)
{
	return rs_shared != NULL;
}

void
rs_copy_clipped(char *target, const char *source, int size)
{
	int length = rs_clipped_length(source, size - 1);

	memcpy(target, source, length);
	target[length] = '\0';
}

void
rs_wake_launcher(void)
{
	Assert(LWLockHeldByMe(rs_shared->lock));

	if (rs_shared->launcher != NULL)
		SetLatch(rs_shared->launcher);
}

/* --------------------------------------------------------- start and crash */

static int
slot_count(void)
{
	return rs_max_workers + RS_SESSION_SLOTS;
}

static int
lease_count(void)
{
	return slot_count() + RS_BATCH_LEASES;
}

/* The leases follow the slots. */
static Size
lease_offset(void)
{
	return MAXALIGN(add_size(offsetof(RsShared, slot), mul_size(slot_count(), sizeof(RsSlot))));
}

/* The listeners follow the leases. */
static Size
listener_offset(void)
{
	return add_size(lease_offset(), mul_size(lease_count(), sizeof(RsLease)));
}

static Size
shared_size(void)
{
	return add_size(listener_offset(),
					mul_size(RS_CHANNELS * sizeof(pg_atomic_uint32), RS_WORDS_PER_CHANNEL));
}

static void
shmem_request(void)
{
	if (previous_shmem_request != NULL)
		previous_shmem_request();
	RequestAddinShmemSpace(add_size(shared_size(), rs_returns_shared_size()));
	RequestNamedLWLockTranche("ruststream", 1);
}

/* Copy a string from memory that a crash may have damaged. */
static void
copy_string(char *target, const char *source, Size size)
{
	memcpy(target, source, size);
	target[size - 1] = '\0';
}

bool
rs_slot_has_crashed(const RsSlot *slot)
{
	bool crashed = slot->delivering;

	for (int i = 0; i < RS_MAX_HELPERS; i++)
		crashed |= pg_atomic_read_u32(unconstify(pg_atomic_uint32 *, &slot->helper[i])) != 0;
	return slot->entry.cookie != 0 && crashed;
}

/*
 * Remember the delivery whose process has crashed.
 *
 * The postmaster calls this before it frees shared memory, after a crash (code 1) or at shutdown.
 * All other processes are gone.  Those that were only told to quit have noted that in their slots
 * (signals.c).  The crash may have damaged shared memory, so this function takes no lock, and
 * trusts no array length that is stored there.
 */
static void
remember_crash(int code, Datum arg)
{
	TimestampTz now = rs_steady_now();
	int64 series_msec =
		Max((int64) CRASH_SERIES_MSEC, (int64) rs_crash_restart_delay * CRASH_SERIES_DELAYS);

	if (code == 0 || rs_shared == NULL)
		return;

	if (last_crash.in_a_row > 0 && now - last_crash.at > series_msec * 1000)
		last_crash.in_a_row = 0;
	if (last_crash.in_a_row < PG_INT32_MAX)
		last_crash.in_a_row++;
	last_crash.at = now;
	last_crash.delivery.pid = 0;

	for (int i = 0; i < slot_count(); i++)
	{
		const RsSlot *slot = &rs_shared->slot[i];
		RsCrashed *crashed = &last_crash.delivery;

		if (!rs_slot_has_crashed(slot))
			continue;
		crashed->database = slot->entry.database;
		crashed->pid = slot->entry.pid;
		crashed->attempt = slot->attempt;
		copy_string(crashed->subscription_name, slot->subscription_name, NAMEDATALEN);
		copy_string(crashed->queue_name, slot->queue_name, RS_QUEUE_NAME_BYTES);
		copy_string(crashed->id, slot->id, RS_ID_BYTES);
	}
}

static void
shmem_startup(void)
{
	bool found;

	if (previous_shmem_startup != NULL)
		previous_shmem_startup();

	LWLockAcquire(AddinShmemInitLock, LW_EXCLUSIVE);
	rs_shared = ShmemInitStruct("ruststream", shared_size(), &found);
	if (!found)
	{
		memset(rs_shared, 0, shared_size());
		rs_shared->lock = &GetNamedLWLockTranche("ruststream")->lock;
		ConditionVariableInit(&rs_shared->left);
		ConditionVariableInit(&rs_shared->started);
		ConditionVariableInit(&rs_shared->settled);
		ConditionVariableInit(&rs_shared->helper_wanted);
		pg_atomic_init_u32(&rs_shared->lacks_helper, 0);
		pg_atomic_init_u64(&rs_shared->polls_reserved_until, 0);
		SpinLockInit(&rs_shared->derive.mutex);
		rs_shared->worker_slots = rs_max_workers;
		rs_shared->slots = slot_count();
		rs_shared->lease = (RsLease *) ((char *) rs_shared + lease_offset());
		rs_shared->listeners = (pg_atomic_uint32 *) ((char *) rs_shared + listener_offset());

		for (int i = 0; i < RS_CHANNELS * RS_WORDS_PER_CHANNEL; i++)
			pg_atomic_init_u32(&rs_shared->listeners[i], 0);
		for (int i = 0; i < RS_MAX_DATABASES; i++)
			pg_atomic_init_u32(&rs_shared->database[i].failures, 0);
		for (int i = 0; i < RS_MAX_COUNTERS; i++)
		{
			RsCounters *counters = &rs_shared->counters[i];

			pg_atomic_init_u64(&counters->served_at, 0);
			for (int j = 0; j < RS_COUNTER_COUNT; j++)
				pg_atomic_init_u64(&counters->count[j], 0);
			for (int j = 0; j < RS_RATE_BUCKETS; j++)
				pg_atomic_init_u64(&counters->rate[j], 0);
			rs_histogram_init(&counters->waiting);
			rs_histogram_init(&counters->running);
			SpinLockInit(&counters->health_mutex);
			SpinLockInit(&counters->failing.mutex);
			SpinLockInit(&counters->derive.mutex);
			SpinLockInit(&counters->round.mutex);
			SpinLockInit(&counters->pruning.mutex);
		}
		rs_scores_load(rs_shared->counters);
		for (int i = 0; i < rs_shared->slots; i++)
		{
			RsSlot *slot = &rs_shared->slot[i];

			pg_atomic_init_u32(&slot->call, 0);
			pg_atomic_init_u32(&slot->idle, 0);
			pg_atomic_init_u64(&slot->next_check_at, 0);
			pg_atomic_init_u64(&slot->busy_since, 0);
			pg_atomic_init_u64(&slot->used_at, 0);
			pg_atomic_init_u32(&slot->entry.stop, 0);
			pg_atomic_init_u32(&slot->changecount, 0);
			for (int j = 0; j < RS_MAX_HELPERS; j++)
				pg_atomic_init_u32(&slot->helper[j], 0);
		}
		rs_shared->leases = lease_count();
		for (int i = 0; i < rs_shared->leases; i++)
		{
			SpinLockInit(&rs_shared->lease[i].mutex);
			rs_shared->lease[i].slot = i < rs_shared->slots ? i : RS_NO_SLOT;
		}
		for (int i = 0; i < RS_DUE_LISTS; i++)
			SpinLockInit(&rs_shared->due_list[i].mutex);
		for (int i = 0; i < RS_CLAIMANT_SETS; i++)
			SpinLockInit(&rs_shared->claimants[i].mutex);
		for (int i = 0; i < RS_MAX_SHARED_SUBS; i++)
		{
			RsSharedSub *sub = &rs_shared->sub[i];

			pg_atomic_init_u32(&sub->hindrance, RS_HINDRANCE_NONE);
			pg_atomic_init_u32(&sub->taken, 0);
			pg_atomic_init_u64(&sub->taken_at, 0);
			pg_atomic_init_u32(&sub->announced, 0);
			pg_atomic_init_u32(&sub->called, 0);
			pg_atomic_init_u32(&sub->failures, 0);
			pg_atomic_init_u64(&sub->cooldown_until, 0);
			pg_atomic_init_u64(&sub->due_at, 0);
			pg_atomic_init_u64(&sub->poll_at, 0);
			pg_atomic_init_u64(&sub->poll_paid_at, 0);
			pg_atomic_init_u64(&sub->next_slice_at, 0);
			pg_atomic_init_u64(&sub->drains_until, 0);
		}
		for (int i = 0; i < RS_MAX_HEARTBEATS; i++)
		{
			RsHeartbeat *heartbeat = &rs_shared->heartbeat[i];

			pg_atomic_init_u32(&heartbeat->entry.stop, 0);
			pg_atomic_init_u32(&heartbeat->leases_taken, 0);
			pg_atomic_init_u32(&heartbeat->busy, 0);
			pg_atomic_init_u64(&heartbeat->next_check_at, 0);
		}
		for (int i = 0; i < RS_MAX_AUTONOMOUS; i++)
			pg_atomic_init_u32(&rs_shared->autonomous[i].stop, 0);

		rs_shared->crash = last_crash;
		if (last_crash.in_a_row > 0)
		{
			int64 factor = 1;

			for (int i = 1; i < last_crash.in_a_row && factor < CRASH_MAX_FACTOR; i++)
				factor *= 2;
			factor = Min(factor, CRASH_MAX_FACTOR);
			rs_shared->quiet_until = last_crash.at + factor * rs_crash_restart_delay * 1000;
		}
	}
	rs_returns_start();
	LWLockRelease(AddinShmemInitLock);

	/* Register the callback each time, because freeing shared memory removes it. */
	if (!IsUnderPostmaster)
		on_shmem_exit(remember_crash, (Datum) 0);
}

void
rs_shared_init(void)
{
	previous_shmem_request = shmem_request_hook;
	shmem_request_hook = shmem_request;
	previous_shmem_startup = shmem_startup_hook;
	shmem_startup_hook = shmem_startup;
}
