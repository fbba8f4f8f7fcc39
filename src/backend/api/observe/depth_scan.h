/*-------------------------------------------------------------------------
 *
 * depth_scan.h
 *	  Count a range of a queue's rows.  depth_scan.c has the limits that the comments name.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DEPTH_SCAN_H
#define RUSTSTREAM_DEPTH_SCAN_H

#include "backend/api/observe/origins.h"

#include "access/stratnum.h"
#include "datatype/timestamp.h"
#include "nodes/execnodes.h"
#include "utils/hsearch.h"

typedef struct RsDueSearch RsDueSearch;

/* The oldest task of some kind. */
typedef struct RsOldest
{
	TimestampTz since; /* 0: there is no such task */
	char *id;
} RsOldest;

typedef struct RsDepth
{
	int64 ready;
	int64 waiting;
	int64 dead;
	bool live_known; /* ready and waiting have been counted */
	bool dead_known;
	const char *uncounted; /* the reason why some rows were not counted, or NULL */
	bool capped;           /* there may be more rows than were counted */
	TimestampTz now;
	TimestampTz oldest; /* the time since which the oldest ready row has been waiting; 0: unknown */
	RsOldest unstarted; /* the same, without the running tasks */
	RsOldest stuck;     /* by published_at, among the tasks that have had STUCK_ATTEMPTS */
	char *dead_id;      /* the first dead task that was counted, or NULL */
	char *unknown_id;   /* the first dead letter of unknown origin, or NULL */
	List *running_ids;  /* the result of rs_running_ids, unless the queue has leases */
	HTAB *heads;        /* the result of rs_find_heads, or NULL */
	char *problem;      /* the reason why the rows could not be counted, or NULL */
	Oid locked;         /* a table or index that another session has locked, or InvalidOid */
	List *locks;        /* advisory locks that may keep rows from being claimed */
	char *holder;       /* the holder of a ready row's lock, in words, or NULL */
	Datum log;          /* the result of the method "depth", if the subscription has runs */
	ReturnSetInfo *tasks; /* if not NULL, it gets a row for each task */
	RsDueSearch *search;  /* if not NULL, it gets the tasks instead, and none is counted */
} RsDepth;

typedef enum RsRowKind
{
	RS_ROWS_LIVE,
	RS_ROWS_HEADS, /* the retried tasks that hold their keys, which are noted and not counted */
	RS_ROWS_DEAD_IN_GROUP,
	RS_ROWS_DEAD_IN_PLACE
} RsRowKind;

/* The rows to count: a range of an index, whose first column is the group if there are groups. */
typedef struct RsRowRange
{
	const RsQueue *queue;
	RsRowKind kind;
	const char *group;            /* NULL: every group, but not rows whose group is NULL */
	bool is_whole_queue;          /* instead: all rows, whatever their group */
	StrategyNumber strategy;      /* the comparison with the group */
	const RsSubscription *sender; /* if not NULL, skip the dead rows that are not its own */
	RsOrigin default_origin;      /* see rs_default_origin */
	int64 foreign;                /* the number of skipped dead rows */
	int64 skipped;                /* see SKIP_LIMIT */
	bool is_unlimited;            /* ignore SKIP_LIMIT and MAX_HEAP_SIZE */
	int probes;                   /* see PROBE_LIMIT */
	int64 count;
	bool partial; /* there may be more rows */
} RsRowRange;

/* Count the rows of a table or its partitions.  For a partition, index is the parent's index. */
extern void rs_count_relation(RsRowRange *rows, Oid relid, Oid index, RsDepth *depth);

/* Note the retried tasks that hold their keys, so that their followers count as waiting. */
extern void rs_find_heads(const RsSubscription *subscription, RsDepth *depth);

/* Count the rows of a distributed queue on this node. */
extern void rs_count_shards(RsRowRange *rows, const RsSubscription *subscription, RsDepth *depth);

#endif /* RUSTSTREAM_DEPTH_SCAN_H */
