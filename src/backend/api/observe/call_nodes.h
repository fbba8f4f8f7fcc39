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
 * OIDs, and return the sum.  With needs_one, stop at the first result above 0.
 * Each node commits separately.  Do nothing if rs_is_asked.
 */
extern int64 rs_call_on_nodes(List *queues, const char *expression, bool needs_one);

#endif /* RUSTSTREAM_CALL_NODES_H */
