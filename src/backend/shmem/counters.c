/*-------------------------------------------------------------------------
 *
 * counters.c
 *	  Monitoring data: the counters of subscriptions, the states of workers,
 *	  the running deliveries, and the names of our wait events.
 *
 * The data is in shared memory, so a restart resets it.  If there is no shared
 * memory, or an array is full, these functions do nothing, because monitoring
 * must never disturb a delivery.
 *
 * Twin: src/sql/plain/counters/counters.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "fmgr.h"
#include "common/hashfn.h"
#include "miscadmin.h"

#include "backend/derive_methods.h"
#include "backend/compat.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/slots.h"

/* The counters of the subscription that this process works for, or NULL. */
static RsCounters *my_counters = NULL;
static int32 my_subscription = 0;

/* ---------------------------------------------------------------- counters */

static RsCounters *
find_counters(Oid database, int32 subscription)
{
	Assert(LWLockHeldByMe(rs_shared->lock));

	for (int i = 0; i < RS_MAX_COUNTERS; i++)
	{
		RsCounters *counters = &rs_shared->counters[i];

		if (counters->database == database && counters->subscription == subscription)
			return counters;
	}
	return NULL;
}

static void
set_to_zero(RsCounters *counters)
{
	for (int i = 0; i < RS_COUNTER_COUNT; i++)
		pg_atomic_write_u64(&counters->count[i], 0);
	for (int i = 0; i < RS_RATE_BUCKETS; i++)
		pg_atomic_write_u64(&counters->rate[i], 0);
	rs_histogram_clear(&counters->waiting);
	rs_histogram_clear(&counters->running);
	rs_loaded_derive()->reset_stats(&counters->derive);
	counters->reset_at = GetCurrentTimestamp();
}

static bool
has_used_share(Oid role)
{
	int count = 0;

	for (int i = 0; i < RS_MAX_COUNTERS; i++)
		count += OidIsValid(rs_shared->counters[i].database) && rs_shared->counters[i].role == role;
	return count >= rs_share_of(RS_MAX_COUNTERS);
}

/* Return the counters of a subscription in this database, or NULL if this role gets no entry. */
static RsCounters *
get_counters(int32 subscription)
{
	RsCounters *counters = find_counters(MyDatabaseId, subscription);

	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	if (counters != NULL)
		return counters;
	counters = find_counters(InvalidOid, 0);
	if (counters == NULL || has_used_share(GetSessionUserId()))
	{
		/* A commit callback can get here, so send nothing to the client. */
		if (!rs_shared->subscriptions_full_logged)
			ereport(LOG_SERVER_ONLY,
					(errmsg("ruststream keeps counters for at most %d subscriptions per "
							"server, and %d per role",
							RS_MAX_COUNTERS, rs_share_of(RS_MAX_COUNTERS)),
					 errdetail("Further subscriptions work, but show no counters.")));
		rs_shared->subscriptions_full_logged = true;
		return NULL;
	}

	SpinLockAcquire(&counters->derive.mutex);
	memset(counters->derive.data, 0, sizeof(counters->derive.data));
	SpinLockRelease(&counters->derive.mutex);
	set_to_zero(counters);
	rs_score_clear(counters, /* is_resume */ false);
	pg_atomic_write_u64(&counters->served_at, 0);
	SpinLockAcquire(&counters->failing.mutex);
	counters->failing.version = InvalidTransactionId;
	counters->failing.in_minute = 0;
	SpinLockRelease(&counters->failing.mutex);
	SpinLockAcquire(&counters->round.mutex);
	counters->round.key_type = InvalidOid;
	SpinLockRelease(&counters->round.mutex);
	SpinLockAcquire(&counters->pruning.mutex);
	counters->pruning.version = InvalidTransactionId;
	SpinLockRelease(&counters->pruning.mutex);
	counters->role = GetSessionUserId();
	counters->subscription = subscription;
	counters->database = MyDatabaseId;
	return counters;
}

void
rs_stats_count_for(int32 subscription)
{
	if (rs_shared == NULL || (my_counters != NULL && my_subscription == subscription))
		return;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	my_counters = get_counters(subscription);
	my_subscription = subscription;
	LWLockRelease(rs_shared->lock);
}

static bool
is_listed(int32 subscription, const int32 *list, int length)
{
	for (int i = 0; i < length; i++)
	{
		if (list[i] == subscription)
			return true;
	}
	return false;
}

