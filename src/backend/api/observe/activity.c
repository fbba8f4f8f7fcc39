/*-------------------------------------------------------------------------
 *
 * activity.c
 *	  Return the subscriptions' counters and the running workers from shared
 *	  memory, for the views.  Reset the counters.
 *
 * Twin: src/sql/plain/api/observe/status.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/observe/observe.h"
#include "backend/catalog/catalog.h"
#include "backend/catalog/citus.h"
#include "backend/compat.h"
#include "backend/shmem/background.h"
#include "backend/shmem/lease.h"
#include "backend/shmem/subscriptions.h"

#include "funcapi.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/tuplestore.h"

RS_FUNCTION_INFO(rs_sql_counters);
RS_FUNCTION_INFO(rs_sql_percentiles);
RS_FUNCTION_INFO(rs_sql_workers);
RS_FUNCTION_INFO(rs_sql_reset_stats);

#define COUNTERS_COLUMNS (2 + RS_COUNTER_COUNT + 8)

#define PERCENTILES_COLUMNS (1 + 2 * RS_PERCENTILES)

#define WORKERS_COLUMNS 9

/*
 * Give up reading a slot after this many attempts, if its process writes to it during each of them.
 */
#define MAX_READS 1000

#define WORKER_STATE_WORD(symbol, word) [symbol] = word,

static const char *const worker_state_words[] = {RS_WORKER_STATES(WORKER_STATE_WORD)};

/*
 * Return the deliveries per second in the last minute: the sum of the complete
 * buckets and the current one, divided by the time that they cover.
 */
static double
read_rate(RsCounters *counters, TimestampTz now)
{
	uint64 number = (uint64) (now / RS_RATE_BUCKET_USEC);
	int64 covered = (RS_RATE_BUCKETS - 1) * RS_RATE_BUCKET_USEC + now % RS_RATE_BUCKET_USEC;
	uint64 sum = 0;

	for (int i = 0; i < RS_RATE_BUCKETS; i++)
	{
		uint64 bucket = pg_atomic_read_u64(&counters->rate[i]);

		if (((number - (bucket >> 32)) & PG_UINT32_MAX) < RS_RATE_BUCKETS)
			sum += bucket & PG_UINT32_MAX;
	}
	covered = Min(covered, Max(now - counters->reset_at, USECS_PER_SEC));
	return (double) sum * USECS_PER_SEC / covered;
}

/*
 * Copy a slot of this database.  Return false if it has no process.
 *
 * The copy is consistent: the process had this delivery at some moment during the
 * call.
 */
static bool
read_slot(RsSlot *slot, RsSlot *copy)
{
	bool present;
	int reads = 0;

	/* The process cannot leave its slot while we hold the lock. */
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	present =
		(slot->entry.cookie != 0 && slot->entry.pid != 0 && slot->entry.database == MyDatabaseId);
	while (present)
	{
		uint32 before = pg_atomic_read_u32(&slot->changecount);

		pg_read_barrier();
		memcpy(copy, slot, sizeof(RsSlot));
		pg_read_barrier();
		if ((before % 2 == 0 && before == pg_atomic_read_u32(&slot->changecount)) ||
			++reads >= MAX_READS)
			break;
	}
	LWLockRelease(rs_shared->lock);

	/* Do not show a delivery that may be inconsistent.  Its id may lack the final zero. */
	if (reads >= MAX_READS)
		copy->delivering = false;
	copy->id[RS_ID_BYTES - 1] = '\0';
	return present;
}

/* What hinders a subscription, in the terms of ruststream_internal.counters(). */
typedef struct Health
{
	char reason[RS_REASON_BYTES];
	char setting[NAMEDATALEN];
	bool is_error; /* the reason is an error of a worker */
	bool lacks_slot;
} Health;

static const char *const hindrance_words[] = {
	[RS_HINDRANCE_WORKER_FAILS] = "its worker exited right after its start: see the server's log",
	[RS_HINDRANCE_NO_HEARTBEAT] =
		"waiting for a process for its heartbeat: raise max_worker_processes",
	[RS_HINDRANCE_HEARTBEAT_FAILS] =
		"its heartbeat exited right after its start: see the server's log"};

/*
 * Return the health of a subscription from its shared state, which may be NULL.  The caller holds
 * the lock.
 */
