/*-------------------------------------------------------------------------
 *
 * crashes.c
 *	  Count the consecutive deliveries of a row that have ended their process.
 *
 * The handler can end the process, for example by a crash, and so can a trigger that runs in the
 * settlement.  The process can then no longer write to a table, and the whole server often
 * restarts.  So the counts are in shared memory.  The postmaster writes them to a file after a
 * crash or at shutdown, before it frees that memory.
 *
 * Only a delivery that ended its process itself counts as a crash.  When one process crashes, the
 * server tells all others to quit.  If a process was told to quit, or was terminated (signals.c),
 * the row's entry only describes the loss, so that the next claim can settle it (give_up.c).  An
 * entry without a crash or a loss says that the row has had its free start (drain.c).
 *
 * Parallel workers and the autonomous session of a handler also belong to its delivery.  If one of
 * them crashes, the process that delivers is only told to quit.  So these helpers store their pids
 * in that process's slot, and remove them when they have finished or are told to quit.
 *
 * The counts are in the list RsShared.crashes, with the most recently counted delivery first.  If
 * the list is full, or the role has used up its share, the oldest entry of the list or of the role
 * is dropped.
 *
 * Twin: src/sql/plain/delivery/settle/session_loss.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include <unistd.h>

#include "access/parallel.h"
#include "access/xact.h"
#include "libpq/pqsignal.h"
#include "miscadmin.h"
#include "pgstat.h"
#include "postmaster/interrupt.h"
#include "storage/fd.h"
#include "storage/ipc.h"
#include "storage/proc.h"

#include "backend/compat.h"
#include "backend/shmem/databases.h"
#include "backend/shmem/slots.h"

#define CRASHES_FILE PGSTAT_STAT_PERMANENT_DIRECTORY "/ruststream.crashes"

static shmem_startup_hook_type previous_shmem_startup = NULL;

static bool
is_of(const RsCrashCount *crashes, const RsCrashCount *other)
{
	if (crashes->database != other->database || crashes->subscription != other->subscription)
		return false;
	/* All batches of a subscription share one entry. */
	if (crashes->rows > 1 || other->rows > 1)
		return crashes->rows > 1 && other->rows > 1;
	return crashes->id_hash == other->id_hash;
}

/* Return the position of an entry in the list, or of the first free entry if it is not there. */
static int
find(const RsCrashCount *list, const RsCrashCount *wanted)
{
	int number = 0;

	while (number < RS_MAX_CRASH_COUNTS && OidIsValid(list[number].database) &&
		   !is_of(&list[number], wanted))
		number++;
	return number;
}

static void
drop(RsCrashCount *list, int number)
{
	Assert(number < RS_MAX_CRASH_COUNTS);
	Assert(LWLockHeldByMeInMode(rs_shared->lock, LW_EXCLUSIVE));

	memmove(&list[number], &list[number + 1],
			sizeof(RsCrashCount) * (RS_MAX_CRASH_COUNTS - 1 - number));
	list[RS_MAX_CRASH_COUNTS - 1] = (RsCrashCount){0};
}

/* Return true if the list is empty.  It nearly always is, so this does not take the lock. */
static bool
is_empty(void)
{
	return rs_shared == NULL || !OidIsValid(rs_shared->crashes[0].database);
}

/* Return the position that a new entry of this owner replaces. */
static int
replaced_by(const RsCrashCount *list, Oid owner)
{
	int count = 0;

	for (int i = 0; i < RS_MAX_CRASH_COUNTS; i++)
	{
		if (list[i].owner == owner && ++count == rs_share_of(RS_MAX_CRASH_COUNTS))
			return i;
	}
	return RS_MAX_CRASH_COUNTS - 1;
}

/* Return a copy of an entry, or zeroes if the list does not have it. */
static RsCrashCount
get(const RsCrashCount *list, const RsCrashCount *wanted)
{
	int number = find(list, wanted);

	return number < RS_MAX_CRASH_COUNTS ? list[number] : (RsCrashCount){0};
}

