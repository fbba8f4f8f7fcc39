/*-------------------------------------------------------------------------
 *
 * poll_budget.h
 *	  Limit the CPU time of the polls of idle queues.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_POLL_BUDGET_H
#define RUSTSTREAM_POLL_BUDGET_H

#include "backend/shmem/shared.h"

/* Return true if the budget applies to a role with this many subscriptions in one database. */
static inline bool
rs_has_poll_budget(int subscriptions)
{
	return subscriptions > 32;
}

/* Note that a time slice begins.  Only a metered one may be charged. */
extern void rs_poll_budget_begin_slice(bool is_metered);

/*
 * Charge the current time slice to the budget, and return the time at which the budget has paid for
 * it.  The subscription must not be polled again before that time.
 */
extern TimestampTz rs_poll_budget_charge(TimestampTz now);

#endif /* RUSTSTREAM_POLL_BUDGET_H */
