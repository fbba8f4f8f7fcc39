/*-------------------------------------------------------------------------
 *
 * drain_transaction.c
 *	  Begin and end the transactions of drain and work.
 *
 * Unlike a worker, a CALL controls its transactions through SPI.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"

#include "access/xact.h"
#include "tcop/pquery.h"
#include "utils/memutils.h"
#include "utils/portal.h"

/* ---------------------------------------------------- drain's transactions */

/* The memory of our connection to SPI.  After an abort, SPI would keep it until the CALL ends. */
static MemoryContext spi_context;

/* Connect to SPI.  ended is the memory of a connection that has ended, or NULL. */
static void
connect_spi(MemoryContext ended)
{
	MemoryContext portal_context = PortalContext;

	/* SPI_finish returns to the current context, which must therefore survive commits. */
	MemoryContextSwitchTo(PortalContext);
	if (ended != NULL)
		MemoryContextDelete(ended);
	spi_context = AllocSetContextCreate(PortalContext, "ruststream drain", ALLOCSET_SMALL_SIZES);
	/* A nonatomic connection creates its memory below PortalContext. */
	PortalContext = spi_context;
	SPI_connect_ext(SPI_OPT_NONATOMIC);
	PortalContext = portal_context;
}

void
rs_drain_connect_spi(void)
{
	connect_spi(NULL);
}

void
rs_drain_reconnect_spi(void)
{
	connect_spi(spi_context);
}

/*
 * Begin a transaction, and a subtransaction inside it.
 *
 * After an error, SPI_rollback needs a clean stack of snapshots, portals and
 * savepoints.  Only the rollback of a subtransaction restores that stack.  The
 * subtransaction costs a transaction id if the delivery writes.  Workers do not
 * need it, because they control their transactions themselves.
 */
void
rs_drain_begin(rs_isolation isolation)
{
	MemoryContext save_context = CurrentMemoryContext;

	rs_set_isolation(isolation);
	BeginInternalSubTransaction(NULL);
	MemoryContextSwitchTo(save_context);
}

void
rs_drain_commit(void)
{
	Assert(IsSubTransaction());

	ReleaseCurrentSubTransaction();
	SPI_commit();
}

void
rs_drain_rollback(void)
{
	/*
	 * After a failed SPI_commit, the session is already in a new transaction without a savepoint.
	 */
	while (GetCurrentTransactionNestLevel() > 1)
		RollbackAndReleaseCurrentSubTransaction();
	SPI_rollback();
}

/* ------------------------------------------------- a procedure's transactions */

/* Leave SPI, because the commits of a statement such as VACUUM would end our connection. */
void
rs_drain_begin_procedure(void)
{
	rs_drain_remember_settings();
	SPI_finish();
}

void
rs_drain_commit_procedure(void)
{
	rs_drain_reconnect_spi();
	SPI_commit();
	rs_drain_restore_settings();
}

/*
 * Roll back after a procedure has failed.
 *
 * SPI_rollback does not work here, because the procedure may have left connections
 * to SPI and open cursors.  Aborting the transaction drops all of them, except the
 * cursors of loops that have committed, which PortalErrorCleanup drops.
 * drain_check ensures that the caller has none.
 */
void
rs_drain_rollback_procedure(void)
{
	AbortCurrentTransaction();
	PortalErrorCleanup();
	StartTransactionCommand();
	if (ActivePortal != NULL)
		ActivePortal->portalSnapshot = NULL;
	rs_drain_reconnect_spi();
	rs_drain_restore_settings();
}
