/*-------------------------------------------------------------------------
 *
 * nodes.h
 *	  The definitions of distributed queues on all nodes of Citus.
 *
 * sql/extension/nodes.sql explains how they get there.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_NODES_H
#define RUSTSTREAM_NODES_H

#include "backend/catalog/catalog.h"

/* Return the column by which a table is distributed.  Raise 0A000 for another table. */
extern char *rs_distribution_column(Oid relid);

/* Return true if the nodes know a subscription of a distributed queue.  "" stands for the queue. */
extern bool rs_nodes_know(Oid queue, const char *subscription);

/* Raise an error if a queue is distributed, but the nodes do not know it or lack a handler. */
extern void rs_nodes_check_queue(const RsSubscription *subscription, const char *handler);

/* Raise 42883 if a queue is distributed, but Citus has not sent the handler to the nodes. */
extern void rs_nodes_check_handler(const RsSubscription *subscription);

/* Make the nodes bring back the rows that they have quarantined for this subscription. */
extern void rs_nodes_resume(const RsRow *row);

/* Return the SQL condition for the subscriptions that this server may change. */
extern const char *rs_nodes_own_subscriptions(void);

/* Tell the nodes the current names of the roles in subscriptions. */
extern void rs_nodes_send_names(void);

/*
 * Update this node's rows, and finish the prepared transactions that Citus cannot recover.  Return
 * the milliseconds until the next call is due, or 0 for never.
 */
extern int rs_nodes_supervise(void);

#endif /* RUSTSTREAM_NODES_H */