void
rs_subscriptions_forget(Oid dboid, const int32 *keep, int nkeep)
{
	RsDatabase *database;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	database = rs_database_find(dboid);
	if (database != NULL && nkeep == 0)
		database->has_subs = false;
	for (int i = 0; i < RS_MAX_COUNTERS; i++)
	{
		RsCounters *counters = &rs_shared->counters[i];

		if (counters->database != dboid || is_listed(counters->subscription, keep, nkeep))
			continue;
		rs_score_clear(counters, /* is_resume */ false);
		counters->database = InvalidOid;
		counters->subscription = 0;
	}
	for (int i = 0; i < rs_shared->subs; i++)
	{
		RsSharedSub *sub = &rs_shared->sub[i];

		if (sub->database != dboid || is_listed(sub->subscription, keep, nkeep))
			continue;
		sub->owner = InvalidOid;
		sub->permits = 0;
		sub->database = InvalidOid;
	}
	rs_wake_launcher();
	LWLockRelease(rs_shared->lock);
}

/* Count a delivery in the bucket of this moment. */
static void
count_rate(RsCounters *counters)
{
	uint64 number = (uint64) (GetCurrentTimestamp() / RS_RATE_BUCKET_USEC);

	rs_count_in_period(&counters->rate[number % RS_RATE_BUCKETS], (uint32) number);
}

/* Return true if this process has counters, and they still belong to its subscription. */
static bool
has_counters(void)
{
	return my_counters != NULL && my_counters->database == MyDatabaseId &&
		   my_counters->subscription == my_subscription;
}

RsFailing *
rs_stats_failing(void)
{
	return has_counters() ? &my_counters->failing : NULL;
}

RsSharedRound *
rs_stats_round(void)
{
	return has_counters() ? &my_counters->round : NULL;
}

RsPruning *
rs_stats_pruning(int32 subscription)
{
	return has_counters() && my_subscription == subscription ? &my_counters->pruning : NULL;
}

/* Return the counters of any subscription in this database, or NULL. */
static RsCounters *
counters_of(int32 subscription)
{
	RsCounters *counters;

	if (rs_shared == NULL)
		return NULL;
	if (has_counters() && my_subscription == subscription)
		return my_counters;
	/* Keep my_counters, because the handler of another subscription may call run_pending. */
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	counters = get_counters(subscription);
	LWLockRelease(rs_shared->lock);
	return counters;
}

RsDeriveStats *
rs_derive_stats_of(int32 subscription)
{
	RsCounters *counters = counters_of(subscription);

	return counters != NULL ? &counters->derive : NULL;
}

RsDeriveStats *
rs_derive_stats_of_server(void)
{
	return rs_shared != NULL ? &rs_shared->derive : NULL;
}

void
rs_stats_score(int32 subscription, rs_health_event event, bool is_schedule)
{
	RsCounters *counters;

	/* If this process has got no counters, do not search for them after each delivery. */
	if (my_subscription == subscription && !has_counters())
		return;
	counters = counters_of(subscription);
	if (counters != NULL)
		rs_score_add(counters, event, is_schedule);
}

bool
rs_stats_has_score(int32 subscription)
{
	RsCounters *counters;
	rs_health health = {0};

	if (rs_shared == NULL)
		return false;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	counters = find_counters(MyDatabaseId, subscription);
	if (counters != NULL)
		health = rs_score_read(counters);
	LWLockRelease(rs_shared->lock);
	return health.score > 0 || health.counts_all;
}

TimestampTz
rs_stats_progress_at(int32 subscription)
{
	RsCounters *counters;
	TimestampTz progress_at = DT_NOEND;

	if (rs_shared == NULL)
		return progress_at;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	counters = find_counters(MyDatabaseId, subscription);
	if (counters != NULL)
		progress_at = rs_score_read(counters).progress_at;
	LWLockRelease(rs_shared->lock);
	return progress_at;
}

void
rs_stats_clear_score(int32 subscription, bool is_resume)
{
	RsCounters *counters;

	if (rs_shared == NULL)
		return;
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	counters = find_counters(MyDatabaseId, subscription);
	if (counters != NULL)
		rs_score_clear(counters, is_resume);
	LWLockRelease(rs_shared->lock);
}

void
rs_stats_served(int32 subscription)
{
	rs_stats_count_for(subscription);
	if (has_counters())
		pg_atomic_write_u64(&my_counters->served_at, (uint64) GetCurrentTimestamp());
}

void
rs_stats_waited(const RsDelivery *delivery, TimestampTz now)
{
	const RsClaimedRow *row = &delivery->row;
	TimestampTz since = Max(row->due, row->published_at);

	if (has_counters() && !TIMESTAMP_NOT_FINITE(since))
		rs_histogram_add(&my_counters->waiting, since, now);
}

void
rs_stats_ran(TimestampTz since)
{
	if (has_counters())
		rs_histogram_add(&my_counters->running, since, GetCurrentTimestamp());
}

void
rs_stats_count(RsCounter counter)
{
	if (!has_counters())
		return;

	pg_atomic_fetch_add_u64(&my_counters->count[counter], 1);
	if (counter == RS_COUNT_DELIVERIES)
		count_rate(my_counters);
}