static Health
read_health(RsSharedSub *sub)
{
	Health health = {0};
	const RsTrouble *trouble;
	uint32 hindrance;

	Assert(LWLockHeldByMe(rs_shared->lock));

	if (sub == NULL)
		return health;
	trouble = &rs_shared->trouble[sub - rs_shared->sub];
	hindrance = pg_atomic_read_u32(&sub->hindrance);
	Assert(hindrance < lengthof(hindrance_words));
	if (trouble->problem[0] != '\0')
		strlcpy(health.reason, trouble->problem, RS_REASON_BYTES);
	else if (hindrance_words[hindrance] != NULL)
		strlcpy(health.reason, hindrance_words[hindrance], RS_REASON_BYTES);
	else if ((hindrance == RS_HINDRANCE_NO_SLOT || rs_background_is_stuck(sub)) &&
			 pg_atomic_read_u32(&sub->taken) == 0)
		health.lacks_slot = true; /* a worker's error may be outdated while no worker can start */
	else if (trouble->broken[0] != '\0')
	{
		health.is_error = true;
		strlcpy(health.reason, trouble->broken, RS_REASON_BYTES);
		strlcpy(health.setting, trouble->needed_setting, NAMEDATALEN);
	}
	return health;
}

/* Return the number of workers that serve a subscription.  The caller holds the lock. */
static int
count_workers(int32 subscription)
{
	int workers = 0;

	for (int i = 0; i < rs_shared->worker_slots; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		workers += slot->entry.cookie != 0 && slot->entry.pid != 0 &&
				   slot->entry.database == MyDatabaseId && slot->subscription == subscription &&
				   pg_atomic_read_u32(&slot->idle) == 0;
	}
	return workers;
}

/* Add the row of a subscription.  If it has no counters, add a row only if something hinders it. */
static void
put_counters(ReturnSetInfo *result, int32 subscription, RsCounters *counters)
{
	Datum values[COUNTERS_COLUMNS];
	bool nulls[COUNTERS_COLUMNS] = {false};
	int column = 0;
	int workers;
	Health health;
	RsVisibility seen;
	int64 counts[RS_COUNTER_COUNT] = {0};
	double rate = 0;
	TimestampTz served_at = 0;
	rs_health score = {.progress_at = PgStartTime};
	TimestampTz reset_at = 0;

	/* Do not allocate memory while holding the lock, so form the tuple afterwards. */
	LWLockAcquire(rs_shared->lock, LW_SHARED);
	if (counters != NULL &&
		(counters->database != MyDatabaseId || counters->subscription != subscription))
		counters = NULL;
	health = read_health(rs_sub_find(subscription));
	workers = count_workers(subscription);
	LWLockRelease(rs_shared->lock);
	if (counters == NULL && health.reason[0] == '\0' && !health.lacks_slot)
		return;

	/*
	 * Any role may call this function.  Members of pg_monitor see the numbers.  Only members
	 * of the subscription's owner see the error text.
	 */
	seen = rs_subscription_visibility(subscription);
	if (seen == RS_SEES_NOTHING)
		return;
	if (health.is_error && seen != RS_SEES_ALL)
		strlcpy(health.reason, "not shown", RS_REASON_BYTES);

	if (counters != NULL)
	{
		for (int i = 0; i < RS_COUNTER_COUNT; i++)
			counts[i] = (int64) pg_atomic_read_u64(&counters->count[i]);
		rate = read_rate(counters, GetCurrentTimestamp());
		served_at = (TimestampTz) pg_atomic_read_u64(&counters->served_at);
		score = rs_score_read(counters);
		reset_at = counters->reset_at;
	}

	values[column++] = Int32GetDatum(subscription);
	values[column++] = Int32GetDatum(workers);
	for (int i = 0; i < RS_COUNTER_COUNT; i++)
		values[column++] = Int64GetDatum(counts[i]);
	values[column++] = Float8GetDatum(rate);
	nulls[column] = (health.reason[0] == '\0');
	values[column++] = CStringGetTextDatum(health.reason);
	nulls[column] = (health.setting[0] == '\0');
	values[column++] = CStringGetTextDatum(health.setting);
	values[column++] = BoolGetDatum(health.lacks_slot);
	nulls[column] = (served_at == 0);
	values[column++] = TimestampTzGetDatum(served_at);
	values[column++] = BoolGetDatum(rs_health_is_failing(score, GetCurrentTimestamp()));
	values[column++] = TimestampTzGetDatum(score.progress_at);
	nulls[column] = (counters == NULL);
	values[column++] = TimestampTzGetDatum(reset_at);
	Assert(column == COUNTERS_COLUMNS);
	tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
}

