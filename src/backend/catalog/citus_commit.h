/*-------------------------------------------------------------------------
 *
 * citus_commit.h
 *	  Keep a transaction atomic if user code writes to other nodes of Citus.
 *
 * Without Citus, these functions add nothing to a transaction.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CITUS_COMMIT_H
#define RUSTSTREAM_CITUS_COMMIT_H

#include "backend/export.h"

/*
 * Start and commit a background process's transaction for user code.  With Citus, it is a
 * transaction block, because Citus would otherwise commit each remote statement immediately.  A
 * CALL or a savepoint has the same effect as a block.
 */
extern void rs_start_user_transaction(void);
extern void rs_commit_user_transaction(void);

/*
 * Let this transaction commit in two phases if it writes both here and on another node.  If that
 * is impossible, the commit raises 42501.
 */
extern RS_EXPORT void rs_fence_commit(void);

/* Return true if the latest commit was fenced, and has prepared a transaction on another node. */
extern RS_EXPORT bool rs_was_two_phase(void);

/* Return true if a cancel comes from Citus's detection of deadlocks.  Call it before the abort. */
extern bool rs_is_citus_deadlock(void);

#endif /* RUSTSTREAM_CITUS_COMMIT_H */