/* ------------------------------------------------------------------- slots */

void
rs_stats_attach(const RsSubscription *subscription)
{
	char queue_name[RS_QUEUE_NAME_BYTES];

	if (rs_shared == NULL)
		return;

	if (subscription->has_runs)
		strlcpy(queue_name, "the changes", sizeof(queue_name));
	else
		snprintf(queue_name, sizeof(queue_name), "%s.%s", subscription->queue.table.schema,
				 subscription->queue.table.name);

	rs_slot_attach_session();
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	my_counters = get_counters(subscription->id);
	my_subscription = subscription->id;
	if (rs_my_slot != NULL)
	{
		rs_my_slot->subscription = subscription->id;
		/*
		 * A worker keeps the role that it connected as, even if the subscription has a new owner.
		 */
		if (!rs_slot_is_worker(rs_my_slot))
			rs_my_slot->entry.owner = subscription->owner;
		rs_my_slot->queue = subscription->queue.relid;
		rs_copy_clipped(rs_my_slot->subscription_name, subscription->name, NAMEDATALEN);
		strlcpy(rs_my_slot->queue_name, queue_name, RS_QUEUE_NAME_BYTES);
	}
	LWLockRelease(rs_shared->lock);
}

/*
 * A session releases its slot after a drain.  A worker keeps its slot until it
 * exits, because the slot shows that the process exists.
 */
void
rs_stats_detach(void)
{
	my_counters = NULL;
	my_subscription = 0;
	if (rs_shared != NULL)
		rs_slot_detach_session();
}

/* Make the change count odd, so that readers of the slot try again.  See RsSlot.changecount. */
static void
begin_change(RsSlot *slot)
{
	Assert(slot == rs_my_slot);

	pg_atomic_write_u32(&slot->changecount, pg_atomic_read_u32(&slot->changecount) + 1);
	pg_write_barrier();
}

static void
end_change(RsSlot *slot)
{
	pg_write_barrier();
	pg_atomic_write_u32(&slot->changecount, pg_atomic_read_u32(&slot->changecount) + 1);
}

void
rs_stats_state(RsWorkerState state)
{
	TimestampTz now;

	if (rs_my_slot == NULL || rs_my_slot->state == state)
		return;
	now = GetCurrentTimestamp();
	begin_change(rs_my_slot);
	rs_my_slot->state = state;
	rs_my_slot->since = now;
	end_change(rs_my_slot);
}

void
rs_stats_delivery_begin(const RsDelivery *first, int count)
{
	if (rs_my_slot == NULL)
		return;
	begin_change(rs_my_slot);
	rs_copy_clipped(rs_my_slot->id, first->row.id_text, RS_ID_BYTES);
	rs_my_slot->id_hash = rs_id_hash(first->row.id_text);
	rs_my_slot->attempt = first->row.attempt;
	rs_my_slot->rows = count;
	rs_my_slot->delivery_since = first->claimed_at;
	rs_my_slot->lease_until = first->lease.token;
	rs_my_slot->lease_number = first->lease.number;
	rs_my_slot->delivering = true;
	end_change(rs_my_slot);
}

void
rs_stats_delivery_end(void)
{
	if (rs_my_slot == NULL)
		return;
	begin_change(rs_my_slot);
	rs_my_slot->delivering = false;
	end_change(rs_my_slot);
}

/* ------------------------------------------------------------------- waits */

uint32
rs_wait_event_idle(void)
{
#if PG_VERSION_NUM >= 170000
	static uint32 event = 0;

	if (event == 0)
		event = WaitEventExtensionNew("RuststreamIdle");
	return event;
#else
	return PG_WAIT_EXTENSION;
#endif
}

uint32
rs_wait_event_skip(void)
{
#if PG_VERSION_NUM >= 170000
	static uint32 event = 0;

	if (event == 0)
		event = WaitEventExtensionNew("RuststreamSkip");
	return event;
#else
	return PG_WAIT_EXTENSION;
#endif
}

uint32
rs_wait_event_autonomous(void)
{
#if PG_VERSION_NUM >= 170000
	static uint32 event = 0;

	if (event == 0)
		event = WaitEventExtensionNew("RuststreamAutonomous");
	return event;
#else
	return PG_WAIT_EXTENSION;
#endif
}

/* ------------------------------------------------------------ ids and resets */

uint64
rs_id_hash(const char *id)
{
	return hash_bytes_extended((const unsigned char *) id, (int) strlen(id), 0);
}

void
rs_stats_reset(int32 subscription)
{
	RsCounters *counters;

	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	counters = find_counters(MyDatabaseId, subscription);
	if (counters != NULL)
		set_to_zero(counters);
	LWLockRelease(rs_shared->lock);
}
