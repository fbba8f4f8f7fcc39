/*-------------------------------------------------------------------------
 *
 * call_nodes.h
 *	  Call a function on the other nodes of Citus.  sql/shared/ask_nodes.sql says how.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CALL_NODES_H
#define RUSTSTREAM_CALL_NODES_H

#include "backend/backend.h"

/* Return true if this session answers another node.  Needs a transaction. */
extern bool rs_is_asked(void);

/*
 * Evaluate an SQL expression on each other node that has shards of these queues, given as a list of
 * OIDs, and return the sum.  In the expression, max_rows is the rest of the limit, or NULL if the
 * limit is negative.  Each node commits separately.  Do nothing if rs_is_asked.
 */
extern int64 rs_call_on_nodes(List *queues, const char *expression, int64 limit);

#endif /* RUSTSTREAM_CALL_NODES_H */