/* Describe the loss of the delivery in a slot. */
static RsCrashCount
loss_of(const RsSlot *slot, RsLossCause cause)
{
	return (RsCrashCount){.database = slot->entry.database,
						  .subscription = slot->subscription,
						  .owner = slot->entry.owner,
						  .rows = slot->rows,
						  .id_hash = slot->id_hash,
						  .loss = {.cause = cause, .attempt = slot->attempt}};
}

/* Add a loss to the list.  The caller holds the lock, or is the only process left. */
static void
add(RsCrashCount *list, RsCrashCount entry)
{
	RsCrashCount batch = {
		.database = entry.database, .subscription = entry.subscription, .rows = 2};
	RsCrashCount old = get(list, &entry);
	int number = OidIsValid(old.database) ? find(list, &entry) : replaced_by(list, entry.owner);

	entry.loss.is_repeated = OidIsValid(old.database) || get(list, &batch).count > 0;
	entry.count = old.count;
	if (entry.rows > 1 || entry.loss.cause == RS_LOST_BY_ITSELF)
		entry.count += Max(entry.rows, 1);
	memmove(&list[1], &list[0], sizeof(RsCrashCount) * number);
	list[0] = entry;
}

/* ------------------------------------------------------------ the postmaster */

/*
 * Write the list to its file.  The postmaster calls this before it frees shared memory, after a
 * crash (code 1) or at shutdown.
 *
 * It first adds the deliveries that a crash or an immediate shutdown has interrupted.  The crash
 * may have damaged shared memory, so this function trusts no array length or pointer that is stored
 * there.
 */
static void
save(int code, Datum arg)
{
	FILE *file;
	bool written;

	for (int i = 0; i < rs_max_workers + RS_SESSION_SLOTS; i++)
	{
		RsSlot *slot = &rs_shared->slot[i];

		if (code != 0 && rs_slot_has_crashed(slot))
			add(rs_shared->crashes, loss_of(slot, RS_LOST_BY_ITSELF));
		else if (slot->has_quit)
			add(rs_shared->crashes, loss_of(slot, RS_LOST_TO_OTHER));
	}
	if (is_empty())
		return;

	file = AllocateFile(CRASHES_FILE, PG_BINARY_W);
	written = file != NULL && fwrite(rs_shared->crashes, sizeof(RsCrashCount), RS_MAX_CRASH_COUNTS,
									 file) == RS_MAX_CRASH_COUNTS;
	if (file != NULL && FreeFile(file) != 0)
		written = false;
	if (!written)
		ereport(LOG, errcode_for_file_access(),
				errmsg("could not write file \"%s\": %m", CRASHES_FILE));
}

static void
load(void)
{
	FILE *file = AllocateFile(CRASHES_FILE, PG_BINARY_R);

	if (file == NULL)
		return;
	/* Ignore an incomplete file. */
	if (fread(rs_shared->crashes, sizeof(RsCrashCount), RS_MAX_CRASH_COUNTS, file) !=
		RS_MAX_CRASH_COUNTS)
		memset(rs_shared->crashes, 0, sizeof(rs_shared->crashes));
	FreeFile(file);
	(void) unlink(CRASHES_FILE);
}

static void
shmem_startup(void)
{
	if (previous_shmem_startup != NULL)
		previous_shmem_startup();
	if (IsUnderPostmaster)
		return;
	load();
	on_shmem_exit(save, (Datum) 0);
}

/* ---------------------------------------- other processes of the delivery */

/*
 * The element of RsSlot.helper that has this process's pid.  The pointer is set before the pid, so
 * that the pid is always removed.
 */
static pg_atomic_uint32 *volatile my_entry = NULL;

void
rs_crashes_unregister_helper(void)
{
	if (my_entry != NULL)
		pg_atomic_write_u32(my_entry, 0);
	my_entry = NULL;
}

static void
unregister_at_exit(int code, Datum arg)
{
	rs_crashes_unregister_helper();
}

static void
told_to_quit(SIGNAL_ARGS)
{
	rs_crashes_unregister_helper();
	SignalHandlerForCrashExit(RS_SIGNAL_VALUES);
}

