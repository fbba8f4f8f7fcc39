/*-------------------------------------------------------------------------
 *
 * claim_settle.h
 *	  Apply the outcomes of workers outside the server.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLAIM_SETTLE_H
#define RUSTSTREAM_CLAIM_SETTLE_H

#include "backend/delivery/delivery.h"

/* Settle a row in the caller's transaction.  Returns false if its lease is lost. */
extern bool rs_claimed_settle(RsDelivery *delivery, Datum outcome);
extern bool rs_claimed_fail(RsDelivery *delivery, ErrorData *error);
extern bool rs_claimed_ack(RsDelivery *delivery);
extern bool rs_claimed_settle_undecodable(RsDelivery *delivery, const ErrorData *error);

/* A row that was passed to ruststream.ack_many. */
typedef struct RsLeasedRow
{
	Datum id;
	TimestampTz token;
	bool is_tried; /* as part of a set */
	bool is_acked;
} RsLeasedRow;

/*
 * Ack the rows of each lease with one statement, and mark them.  The rows of a claim usually share
 * their lease.  Leave each row that needs a check or a wake-up to rs_claimed_ack.
 */
extern void rs_claimed_ack_sets(RsEngine *engine, RsLeasedRow *rows, int count);

#endif /* RUSTSTREAM_CLAIM_SETTLE_H */
