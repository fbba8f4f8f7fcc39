/*-------------------------------------------------------------------------
 *
 * origins.h
 *	  Decide whose task a row of a dead-letter group is.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ORIGINS_H
#define RUSTSTREAM_ORIGINS_H

#include "backend/backend.h"

#include "executor/tuptable.h"

typedef enum RsOrigin
{
	RS_ORIGIN_OWN,     /* a dead task of the subscription */
	RS_ORIGIN_FOREIGN, /* it has come from another group, or was published to this one */
	RS_ORIGIN_UNKNOWN  /* a dead task that redrive moves only by its id and a group */
} RsOrigin;

/* Return the origin of the rows in a subscription's dead-letter group whose headers name none. */
extern RsOrigin rs_default_origin(const RsSubscription *subscription);

/* Return the origin of a row in that group.  The queue must have headers. */
extern RsOrigin rs_origin_of(const RsSubscription *subscription, TupleTableSlot *slot,
							 RsOrigin default_origin);

#endif /* RUSTSTREAM_ORIGINS_H */
