/*-------------------------------------------------------------------------
 *
 * citus_move.h
 *	  Refuse the moves of shards that a node's workers would not notice.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CITUS_MOVE_H
#define RUSTSTREAM_CITUS_MOVE_H

/* Install the hooks, if Citus is loaded. */
extern void rs_citus_move_init(void);

#endif /* RUSTSTREAM_CITUS_MOVE_H */
