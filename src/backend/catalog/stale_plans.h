/*-------------------------------------------------------------------------
 *
 * stale_plans.h
 *	  Discard the plans of users' functions that PostgreSQL keeps after a migration.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_STALE_PLANS_H
#define RUSTSTREAM_STALE_PLANS_H

#include "backend/export.h"

/* Discard the session's plans if rs_catalog_generation has changed since the last call. */
extern RS_EXPORT void rs_discard_stale_plans(void);

#endif /* RUSTSTREAM_STALE_PLANS_H */
