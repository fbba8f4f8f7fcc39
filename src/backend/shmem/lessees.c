/*-------------------------------------------------------------------------
 *
 * lessees.c
 *	  Remember which session has leased a row, for ruststream.why.
 *
 * A leased row contains only a time, and a worker outside the server holds no lock after its claim.
 * So ruststream.claim leaves a note here, which outlives a worker that crashes.  The notes are a
 * cache of a fixed size, and no delivery depends on them.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/shared.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"

static uint64
hash_of(Oid queue, const char *id)
{
	return hash_combine64(rs_id_hash(id), (uint64) MyDatabaseId << 32 | queue);
}

/* Return the entry of a row, or else the entry whose lease ends first. */
static RsLessee *
choose_entry(RsLesseeSet *set, uint64 row)
{
	RsLessee *chosen = &set->entry[0];

	for (int i = 1; i < RS_LESSEES_PER_SET && chosen->row != row; i++)
	{
		if (set->entry[i].row == row || set->entry[i].until < chosen->until)
			chosen = &set->entry[i];
	}
	return chosen;
}

void
rs_lessee_set(Oid queue, const char *id, TimestampTz until)
{
	RsLessee lessee = {
		.row = hash_of(queue, id), .until = until, .pid = MyProcPid, .role = GetSessionUserId()};
	RsLesseeSet *set;

	if (rs_shared == NULL)
		return;
	namestrcpy(&lessee.application, application_name);
	set = &rs_shared->lessees[lessee.row % RS_LESSEE_SETS];
	SpinLockAcquire(&set->mutex);
	*choose_entry(set, lessee.row) = lessee;
	SpinLockRelease(&set->mutex);
}

bool
rs_lessee_find(Oid queue, const char *id, TimestampTz until, RsLessee *lessee)
{
	uint64 row = hash_of(queue, id);
	RsLesseeSet *set;

	if (rs_shared == NULL)
		return false;
	set = &rs_shared->lessees[row % RS_LESSEE_SETS];
	SpinLockAcquire(&set->mutex);
	*lessee = *choose_entry(set, row);
	SpinLockRelease(&set->mutex);
	/* The token differs if the claim was rolled back. */
	return lessee->row == row && lessee->until == until;
}

pid_t
rs_lessee_worker(Oid queue, const char *id)
{
	pid_t pid = 0;

	for (int i = 0; rs_shared != NULL && i < rs_shared->leases && pid == 0; i++)
	{
		RsLease *lease = &rs_shared->lease[i];

		SpinLockAcquire(&lease->mutex);
		if (lease->held && !lease->lost && lease->database == MyDatabaseId &&
			lease->queue == queue && strcmp(lease->id, id) == 0)
			pid = rs_shared->slot[lease->slot].entry.pid;
		SpinLockRelease(&lease->mutex);
	}
	return pid;
}
