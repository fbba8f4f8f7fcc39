/*-------------------------------------------------------------------------
 *
 * citus.h
 *	  What we need to know of Citus.  We neither include its headers nor link to it.
 *
 * A node is a server of Citus.  The shell is the table that users name.  Its rows are in shards,
 * which are ordinary tables on the nodes.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CITUS_H
#define RUSTSTREAM_CITUS_H

#include "backend/backend.h"

/* Return true if this database has the extension Citus.  Needs a transaction. */
extern bool rs_has_citus(void);

/*
 * Return true if a queue is a distributed table.  Raise 0A000 if it is another table of Citus, or
 * if its description needs more than each shard can do alone.
 */
extern bool rs_check_citus_queue(const RsQueue *queue);

/* Raise 0A000 for a distributed queue, because these functions would see only the empty shell. */
extern void rs_refuse_distributed(const RsQueue *queue, const char *functions);

/*
 * Return a distributed table's shards on this node, as a list of RsLeaf.  Needs a snapshot that was
 * taken after rs_watch_relation for the shell, because a shard's move invalidates the shell.
 */
extern List *rs_local_shards(Oid shell);

#endif /* RUSTSTREAM_CITUS_H */
