/*-------------------------------------------------------------------------
 *
 * claim_row.h
 *	  The rows and leases that ruststream.claim returns.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIM_ROW_H
#define RUSTSTREAM_CLAIM_ROW_H

#include "backend/delivery/delivery.h"

#include "nodes/execnodes.h"

/* Read the column that has a role.  Return false if it is NULL or does not exist. */
extern bool rs_claimed_column(const RsDelivery *delivery, rs_role role, Datum *value);

/*
 * Add a row to the result of ruststream.claim, and return NULL.  If the row cannot be converted or
 * sent to the worker, return its failure instead, in the current memory context.
 */
extern ErrorData *rs_claimed_put(ReturnSetInfo *result, const RsDelivery *delivery);

/*
 * Convert a lease to text, and back.  rs_lease_of raises 22P02 or 22003 if the text is not a lease.
 */
extern Datum rs_lease_text(TimestampTz token);
extern TimestampTz rs_lease_of(const char *text);

/* Lock a leased row, and read it like a claim.  Return false if it is locked or gone. */
extern bool rs_read_leased(RsDelivery *delivery, Datum id, TimestampTz token);

#endif /* RUSTSTREAM_CLAIM_ROW_H */
