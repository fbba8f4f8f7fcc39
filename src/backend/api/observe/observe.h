/*-------------------------------------------------------------------------
 *
 * observe.h
 *	  The directory api/observe/: the functions behind the status views, why and dead_letters.
 *
 * These functions change no queue.  They read a queue as the owner of a subscription, and do not
 * wait for its locks (inspect.h).  activity.c reads shared memory, depth.c counts tasks, origins.h
 * attributes dead letters, task.h reads one task, and holder.h finds the session whose lock keeps
 * rows from being claimed.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_OBSERVE_H
#define RUSTSTREAM_OBSERVE_H

#include "backend/backend.h"

/* ----------------------------------------------------------------- status.c */

/*
 * The current user's access to a subscription's status.  Members of the role that owns the
 * subscription see everything.  Members of pg_monitor or of the role that owns the table see
 * numbers, but no row ids and no error texts.
 */
typedef enum RsVisibility
{
	RS_SEES_NOTHING,
	RS_SEES_METRICS,
	RS_SEES_ALL
} RsVisibility;

extern RS_EXPORT RsVisibility rs_subscription_visibility(int32 id);

/* ------------------------------------------------------------- depth_scan.c */

/*
 * Return the id of the due task that has waited longest, or NULL if none is due.  Skip the rows of
 * dead_groups, and prefer a task that has no lease and is not among running_ids.  Both lists have
 * String nodes.  This reads all unfinished tasks of a queue, which must not be distributed.  If
 * another session has locked a partition or an index, *locked is that relation.
 */
extern char *rs_oldest_due_task(const RsQueue *queue, List *dead_groups, List *running_ids,
								Oid *locked);

/* --------------------------------------------------------------- activity.c */

/*
 * Return the ids of the tasks that a subscription is delivering, as String nodes.  A batch has only
 * its first.
 */
extern List *rs_running_ids(int32 subscription);

/* --------------------------------------------------------------- readable.c */

/* Return the text of a task's headers.  It lacks members whose text could be too large. */
extern char *rs_shown_headers(const RsQueue *queue, Datum headers);

/* Return an answer of why with a limited explanation, in characters that the client can receive. */
extern Datum rs_readable_answer(Datum answer);

#endif /* RUSTSTREAM_OBSERVE_H */
