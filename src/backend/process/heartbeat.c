/*-------------------------------------------------------------------------
 *
 * heartbeat.c
 *	  A heartbeat: a process that extends the leases of one owner's deliveries in one
 *	  database.  It is connected as that owner.
 *
 * Each lease is extended after half of its time, by one short transaction.  It writes a
 * new token into the row, if the row still has the old one.
 *
 * An extension can be blocked by a lock on the row, which the delivery's own transaction
 * may hold, or by a slow trigger of the table.  One process serves many leases, so each
 * attempt gets a slice of time.  The slices are short enough to extend all other leases
 * in time.  A blocked extension is repeated whenever no other lease is due.
 *
 * Between extensions, the process waits on its latch, outside any transaction.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "access/xact.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "postmaster/bgworker.h"
#include "postmaster/interrupt.h"
#include "storage/ipc.h"
#include "utils/guc.h"
#include "utils/memutils.h"

#include "backend/compat.h"
#include "backend/process/heartbeat.h"
#include "backend/process/process.h"
#include "backend/shmem/shared.h"

/* The shortest time for an attempt.  A wait for a lock may be as short as a millisecond. */
#define MIN_SLICE_MSEC 20

static RsHeartbeat *me;
static Oid my_owner;

/* Allocated in TopMemoryContext, with room for all leases. */
static RsSeenLease *seen;
static int nseen;

/* ------------------------------------------------------------------ choosing */

/* List the leases of our owner's deliveries that must be extended. */
static void
check_leases(void)
{
	nseen = 0;
	for (int i = 0; i < rs_shared->leases; i++)
	{
		RsLease *lease = &rs_shared->lease[i];
		RsSeenLease *next = &seen[nseen];

		SpinLockAcquire(&lease->mutex);
		if (lease->held && !lease->lost && lease->database == MyDatabaseId &&
			lease->owner == my_owner)
		{
			next->number = i;
			next->serial = lease->serial;
			next->due = lease->due;
			next->length = lease->length;
			next->blocked = lease->blocked;
			nseen++;
		}
		SpinLockRelease(&lease->mutex);
	}
}

/* Return the deadline for extending a lease.  A blocked lease has none, so others go first. */
static TimestampTz
serve_by(const RsSeenLease *lease)
{
	return lease->blocked ? DT_NOEND : RS_LEASE_SERVE_BY(lease->due, lease->length);
}

/*
 * Return the lease to extend now, or NULL. The most urgent due lease comes first, and then the
 * blocked ones in turn.
 */
static const RsSeenLease *
choose(TimestampTz now)
{
	const RsSeenLease *best = NULL;

	for (int i = 0; i < nseen; i++)
	{
		const RsSeenLease *lease = &seen[i];

		if (lease->due > now)
			continue;
		if (best == NULL || serve_by(lease) < serve_by(best) ||
			(serve_by(lease) == serve_by(best) && lease->due < best->due))
			best = lease;
	}
	return best;
}

static TimestampTz
next_due(void)
{
	TimestampTz due = DT_NOEND;

	for (int i = 0; i < nseen; i++)
		due = Min(due, seen[i].due);
	return due;
}

/*
 * Return how long an attempt may take, in milliseconds.  The available time ends at the earliest
 * deadline (serve_by) of another lease, and is at most half of the chosen lease's length.  The
 * leases that are due within this time share it equally.  Blocked leases get a share only if the
 * chosen one is blocked, too.
 */
static long
slice(const RsSeenLease *chosen, TimestampTz now)
{
	TimestampTz limit = now + chosen->length / 2;
	int shares = 1;

	for (int i = 0; i < nseen; i++)
	{
		if (&seen[i] != chosen)
			limit = Min(limit, serve_by(&seen[i]));
	}
	for (int i = 0; i < nseen; i++)
	{
		if (&seen[i] != chosen && seen[i].due < limit && (chosen->blocked || !seen[i].blocked))
			shares++;
	}
	return TimestampDifferenceMilliseconds(now, limit) / shares;
}

/* --------------------------------------------------------------------- waiting */

static void
wait_until(TimestampTz until)
{
	int events = WL_LATCH_SET | WL_EXIT_ON_PM_DEATH;
	long timeout = -1;

	Assert(!IsTransactionState());

	if (until != DT_NOEND)
	{
		timeout = TimestampDifferenceMilliseconds(GetCurrentTimestamp(), until);
		events |= WL_TIMEOUT;
	}
	if (timeout == 0 || InterruptPending || ConfigReloadPending)
		return;
	pgstat_report_activity(STATE_IDLE, NULL);
	pgstat_report_stat(true);
	(void) WaitLatch(MyLatch, events, timeout, rs_wait_event_idle());
	ResetLatch(MyLatch);
}

/* ------------------------------------------------------------------------ main */

/*
 * Announce the time of the next check.  Return false if leases were taken since leases_taken was
 * read, because this process may not have seen them.
 */
static bool
publish(TimestampTz until, bool busy, uint32 leases_taken)
{
	pg_atomic_write_u32(&me->busy, busy ? 1 : 0);
	pg_atomic_write_u64(&me->next_check_at, (uint64) until);
	pg_memory_barrier();
	return pg_atomic_read_u32(&me->leases_taken) == leases_taken;
}

/* Extend the most urgent lease, or wait until one is due. */
static void
beat(void)
{
	uint32 leases_taken = pg_atomic_read_u32(&me->leases_taken);
	TimestampTz now;
	const RsSeenLease *chosen;
	TimestampTz until;
	long lock_msec;

	rs_process_interrupts();
	pg_memory_barrier();
	check_leases();
	if (nseen == 0 && pg_atomic_read_u32(&me->entry.stop) != 0)
		proc_exit(0);

	now = GetCurrentTimestamp();
	chosen = choose(now);
	if (chosen == NULL)
	{
		until = next_due();
		if (publish(until, /* busy */ false, leases_taken))
			wait_until(until);
		return;
	}

	lock_msec = Max(slice(chosen, now), 1);
	until = TimestampTzPlusMilliseconds(now, Max(lock_msec, MIN_SLICE_MSEC));

	/* From here on, a cancel applies to this attempt.  No code before it checks for interrupts. */
	rs_extend_begin();
	if (publish(until, /* busy */ true, leases_taken))
		rs_extend(chosen, until, lock_msec);
	else
		rs_extend_end();
}

static void
name_process(void)
{
	char name[NAMEDATALEN * 2];
	const char *role;

	StartTransactionCommand();
	role = GetUserNameFromId(my_owner, true);
	snprintf(name, sizeof(name), "ruststream heartbeat: %s", role != NULL ? role : "?");
	CommitTransactionCommand();
	rs_process_name(name);
}

void
rs_heartbeat_main(Datum arg)
{
	RsChildArgs args;

	memcpy(&args, MyBgworkerEntry->bgw_extra, sizeof(args));

	rs_process_signals(rs_extend_cancel);

	/* Attach before connecting, for the reason given in rs_worker_main. */
	me = rs_heartbeat_attach(&args);
	if (me == NULL)
		proc_exit(0);
	my_owner = args.owner;
	rs_extend_init(me, args.cookie, args.owner);
	rs_connect_as_owner(args.database, args.owner);
	rs_process_settings();
	/* A crash also ends the delivery, so the commit need not wait for the disk or a standby. */
	SetConfigOption("synchronous_commit", "off", PGC_SUSET, PGC_S_OVERRIDE);
	name_process();

	seen = MemoryContextAlloc(TopMemoryContext, sizeof(RsSeenLease) * rs_shared->leases);
	for (;;)
		beat();
}
