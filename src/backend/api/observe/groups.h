/*-------------------------------------------------------------------------
 *
 * groups.h
 *	  Find out which groups of a queue have tasks, without reading a backlog.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_GROUPS_H
#define RUSTSTREAM_GROUPS_H

#include "backend/catalog/catalog.h"

#include "access/stratnum.h"

/*
 * Return the OID of the claims' index for a queue, or for each of its partitions or local shards.
 * InvalidOid stands for an index that is missing or locked.
 */
extern List *rs_claim_indexes(const RsQueue *queue);

/*
 * Return false if those indexes certainly have no task whose group compares with "group" as the
 * strategy says.  If group is NULL, each task counts.  This needs an active snapshot.
 */
extern bool rs_may_have_tasks(List *indexes, StrategyNumber strategy, const char *group);

#endif /* RUSTSTREAM_GROUPS_H */