/* Return true if the process runs this slot's delivery, or a part of it. */
static bool
is_of_delivery(RsSlot *slot, int pid)
{
	if (!slot->delivering)
		return false;
	for (int i = 0; i < RS_MAX_HELPERS; i++)
	{
		if (pg_atomic_read_u32(&slot->helper[i]) == (uint32) pid)
			return true;
	}
	return slot->entry.pid == pid;
}

/*
 * Register this process in the slot of the delivery that it helps.  Process "pid" waits for this
 * process, so the slot cannot be reassigned in the meantime.
 */
void
rs_crashes_register_helper(int pid)
{
	static bool registered = false;
	int slots = rs_shared != NULL ? rs_shared->slots : 0;
	RsSlot *slot = NULL;

	for (int i = 0; i < slots && slot == NULL; i++)
	{
		if (is_of_delivery(&rs_shared->slot[i], pid))
			slot = &rs_shared->slot[i];
	}
	if (slot == NULL)
		return;
	if (!registered)
		on_shmem_exit(unregister_at_exit, (Datum) 0);
	registered = true;
	pqsignal(SIGQUIT, told_to_quit);
	for (int i = 0; i < RS_MAX_HELPERS; i++)
	{
		uint32 none = 0;

		my_entry = &slot->helper[i];
		if (pg_atomic_compare_exchange_u32(my_entry, &none, (uint32) MyProcPid))
			return;
	}
	my_entry = NULL;
}

/*
 * Register a parallel worker as a helper.  A parallel worker commits a transaction while it
 * starts, before it runs users' code.
 */
static void
xact_callback(XactEvent event, void *arg)
{
	if (IsParallelWorker() && event == XACT_EVENT_COMMIT && my_entry == NULL)
		rs_crashes_register_helper(MyProc->lockGroupLeader->pid);
}

void
rs_crashes_init(void)
{
	previous_shmem_startup = shmem_startup_hook;
	shmem_startup_hook = shmem_startup;
	RegisterXactCallback(xact_callback, NULL);
}

/* ------------------------------------------------------------- this process */

/* Return the delivery in the slot of this process. */
static RsCrashCount
my_delivery(void)
{
	return (RsCrashCount){.database = MyDatabaseId,
						  .subscription = rs_my_slot->subscription,
						  .rows = rs_my_slot->rows,
						  .id_hash = rs_my_slot->id_hash};
}

static RsCrashCount
look_up(const RsCrashCount *wanted)
{
	RsCrashCount entry;

	LWLockAcquire(rs_shared->lock, LW_SHARED);
	entry = get(rs_shared->crashes, wanted);
	LWLockRelease(rs_shared->lock);
	return entry;
}

/* Return the search key for the entry of a row. */
static RsCrashCount
row_of(int32 subscription, const char *id)
{
	return (RsCrashCount){
		.database = MyDatabaseId, .subscription = subscription, .id_hash = rs_id_hash(id)};
}

/* Return the search key for the entry that all batches of a subscription share. */
static RsCrashCount
batch_of(int32 subscription)
{
	return (RsCrashCount){.database = MyDatabaseId, .subscription = subscription, .rows = 2};
}

/*
 * Remove a row's entry.  For the entry that batches share, decrement its count instead, and remove
 * the entry when the count reaches 0.
 */
static void
reset(const RsCrashCount *crashes)
{
	int number;

	if (!OidIsValid(look_up(crashes).database))
		return;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	number = find(rs_shared->crashes, crashes);
	if (number < RS_MAX_CRASH_COUNTS &&
		(crashes->rows <= 1 || --rs_shared->crashes[number].count == 0))
		drop(rs_shared->crashes, number);
	LWLockRelease(rs_shared->lock);
}

int
rs_crashes_of_row(void)
{
	RsCrashCount mine;

	if (is_empty() || rs_my_slot == NULL)
		return 0;
	mine = my_delivery();
	/* It is unknown which row of a batch has ended the process. */
	return mine.rows > 1 ? 0 : look_up(&mine).count;
}

