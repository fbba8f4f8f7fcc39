/*-------------------------------------------------------------------------
 *
 * complete.h
 *	  Mark a locked row as completed, without a statement.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_COMPLETE_H
#define RUSTSTREAM_COMPLETE_H

#include "backend/delivery/base/base.h"

#include "utils/relcache.h"

/*
 * Ack a locked row of a table that keeps ended rows.  Return false, and do nothing, if that needs a
 * statement.  The caller has taken RowExclusiveLock, and then checked that the engine is current.
 */
extern bool rs_complete_in_place(const RsDelivery *delivery, Relation table);

#endif /* RUSTSTREAM_COMPLETE_H */
