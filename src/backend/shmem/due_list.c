/*-------------------------------------------------------------------------
 *
 * due_list.c
 *	  Hand out the rows of a due list, and decide when a claim must search for further ones.
 *
 * No lock is held during a search, and no worker waits for another's search.  So a worker may fail
 * or exit at any point.  It then loses only its own row or search, which the next check makes up
 * for.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/shared.h"

/* The pause after a check is this many times as long as the check, so checks take 5 %. */
#define PAUSE_FACTOR 20

/*
 * An urgent row is noticed within this many microseconds.  But if probes must pass very many ended
 * rows, they get only a quarter of the time.
 */
#define URGENT_INTERVAL 10000
#define SLOW_PROBE_FACTOR 4

/* A late commit may wait for 250 ms.  That leaves room for one check that a worker has lost. */
#define LONGEST_CHECK_PAUSE 100000

/* An urgent row is usually overtaken by fewer rows than this, and by the running ones. */
#define ROWS_PER_PROBE 8

/* But those rows must take this many times as long as a probe. */
#define PROBE_PAUSE_FACTOR 8

/* How long a list rests after a search has given up, or stays with an idle subscription. */
#define REST USECS_PER_SEC

/* A single slow probe has probably waited for a CPU, so take the shorter of the last two. */
static int64
probe_duration(const RsProbes *probes)
{
	return Min(probes->durations[0], probes->durations[1]);
}

bool
rs_probe_is_due(const RsProbes *probes, TimestampTz now)
{
	return now >= probes->began + Max(URGENT_INTERVAL, probe_duration(probes) * SLOW_PROBE_FACTOR);
}

void
rs_probe_has_taken(RsProbes *probes, int64 duration)
{
	probes->durations[1] = probes->durations[0];
	probes->durations[0] = duration;
}

static RsDueList *
lock_list(const RsDueKey *key)
{
	RsDueList *list =
		&rs_shared->due_list[(key->database * 31 + (uint32) key->subscription) % RS_DUE_LISTS];

	SpinLockAcquire(&list->mutex);
	return list;
}

static bool
has_key(const RsDueList *list, const RsDueKey *key)
{
	return memcmp(&list->key, key, sizeof(RsDueKey)) == 0;
}

/* Give the list to a key.  Return false if another subscription is using the list. */
static bool
take_over(RsDueList *list, const RsDueKey *key, TimestampTz now)
{
	bool is_ours =
		list->key.database == key->database && list->key.subscription == key->subscription;

	if (!is_ours && OidIsValid(list->key.database) && now < list->used_at + REST)
		return false;
	list->key = *key;
	list->version++;
	list->rests_until = list->check_at = list->probe_after = 0;
	list->probes = (RsProbes){0};
	list->taken = list->head = list->count = 0;
	return true;
}

static bool
needs_probe(const RsDueList *list, TimestampTz now)
{
	return rs_probe_is_due(&list->probes, now) ||
		   (list->taken >= ROWS_PER_PROBE && now >= list->probe_after);
}

static RsDueAction
choose_action(const RsDueList *list, const RsDueStep *step)
{
	if (step->began < list->rests_until)
		return RS_DUE_UNAVAILABLE;
	if (list->head == list->count)
		return RS_DUE_START;
	if (step->knows_gap)
		return RS_DUE_INSERT;
	/* The last row stays in the list until then, because it is the position of that search. */
	if (list->is_cut && list->head == list->count - 1)
		return RS_DUE_EXTEND;
	if (!step->has_checked && step->began >= list->check_at)
		return RS_DUE_CHECK;
	if (!step->has_checked && step->has_priorities && needs_probe(list, step->began))
		return RS_DUE_PROBE;
	/* A claim with a later time may have listed the row. */
	return list->rows[list->head].due <= step->due_by ? RS_DUE_TAKE : RS_DUE_UNAVAILABLE;
}

RsDueAction
rs_due_list_next(RsDueStep *step)
{
	TimestampTz now = rs_steady_now();
	RsDueList *list = lock_list(&step->key);

	step->began = now;
	step->action = RS_DUE_UNAVAILABLE;
	if (has_key(list, &step->key) || take_over(list, &step->key, now))
	{
		list->used_at = now;
		step->action = choose_action(list, step);
		step->version = list->version;
		if (list->head < list->count)
			step->row = list->rows[list->head];
	}
	if (step->action == RS_DUE_TAKE)
	{
		list->head++;
		list->taken = Min(list->taken + 1, ROWS_PER_PROBE);
	}
	/* Let the other workers go on with the list during this search. */
	if (step->action == RS_DUE_CHECK)
		list->check_at = now + LONGEST_CHECK_PAUSE;
	if (step->action == RS_DUE_CHECK || step->action == RS_DUE_PROBE)
	{
		list->probes.began = now;
		list->taken = 0;
	}
	SpinLockRelease(&list->mutex);
	return step->action;
}

/* Put rows in front of the head.  The last rows leave the list if it is too short for all. */
static void
prepend(RsDueList *list, const RsDueRow *rows, int count)
{
	int left = list->count - list->head;
	int kept = Min(left, RS_DUE_ROWS - count);

	memmove(&list->rows[count], &list->rows[list->head], sizeof(RsDueRow) * kept);
	memcpy(list->rows, rows, sizeof(RsDueRow) * count);
	list->is_cut = count + kept == RS_DUE_ROWS || (list->is_cut && left > 0);
	list->head = 0;
	list->count = count + kept;
	list->version++;
}

static void
add_rows(RsDueList *list, const RsDueStep *step, const RsDueRow *rows, int count)
{
	if (step->action != RS_DUE_START && step->action != RS_DUE_EXTEND)
	{
		if (count > 0)
			prepend(list, rows, count);
	}
	/* Of several workers that search for the same rows, only the first one may list them. */
	else if (list->version == step->version)
	{
		list->head = list->count;
		prepend(list, rows, count);
	}
}

void
rs_due_list_add(const RsDueStep *step, const RsDueRow *rows, int count)
{
	TimestampTz now = rs_steady_now();
	int64 pause = (now - step->began) * PAUSE_FACTOR;
	RsDueList *list;

	Assert(count <= RS_DUE_ROWS);

	list = lock_list(&step->key);
	if (has_key(list, &step->key))
	{
		if (count >= 0)
			add_rows(list, step, rows, count);
		else
		{
			list->head = list->count;
			list->rests_until = now + REST;
		}
		if (step->action == RS_DUE_CHECK)
			list->check_at = now + Min(Max(pause, URGENT_INTERVAL), LONGEST_CHECK_PAUSE);
		if (step->action == RS_DUE_PROBE)
		{
			rs_probe_has_taken(&list->probes, now - step->began);
			list->probe_after = now + probe_duration(&list->probes) * PROBE_PAUSE_FACTOR;
		}
	}
	SpinLockRelease(&list->mutex);
}
