/*-------------------------------------------------------------------------
 *
 * priority_walk.h
 *	  Visit the priorities of a subscription's unfinished rows, from the most urgent one on.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_PRIORITY_WALK_H
#define RUSTSTREAM_PRIORITY_WALK_H

#include "client/driver/driver.h"

/* Begin with zeros, and call rs_end_walk afterwards. */
typedef struct rs_priority_walk
{
	/* The result of the last step.  The next step or the end of the walk frees its text. */
	rs_value priority; /* NULL at the start, and if the table or the first row has none */
	int64_t due;       /* the earliest time of its rows; 0: a row has no time that we can read */
	bool is_over;      /* there was no further priority */

	int statements; /* that the walk has executed */

	/* The rows that were read ahead. */
	rs_arena arena;
	rs_rows page;
	int next;       /* the first row that no step has visited */
	int priorities; /* that steps have visited in this page */
} rs_priority_walk;

/* Step to the next priority.  This overwrites the parameters :priority and :limit. */
extern bool rs_next_priority(rs_binding *with, rs_priority_walk *walk);
/* Let the next step go to the first priority after this one, whose text must outlast that step. */
extern void rs_walk_after(rs_priority_walk *walk, rs_value priority);
extern void rs_end_walk(rs_priority_walk *walk);

/* Convert a time of RS_OP_PEEK or RS_OP_NEW_DELAYS.  Return 0 for NULL, or if it is no time. */
extern int64_t rs_peeked_time(const rs_value *value);

#endif /* RUSTSTREAM_PRIORITY_WALK_H */
