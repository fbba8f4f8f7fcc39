/*-------------------------------------------------------------------------
 *
 * claimants.c
 *	  Remember the rows that workers outside the server have claimed, for the views and why.
 *
 * A worker outside the server has no slot.  A row that it has leased contains only a time, and the
 * worker holds no lock after that claim.  So ruststream.claim adds an entry here.  The entry of a
 * locked row lasts until its transaction ends.  The entry of a leased row lasts until the
 * settlement, a cancel or the end of the lease, even if the worker crashes or rolls back its claim.
 *
 * The entries are a cache of a fixed size, and no delivery depends on them.  If a set is full, the
 * role with the most entries loses one, so one role cannot displace the claims of all others.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/shmem/shared.h"

#include "common/hashfn.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/guc.h"

uint64
rs_claimant_key(Oid queue, const char *id)
{
	return hash_combine64(rs_id_hash(id), (uint64) MyDatabaseId << 32 | queue);
}

/* Return the entry of a row, or else the entry whose lease ends first. */
static RsClaimant *
choose_entry(RsClaimantSet *set, uint64 row)
{
	RsClaimant *chosen = &set->entry[0];

	for (int i = 1; i < RS_CLAIMANTS_PER_SET && chosen->row != row; i++)
	{
		if (set->entry[i].row == row || set->entry[i].until < chosen->until)
			chosen = &set->entry[i];
	}
	return chosen;
}

/* Return the entry for a new claim. */
static RsClaimant *
make_room(RsClaimantSet *set, const RsClaimant *claimant)
{
	RsClaimant *chosen = choose_entry(set, claimant->row);
	int most = 0;

	if (chosen->row == claimant->row || chosen->until <= claimant->since)
		return chosen;
	for (int i = 0; i < RS_CLAIMANTS_PER_SET; i++)
	{
		RsClaimant *entry = &set->entry[i];
		int count = 0;

		for (int j = 0; j < RS_CLAIMANTS_PER_SET; j++)
			count += set->entry[j].role == entry->role;
		if (count > most || (count == most && entry->until < chosen->until))
		{
			chosen = entry;
			most = count;
		}
	}
	return chosen;
}

void
rs_claimant_add(const RsSubscription *subscription, const RsDelivery *delivery)
{
	const char *id = delivery->row.id_text;
	RsClaimant claimant = {.row = rs_claimant_key(subscription->queue.relid, id),
						   .until = delivery->lease.token != 0 ? delivery->lease.token : DT_NOEND,
						   .since = delivery->claimed_at,
						   .attempt = delivery->row.attempt,
						   .database = MyDatabaseId,
						   .subscription = subscription->id,
						   .pid = MyProcPid,
						   .role = GetSessionUserId()};
	RsClaimantSet *set;

	if (rs_shared == NULL)
		return;
	memcpy(claimant.id, id, rs_clipped_length(id, RS_ID_BYTES - 1));
	namestrcpy(&claimant.application, application_name);
	set = &rs_shared->claimants[claimant.row % RS_CLAIMANT_SETS];
	SpinLockAcquire(&set->mutex);
	*make_room(set, &claimant) = claimant;
	SpinLockRelease(&set->mutex);
}

void
rs_claimant_extend(const RsSubscription *subscription, char *id, TimestampTz token,
				   TimestampTz until)
{
	RsDelivery delivery = {
		.row.id_text = id, .claimed_at = GetCurrentTimestamp(), .lease.token = until};
	RsClaimant known;

	/* The entry of the claim may be gone, for example after a restart of the server. */
	if (rs_claimant_find(subscription->queue.relid, id, token, &known))
	{
		delivery.claimed_at = known.since;
		delivery.row.attempt = known.attempt;
	}
	rs_claimant_add(subscription, &delivery);
}

void
rs_claimant_remove(uint64 row, TimestampTz time)
{
	RsClaimantSet *set;
	RsClaimant *entry;

	if (rs_shared == NULL)
		return;
	set = &rs_shared->claimants[row % RS_CLAIMANT_SETS];
	SpinLockAcquire(&set->mutex);
	entry = choose_entry(set, row);
	if (entry->row == row && entry->since <= time)
		entry->until = 0;
	SpinLockRelease(&set->mutex);
}

List *
rs_claimants(void)
{
	TimestampTz now = GetCurrentTimestamp();
	List *result = NIL;

	for (int i = 0; rs_shared != NULL && i < RS_CLAIMANT_SETS; i++)
	{
		RsClaimantSet *set = &rs_shared->claimants[i];

		for (int j = 0; j < RS_CLAIMANTS_PER_SET; j++)
		{
			RsClaimant copy;

			/* Check without the lock first, because most entries are free. */
			if (set->entry[j].until == 0)
				continue;
			SpinLockAcquire(&set->mutex);
			copy = set->entry[j];
			SpinLockRelease(&set->mutex);
			if (copy.database == MyDatabaseId && copy.until > now)
				result = lappend(result, memcpy(palloc(sizeof(copy)), &copy, sizeof(copy)));
		}
	}
	return result;
}

bool
rs_claimant_find(Oid queue, const char *id, TimestampTz until, RsClaimant *claimant)
{
	uint64 row = rs_claimant_key(queue, id);
	RsClaimantSet *set;

	if (rs_shared == NULL)
		return false;
	set = &rs_shared->claimants[row % RS_CLAIMANT_SETS];
	SpinLockAcquire(&set->mutex);
	*claimant = *choose_entry(set, row);
	SpinLockRelease(&set->mutex);
	/* The token differs if the claim was rolled back. */
	return claimant->row == row && claimant->until == until;
}