/* ruststream_internal.counters(): the subscriptions of this database */
Datum
rs_sql_counters(PG_FUNCTION_ARGS)
{
	ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;
	List *counted = NIL;

	InitMaterializedSRF(fcinfo, 0);
	if (rs_shared == NULL)
		PG_RETURN_NULL();
	if (result->setDesc->natts != COUNTERS_COLUMNS)
		elog(ERROR, "ruststream_internal.counters does not fit this library");

	/* Search without the lock, because most entries are free or belong to other databases. */
	for (int i = 0; i < RS_MAX_COUNTERS; i++)
	{
		RsCounters *counters = &rs_shared->counters[i];
		int32 subscription = counters->subscription;

		if (counters->database != MyDatabaseId)
			continue;
		put_counters(result, subscription, counters);
		counted = lappend_int(counted, subscription);
	}
	for (int i = 0; i < rs_shared->subs; i++)
	{
		int32 subscription = rs_shared->sub[i].subscription;

		if (rs_shared->sub[i].database == MyDatabaseId && !list_member_int(counted, subscription))
			put_counters(result, subscription, NULL);
	}
	PG_RETURN_NULL();
}

static void
put_percentiles(RsHistogram *histogram, Datum *values, bool *nulls)
{
	int64 percentiles[RS_PERCENTILES];
	bool is_known = rs_histogram_read(histogram, GetCurrentTimestamp(), percentiles);

	for (int i = 0; i < RS_PERCENTILES; i++)
	{
		Interval *interval = palloc0(sizeof(Interval));

		interval->time = percentiles[i];
		values[i] = IntervalPGetDatum(interval);
		nulls[i] = !is_known;
	}
}

