/*-------------------------------------------------------------------------
 *
 * cutoff.c
 *	  Give an end to a pass over the FIFO groups or partition keys.
 *
 * A pass follows the order of the names.  If new names keep rising, as order numbers do, it would
 * never return to the first ones.  So it takes a cutoff, and leaves later rows to the next pass.
 *
 * A cutoff is a moment, because neither names nor ids show which rows are later.  New names can
 * rise below one that sorts last, and ids can be random.
 *
 * published_at tells when a row has arrived.  If that is missing or in the future, xmin does.  It
 * is the second choice, because it changes with an update, and is the same for a whole transaction.
 *
 * Twin: src/sql/plain/delivery/search/fair.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/delivery/search/search.h"

#include "access/transam.h"

RsCutoff
rs_take_cutoff(void)
{
	return (RsCutoff){
		.is_set = true, .next_xid = ReadNextTransactionId(), .time = GetCurrentTimestamp()};
}

bool
rs_is_after_cutoff(const RsClaimedRow *row, const RsCutoff *cutoff)
{
	if (!cutoff->is_set || !row->has_ordering_group)
		return false;
	if (row->due > cutoff->time)
		return true;
	if (row->published_at != DT_NOBEGIN && row->published_at <= GetCurrentTimestamp())
		return row->published_at > cutoff->time;
	/* A frozen row keeps its xmin, which can seem to be in the future after a wraparound. */
	return TransactionIdFollowsOrEquals(row->xmin, cutoff->next_xid) &&
		   TransactionIdPrecedes(row->xmin, ReadNextTransactionId());
}