void
rs_crashes_reset(int32 subscription, const char *id)
{
	RsCrashCount crashes;
	RsCrashCount batch = batch_of(subscription);

	if (is_empty())
		return;
	crashes = row_of(subscription, id);
	reset(&crashes);
	reset(&batch);
}

/* A copy of the claimed rows, because an exiting process may have freed the claim already. */
static struct
{
	uint64 id_hash;
	int64 attempt;
} claimed[RS_MAX_CRASH_COUNTS];
static int claimed_count = 0;

void
rs_crashes_note_claim(const RsDelivery *deliveries, int count)
{
	claimed_count = Min(count, RS_MAX_CRASH_COUNTS);
	for (int i = 0; i < claimed_count; i++)
	{
		claimed[i].id_hash = rs_id_hash(deliveries[i].row.id_text);
		claimed[i].attempt = deliveries[i].row.attempt;
	}
}

void
rs_crashes_note_exit(RsLossCause cause)
{
	const RsDatabase *database;

	if (rs_my_slot == NULL || (!rs_my_slot->delivering && claimed_count == 0))
		return;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	/* We terminate our own workers for commands such as ALTER DATABASE .. RENAME. */
	database = rs_database_find(MyDatabaseId);
	if (cause == RS_LOST_IN_SHUTDOWN || (database != NULL && database->closing != 0))
	{
		for (int i = 0; i < claimed_count; i++)
		{
			RsCrashCount entry = loss_of(rs_my_slot, RS_LOST_IN_SHUTDOWN);

			entry.rows = 1;
			entry.id_hash = claimed[i].id_hash;
			entry.loss.attempt = claimed[i].attempt;
			add(rs_shared->crashes, entry);
		}
	}
	else if (rs_my_slot->delivering)
		add(rs_shared->crashes, loss_of(rs_my_slot, cause));
	LWLockRelease(rs_shared->lock);
}

RsLoss
rs_crashes_take_loss(int32 subscription, const char *id, int *crashes)
{
	RsCrashCount entry = {0};

	if (!is_empty())
	{
		RsCrashCount wanted = row_of(subscription, id);

		entry = look_up(&wanted);
	}
	if (entry.loss.cause != RS_NOT_LOST)
	{
		int number;

		LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
		number = find(rs_shared->crashes, &entry);
		if (number < RS_MAX_CRASH_COUNTS)
			rs_shared->crashes[number].loss.cause = RS_NOT_LOST;
		LWLockRelease(rs_shared->lock);
	}
	*crashes = entry.count;
	return entry.loss;
}

bool
rs_crashes_take_free_start(int32 subscription, const char *id)
{
	RsCrashCount entry = row_of(subscription, id);

	if (rs_shared == NULL || OidIsValid(look_up(&entry).database))
		return false;
	entry.owner = GetAuthenticatedUserId();
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	add(rs_shared->crashes, entry);
	LWLockRelease(rs_shared->lock);
	return true;
}

bool
rs_crashes_has_loss(int32 subscription, const char *id, int64 attempt)
{
	RsCrashCount wanted = row_of(subscription, id);
	RsLoss loss;

	if (is_empty())
		return false;
	loss = look_up(&wanted).loss;
	return loss.cause != RS_NOT_LOST && loss.attempt == attempt;
}

bool
rs_batch_has_crashed(int32 subscription)
{
	RsCrashCount batch = batch_of(subscription);

	return !is_empty() && look_up(&batch).count > 0;
}

void
rs_crashes_reset_all(int32 subscription)
{
	if (is_empty())
		return;
	LWLockAcquire(rs_shared->lock, LW_EXCLUSIVE);
	for (int i = RS_MAX_CRASH_COUNTS - 1; i >= 0; i--)
	{
		RsCrashCount *crashes = &rs_shared->crashes[i];

		if (crashes->database != MyDatabaseId || crashes->subscription != subscription)
			continue;
		crashes->count = 0;
		/* Keep a loss for which the row's next claim still has to account. */
		if (crashes->rows > 1 || crashes->loss.cause == RS_NOT_LOST)
			drop(rs_shared->crashes, i);
	}
	LWLockRelease(rs_shared->lock);
}