/* ruststream_internal.percentiles(): waiting and running times of this database's subscriptions */
Datum
rs_sql_percentiles(PG_FUNCTION_ARGS)
{
	ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;

	InitMaterializedSRF(fcinfo, 0);
	if (result->setDesc->natts != PERCENTILES_COLUMNS)
		elog(ERROR, "ruststream_internal.percentiles does not fit this library");

	for (int i = 0; i < RS_MAX_COUNTERS && rs_shared != NULL; i++)
	{
		RsCounters *counters = &rs_shared->counters[i];
		int32 subscription = counters->subscription;
		Datum values[PERCENTILES_COLUMNS] = {Int32GetDatum(subscription)};
		bool nulls[PERCENTILES_COLUMNS] = {false};

		if (counters->database != MyDatabaseId ||
			rs_subscription_visibility(subscription) == RS_SEES_NOTHING)
			continue;
		put_percentiles(&counters->waiting, &values[1], &nulls[1]);
		put_percentiles(&counters->running, &values[1 + RS_PERCENTILES],
						&nulls[1 + RS_PERCENTILES]);
		/* No lock is held, so the entry may have gone to another subscription in the meantime. */
		pg_read_barrier();
		if (counters->database == MyDatabaseId && counters->subscription == subscription)
			tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
	PG_RETURN_NULL();
}

/* Add the rows that workers outside the server have claimed to the result of workers(). */
static void
put_claimants(ReturnSetInfo *result)
{
	ListCell *cell;

	foreach (cell, rs_claimants())
	{
		const RsClaimant *claimant = lfirst(cell);
		RsVisibility seen = rs_subscription_visibility(claimant->subscription);
		Datum values[WORKERS_COLUMNS] = {Int32GetDatum(claimant->pid),
										 Int32GetDatum(claimant->subscription),
										 CStringGetTextDatum("claimed"),
										 TimestampTzGetDatum(claimant->since),
										 CStringGetTextDatum(claimant->id),
										 Int64GetDatum(claimant->attempt),
										 TimestampTzGetDatum(claimant->since),
										 TimestampTzGetDatum(claimant->until),
										 Int32GetDatum(1)};
		bool nulls[WORKERS_COLUMNS] = {[4] = seen != RS_SEES_ALL,
									   [5] = claimant->attempt == 0,
									   [7] = claimant->until == DT_NOEND};

		if (seen != RS_SEES_NOTHING)
			tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
}

/* ruststream_internal.workers(): the sessions of this database that deliver or have claimed rows */
Datum
rs_sql_workers(PG_FUNCTION_ARGS)
{
	ReturnSetInfo *result = (ReturnSetInfo *) fcinfo->resultinfo;

	InitMaterializedSRF(fcinfo, 0);
	if (rs_shared == NULL)
		PG_RETURN_NULL();
	if (result->setDesc->natts != WORKERS_COLUMNS)
		elog(ERROR, "ruststream_internal.workers does not fit this library");
	put_claimants(result);

	for (int i = 0; i < rs_shared->slots; i++)
	{
		RsSlot slot;
		RsVisibility seen;
		Datum values[WORKERS_COLUMNS];
		bool nulls[WORKERS_COLUMNS] = {false};

		if (!read_slot(&rs_shared->slot[i], &slot))
			continue;
		seen = rs_subscription_visibility(slot.subscription);
		if (seen == RS_SEES_NOTHING)
			continue;

		values[0] = Int32GetDatum(slot.entry.pid);
		values[1] = Int32GetDatum(slot.subscription);
		values[2] = CStringGetTextDatum(worker_state_words[slot.state]);
		values[3] = TimestampTzGetDatum(slot.since);
		if (slot.delivering)
		{
			values[4] = CStringGetTextDatum(slot.id);
			nulls[4] = seen != RS_SEES_ALL;
			values[5] = Int64GetDatum(slot.attempt);
			values[6] = TimestampTzGetDatum(slot.delivery_since);
			/* The lease may have been extended since the claim. */
			values[7] = TimestampTzGetDatum(
				Max(slot.lease_until, rs_lease_token(&rs_shared->slot[i], slot.lease_number)));
			nulls[7] = slot.lease_until == 0;
			values[8] = Int32GetDatum(slot.rows);
		}
		else
			nulls[4] = nulls[5] = nulls[6] = nulls[7] = nulls[8] = true;
		tuplestore_putvalues(result->setResult, result->setDesc, values, nulls);
	}
	PG_RETURN_NULL();
}

List *
rs_running_ids(int32 subscription)
{
	List *ids = NIL;
	ListCell *cell;

	if (rs_shared == NULL)
		return NIL;
	foreach (cell, rs_claimants())
	{
		RsClaimant *claimant = lfirst(cell);

		if (claimant->subscription == subscription)
			ids = lappend(ids, makeString(claimant->id));
	}
	for (int i = 0; i < rs_shared->slots; i++)
	{
		RsSlot slot;

		if (read_slot(&rs_shared->slot[i], &slot) && slot.delivering &&
			slot.subscription == subscription)
			ids = lappend(ids, makeString(pstrdup(slot.id)));
	}
	return ids;
}

/* Return the ids of this database's subscriptions that have counters. */
static List *
counted_subscriptions(void)
{
	int32 *ids = palloc(sizeof(int32) * RS_MAX_COUNTERS);
	int count = 0;
	List *result = NIL;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	for (int i = 0; i < RS_MAX_COUNTERS; i++)
	{
		if (rs_shared->counters[i].database == MyDatabaseId)
			ids[count++] = rs_shared->counters[i].subscription;
	}
	LWLockRelease(rs_shared->lock);
	for (int i = 0; i < count; i++)
		result = lappend_int(result, ids[i]);
	return result;
}

/*
 * ruststream.reset_stats(subscription text): reset the counters of a subscription;
 * NULL: of all subscriptions whose owner the current user is a member of.  Does
 * nothing if there are no counters.  Errors: 42704 no such subscription, 42501.
 */
Datum
rs_sql_reset_stats(PG_FUNCTION_ARGS)
{
	NullableDatum resolved = rs_resolve_name(fcinfo->args[0]);
	List *subscriptions;
	ListCell *cell;

	if (!PG_ARGISNULL(0))
	{
		char *name = TextDatumGetCString(resolved.value);
		int32 id = rs_subscription_id(name, /* missing_ok */ false);

		if (rs_subscription_visibility(id) != RS_SEES_ALL)
			ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					errmsg("permission denied for subscription \"%s\"", name),
					errhint("Use a role that is a member of the subscription's owner."));
		subscriptions = list_make1_int(id);
	}
	else
		subscriptions = rs_shared == NULL ? NIL : counted_subscriptions();

	foreach (cell, subscriptions)
	{
		if (rs_shared != NULL && rs_subscription_visibility(lfirst_int(cell)) == RS_SEES_ALL)
			rs_stats_reset(lfirst_int(cell));
	}
	if (rs_has_citus())
		(void) rs_call_own("reset_on_nodes", 1, &resolved);
	PG_RETURN_VOID();
}
