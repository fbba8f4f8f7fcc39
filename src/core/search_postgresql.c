/*-------------------------------------------------------------------------
 *
 * search_postgresql.c
 *	  Statements for PostgreSQL that search several ranges of an index.  They
 *	  replace an operation's usual statement if a queue has delays or partition
 *	  keys.
 *
 *-------------------------------------------------------------------------
 */
#include "fragments_postgresql.h"

/*
 * A claim reads the ranges of the index in claim order: for each priority, the rows without a
 * delay, and then the rows whose delay is over.  A single scan with a filter would read all waiting
 * rows whenever nothing is due.  With a million scheduled tasks, each poll would take a second.  A
 * claim stops at its limit.  If nothing is due, it costs a few descents of the index for each
 * priority.
 */
#define UNDELAYED WHERE " ruststream_row.{retry_after} IS NULL"
#define COME_DUE WHERE " ruststream_row.{retry_after} OPERATOR(pg_catalog.<=) :now"
#define OF_LEVEL WHERE " ruststream_row.{priority} OPERATOR(pg_catalog.=) ruststream_level.priority"

#define FIND_UNDELAYED(found, which) FIND(found, which UNDELAYED)
#define FIND_COME_DUE(found, which) FIND(found, which COME_DUE)
#define FIND_BY_DELAY(found, which)                                                                \
	"SELECT * FROM (" FIND_UNDELAYED(found, which) ") AS ruststream_undelayed UNION ALL SELECT * " \
												   "FROM (" FIND_COME_DUE(                         \
													   found, which) ") AS ruststream_come_due"

/*
 * Find the next priority by one descent of the index.  Each waiting task may have a priority of its
 * own, and a descent takes as long as reading hundreds of index entries.  So from the hundredth
 * priority on, each step reads up to 300 rows.  It continues with the first priority among them
 * that has a due row, or with the last one.
 */
#define PRIORITIES(selected, series, first, which)                                                 \
	"SELECT " selected " FROM {table} AS ruststream_row{}" READ_GROUP UNPROCESSED series which     \
	" ORDER BY" first " ruststream_row.{priority}" NULLS " LIMIT "
#define OF_A_PRIORITY WHERE " ruststream_row.{priority} IS NOT NULL"
#define OF_NEXT_PRIORITY                                                                           \
	WHERE " ruststream_row.{priority} OPERATOR(pg_catalog.>) ruststream_level.priority"
#define AHEAD(series, first)                                                                       \
	"(" PRIORITIES(                                                                                \
		"ruststream_row.{priority}, ruststream_row.{retry_after}", series, first,                  \
		OF_NEXT_PRIORITY) "CASE WHEN ruststream_level.number OPERATOR(pg_catalog.<)"               \
						  " 100 THEN 1 ELSE 300 END) AS ruststream_ahead (priority, due)"
#define LEVELS(series, first)                                                                      \
	"WITH RECURSIVE ruststream_level (priority, number) AS ((",                                    \
		PRIORITIES("ruststream_row.{priority}::pg_catalog.int8, 1", series, first, OF_A_PRIORITY), \
		"1) UNION ALL SELECT (SELECT COALESCE(pg_catalog.min(ruststream_ahead.priority)"           \
		" FILTER (WHERE ruststream_ahead.due IS NULL"                                              \
		" OR ruststream_ahead.due OPERATOR(pg_catalog.<=) :now),"                                  \
		" pg_catalog.max(ruststream_ahead.priority)) FROM ",                                       \
		AHEAD(series, first),                                                                      \
		"), ruststream_level.number OPERATOR(pg_catalog.+) 1"                                      \
		" FROM ruststream_level WHERE ruststream_level.priority IS NOT NULL) "
#define OF_EACH_LEVEL                                                                              \
	" UNION ALL SELECT ruststream_found.* FROM ruststream_level CROSS JOIN LATERAL ("
#define END_LEVELS(limit)                                                                          \
	limit ") AS ruststream_found WHERE ruststream_level.priority IS NOT NULL" limit

/*
 * The claims of a table with retry_after.  Each (.. condition ..) stands for the usual claim of
 * statement_postgresql.c, including its ORDER BY and LIMIT, with that condition added.
 *
 * SELECT * FROM (.. ruststream_row."retry_after" IS NULL ..) AS ruststream_undelayed
 * UNION ALL SELECT * FROM (.. ruststream_row."retry_after" OPERATOR(pg_catalog.<=) :now ..)
 *     AS ruststream_come_due
 * LIMIT :limit
 *
 * and with priority as well
 *
 * WITH RECURSIVE ruststream_level (priority, number) AS (
 *     (SELECT ruststream_row."priority"::pg_catalog.int8, 1 FROM ..
 *      WHERE .. AND ruststream_row."priority" IS NOT NULL
 *      ORDER BY ruststream_row."priority" NULLS FIRST LIMIT 1)
 *     UNION ALL SELECT
 *         (SELECT COALESCE(.. the first priority that is due, or the last ..) FROM (
 *              SELECT ruststream_row."priority", ruststream_row."retry_after" FROM ..
 *              WHERE .. AND ruststream_row."priority" OPERATOR(pg_catalog.>)
 *                           ruststream_level.priority
 *              ORDER BY ruststream_row."priority" NULLS FIRST
 *              LIMIT CASE WHEN ruststream_level.number OPERATOR(pg_catalog.<) 100
 *                    THEN 1 ELSE 300 END) AS ruststream_ahead (priority, due)),
 *         ruststream_level.number OPERATOR(pg_catalog.+) 1
 *     FROM ruststream_level WHERE ruststream_level.priority IS NOT NULL)
 * .. the two ranges of "priority" IS NULL, as above ..
 * UNION ALL SELECT ruststream_found.* FROM ruststream_level CROSS JOIN LATERAL (
 *     .. the two ranges of "priority" OPERATOR(pg_catalog.=) ruststream_level.priority ..
 *     LIMIT :limit) AS ruststream_found
 * WHERE ruststream_level.priority IS NOT NULL
 * LIMIT :limit
 *
 * For a table with partition keys, these claims find the rows without a key.  The macro argument
 * "series" is the condition that selects the rows of one key.
 */
#define IN_ONE(found, series) FIND(found, series)
#define BY_DELAY(found, series, limit) FIND_BY_DELAY(found, series), limit
#define BY_LEVEL(found, series, levels, limit)                                                     \
	levels, FIND_BY_DELAY(found, series OF_NO_PRIORITY), OF_EACH_LEVEL,                            \
		FIND_BY_DELAY(found, series OF_LEVEL), END_LEVELS(limit)
#define GROUPS_LEVELS LEVELS("", "")
#define LOOSE_LEVELS LEVELS(OF_NO_KEY, KEY_FIRST)

#define LIMIT " LIMIT :limit"

static const char *const claim_row_by_delay[] = {BY_DELAY(CLAIM_ROW, "", LIMIT), NULL};
static const char *const claim_payload_by_delay[] = {BY_DELAY(CLAIM_PAYLOAD, "", LIMIT), NULL};
static const char *const candidates_by_delay[] = {BY_DELAY(OF_CANDIDATES, "", LIMIT), NULL};
static const char *const free_candidates_by_delay[] = {BY_DELAY(OF_FREE_CANDIDATES, "", LIMIT),
													   NULL};
static const char *const claim_row_by_level[] = {BY_LEVEL(CLAIM_ROW, "", GROUPS_LEVELS, LIMIT),
												 NULL};
static const char *const claim_payload_by_level[] = {
	BY_LEVEL(CLAIM_PAYLOAD, "", GROUPS_LEVELS, LIMIT), NULL};
static const char *const candidates_by_level[] = {BY_LEVEL(OF_CANDIDATES, "", GROUPS_LEVELS, LIMIT),
												  NULL};
static const char *const free_candidates_by_level[] = {
	BY_LEVEL(OF_FREE_CANDIDATES, "", GROUPS_LEVELS, LIMIT), NULL};
static const char *const claim_loose_row_by_level[] = {BY_LEVEL(CLAIM_ROW, "", LOOSE_LEVELS, LIMIT),
													   NULL};
static const char *const claim_loose_payload_by_level[] = {
	BY_LEVEL(CLAIM_PAYLOAD, "", LOOSE_LEVELS, LIMIT), NULL};
static const char *const loose_by_delay[] = {BY_DELAY(OF_LOOSE_CANDIDATES, "", LIMIT), NULL};
static const char *const loose_by_level[] = {BY_LEVEL(OF_LOOSE_CANDIDATES, "", LOOSE_LEVELS, LIMIT),
											 NULL};

/*
 * The head of a partition key is the first of its due rows.  The search for it takes no lock,
 * because if the head is locked, no other row of its key may be taken:
 *
 * SELECT .. as a claim does ..
 * FROM "schema"."table" AS ruststream_row
 * WHERE ruststream_row."id" OPERATOR(pg_catalog.=) (.. the first id of the ranges above ..)
 *     AND .. the conditions of a claim ..
 * FOR UPDATE SKIP LOCKED
 *
 * If the rows of a key may overlap, that search skips locked and leased rows instead.
 */
#define ONE " LIMIT 1"
#define HEAD IN_ONE(OF_HEAD, READ_KEY)
#define HEAD_BY_DELAY BY_DELAY(OF_HEAD, READ_KEY, ONE)
#define HEAD_BY_LEVEL BY_LEVEL(OF_HEAD, READ_KEY, LEVELS(READ_KEY, ""), ONE)

#define NEXT IN_ONE(OF_NEXT, READ_KEY)
#define NEXT_BY_DELAY BY_DELAY(OF_NEXT, READ_KEY, ONE)
#define NEXT_BY_LEVEL BY_LEVEL(OF_NEXT, READ_KEY, LEVELS(READ_KEY, ""), ONE)
#define CLAIM_HEAD(carried, ...)                                                                   \
	{                                                                                              \
		SERIES_HEAD(CLAIMED(carried) PLACE), __VA_ARGS__, SERIES_END, NULL                         \
	}
static const char *const claim_key_row[] = CLAIM_HEAD("ruststream_row", NEXT);
static const char *const claim_key_row_by_delay[] = CLAIM_HEAD("ruststream_row", NEXT_BY_DELAY);
static const char *const claim_key_row_by_level[] = CLAIM_HEAD("ruststream_row", NEXT_BY_LEVEL);
static const char *const claim_key_payload[] = CLAIM_HEAD("ruststream_row.{payload}", NEXT);
static const char *const claim_key_payload_by_delay[] =
	CLAIM_HEAD("ruststream_row.{payload}", NEXT_BY_DELAY);
static const char *const claim_key_payload_by_level[] =
	CLAIM_HEAD("ruststream_row.{payload}", NEXT_BY_LEVEL);

/* The same without the lock, for candidates of the advisory lock form. */
#define HEAD_CANDIDATE(...)                                                                        \
	{                                                                                              \
		SERIES_HEAD(CANDIDATE), __VA_ARGS__, ")" NOT_SKIPPED, NULL                                 \
	}
static const char *const key_candidate[] = HEAD_CANDIDATE(HEAD);
static const char *const key_candidate_by_delay[] = HEAD_CANDIDATE(HEAD_BY_DELAY);
static const char *const key_candidate_by_level[] = HEAD_CANDIDATE(HEAD_BY_LEVEL);

/* Return the id of the key's leased row, or of its head if no row is leased. */
#define FIRST_OF_KEY(...)                                                                          \
	{                                                                                              \
		SERIES_FIRST, __VA_ARGS__, END_SERIES_FIRST, NULL                                          \
	}
static const char *const key_first[] = FIRST_OF_KEY(HEAD);
static const char *const key_first_by_delay[] = FIRST_OF_KEY(HEAD_BY_DELAY);
static const char *const key_first_by_level[] = FIRST_OF_KEY(HEAD_BY_LEVEL);

/*
 * Taking a row with a partition key works as for other rows, with an additional condition:
 *
 *     AND (ruststream_row."partition_key" IS NULL
 *          OR ruststream_row."id" OPERATOR(pg_catalog.=) (.. the head of :partition_key ..))
 *
 * If the row has lost its key since it was found, it no longer belongs to a series.
 */
#define TAKE_HEAD(carried, ...)                                                                    \
	{                                                                                              \
		TAKE_FOUND(carried)                                                                        \
		WHERE " (ruststream_row.{partition_key} IS NULL OR"                                        \
			  " ruststream_row.{id} OPERATOR(pg_catalog.=) (",                                     \
			__VA_ARGS__, "))" TAKE_END, NULL                                                       \
	}
static const char *const take_key_row[] = TAKE_HEAD("ruststream_row", HEAD);
static const char *const take_key_row_by_delay[] = TAKE_HEAD("ruststream_row", HEAD_BY_DELAY);
static const char *const take_key_row_by_level[] = TAKE_HEAD("ruststream_row", HEAD_BY_LEVEL);
static const char *const take_key_payload[] = TAKE_HEAD("ruststream_row.{payload}", HEAD);
static const char *const take_key_payload_by_delay[] =
	TAKE_HEAD("ruststream_row.{payload}", HEAD_BY_DELAY);
static const char *const take_key_payload_by_level[] =
	TAKE_HEAD("ruststream_row.{payload}", HEAD_BY_LEVEL);

/*
 * The partition keys, one after the other.  A key without a due row is due at infinity.
 *
 * WITH RECURSIVE ruststream_series (series, number) AS (
 *     (SELECT (SELECT ruststream_row."partition_key" FROM "schema"."table" AS ruststream_row
 *              WHERE .. ORDER BY ruststream_row."partition_key" LIMIT 1), 1::pg_catalog.int8)
 *     UNION ALL
 *     SELECT (.. the same AND ruststream_row."partition_key" OPERATOR(pg_catalog.>)
 *                             ruststream_series.series ..),
 *         ruststream_series.number OPERATOR(pg_catalog.+) 1
 *     FROM ruststream_series WHERE ruststream_series.series IS NOT NULL
 *         AND ruststream_series.number OPERATOR(pg_catalog.<) :limit)
 * SELECT ruststream_series.series, CASE WHEN (.. the head of the key ..) IS NULL
 *     THEN 'infinity'::pg_catalog.timestamptz END
 * FROM ruststream_series WHERE ruststream_series.series IS NOT NULL
 */
#define NEXT_KEY(behind)                                                                           \
	"SELECT ruststream_row.{partition_key} FROM {table} AS ruststream_row{}" READ_GROUP            \
		UNPROCESSED behind " ORDER BY ruststream_row.{partition_key} LIMIT 1"
#define KEYS_BEHIND_SERIES                                                                         \
	WHERE " ruststream_row.{partition_key} OPERATOR(pg_catalog.>) ruststream_series.series"
#define OF_SERIES                                                                                  \
	WHERE " ruststream_row.{partition_key} OPERATOR(pg_catalog.=) ruststream_series.series"

#define WALK_KEYS(behind, ...)                                                                     \
	{                                                                                              \
		WALK(NEXT_KEY(behind), NEXT_KEY(KEYS_BEHIND_SERIES))                                       \
		"CASE WHEN (", __VA_ARGS__,                                                                \
			") IS NULL THEN 'infinity'::pg_catalog.timestamptz END" END_WALK, NULL                 \
	}
#define SERIES_HEAD_BY_DELAY BY_DELAY(OF_HEAD, OF_SERIES, ONE)
#define SERIES_HEAD_BY_LEVEL BY_LEVEL(OF_HEAD, OF_SERIES, LEVELS(OF_SERIES, ""), ONE)
static const char *const keys[] = WALK_KEYS("", IN_ONE(OF_HEAD, OF_SERIES));
static const char *const keys_by_delay[] = WALK_KEYS("", SERIES_HEAD_BY_DELAY);
static const char *const keys_by_level[] = WALK_KEYS("", SERIES_HEAD_BY_LEVEL);
static const char *const keys_behind[] = WALK_KEYS(KEYS_BEHIND, IN_ONE(OF_HEAD, OF_SERIES));
static const char *const keys_behind_by_delay[] = WALK_KEYS(KEYS_BEHIND, SERIES_HEAD_BY_DELAY);
static const char *const keys_behind_by_level[] = WALK_KEYS(KEYS_BEHIND, SERIES_HEAD_BY_LEVEL);

/*
 * Find the time at which the next row is due.  The statement steps through the priorities as
 * above, and notes the earliest future "retry_after" that each step has read.  A step may have
 * read only some rows of its last priority, so the statement also looks up that priority's first
 * future "retry_after" in the index:
 *
 * WITH RECURSIVE ruststream_level (priority, due, number) AS (..)
 * SELECT pg_catalog.min(ruststream_due.due) FROM (
 *     SELECT (.. the first "retry_after" of "priority" IS NULL that is later than now ..) AS due
 *     UNION ALL SELECT LEAST(ruststream_level.due, (.. the same of the priority ..))
 *     FROM ruststream_level WHERE ruststream_level.priority IS NOT NULL) AS ruststream_due
 */
#define NEXT_DUE(which)                                                                            \
	"(SELECT ruststream_row.{retry_after} FROM {table} AS ruststream_row{}" READ_GROUP UNPROCESSED \
		which WHERE " ruststream_row.{retry_after} OPERATOR(pg_catalog.>) :now" CLAIM_ORDER        \
	" LIMIT 1)"
static const char *const next_due_by_level[] = {
	"WITH RECURSIVE ruststream_level (priority, due, number) AS ((",
	PRIORITIES("ruststream_row.{priority}::pg_catalog.int8, NULL::pg_catalog.timestamptz, 1", "",
			   "", OF_A_PRIORITY),
	"1) UNION ALL SELECT ruststream_next.priority, ruststream_next.due,"
	" ruststream_level.number OPERATOR(pg_catalog.+) 1 FROM ruststream_level CROSS JOIN LATERAL"
	" (SELECT pg_catalog.max(ruststream_ahead.priority), pg_catalog.min(ruststream_ahead.due)"
	" FILTER (WHERE ruststream_ahead.due OPERATOR(pg_catalog.>) :now) FROM ",
	AHEAD("", ""),
	") AS ruststream_next (priority, due) WHERE ruststream_level.priority IS NOT NULL)"
	" SELECT pg_catalog.min(ruststream_due.due)::pg_catalog.timestamptz FROM (SELECT ",
	NEXT_DUE(OF_NO_PRIORITY),
	" AS due UNION ALL SELECT LEAST(ruststream_level.due, ",
	NEXT_DUE(OF_LEVEL),
	") FROM ruststream_level WHERE ruststream_level.priority IS NOT NULL) AS ruststream_due",
	NULL};

#define KEYS RS_WITH_SERIES(RS_SERIES_PARTITION_KEY)
#define OTHERS RS_WITH_SERIES(RS_SERIES_NONE)
#define PLAIN RS_SEARCHED(RS_SEARCH_PLAIN)
#define DELAYED RS_SEARCHED(RS_SEARCH_BY_DELAY)
#define LEVELLED RS_SEARCHED(RS_SEARCH_BY_LEVEL)

const rs_catalogue_variant rs_postgresql_variants[] = {
	{RS_OP_CLAIM_ROW, 0, DELAYED, claim_row_by_delay},
	{RS_OP_CLAIM_ROW, OTHERS, LEVELLED, claim_row_by_level},
	{RS_OP_CLAIM_ROW, KEYS, LEVELLED, claim_loose_row_by_level},
	{RS_OP_CLAIM_PAYLOAD, 0, DELAYED, claim_payload_by_delay},
	{RS_OP_CLAIM_PAYLOAD, OTHERS, LEVELLED, claim_payload_by_level},
	{RS_OP_CLAIM_PAYLOAD, KEYS, LEVELLED, claim_loose_payload_by_level},
	{RS_OP_CANDIDATES, 0, DELAYED, candidates_by_delay},
	{RS_OP_CANDIDATES, 0, LEVELLED, candidates_by_level},
	{RS_OP_FREE_CANDIDATES, 0, DELAYED, free_candidates_by_delay},
	{RS_OP_FREE_CANDIDATES, 0, LEVELLED, free_candidates_by_level},
	{RS_OP_CLAIM_SERIES_ROW, KEYS, PLAIN, claim_key_row},
	{RS_OP_CLAIM_SERIES_ROW, KEYS, DELAYED, claim_key_row_by_delay},
	{RS_OP_CLAIM_SERIES_ROW, KEYS, LEVELLED, claim_key_row_by_level},
	{RS_OP_CLAIM_SERIES_PAYLOAD, KEYS, PLAIN, claim_key_payload},
	{RS_OP_CLAIM_SERIES_PAYLOAD, KEYS, DELAYED, claim_key_payload_by_delay},
	{RS_OP_CLAIM_SERIES_PAYLOAD, KEYS, LEVELLED, claim_key_payload_by_level},
	{RS_OP_SERIES_FIRST, KEYS, PLAIN, key_first},
	{RS_OP_SERIES_FIRST, KEYS, DELAYED, key_first_by_delay},
	{RS_OP_SERIES_FIRST, KEYS, LEVELLED, key_first_by_level},
	{RS_OP_SERIES_CANDIDATE, 0, PLAIN, key_candidate},
	{RS_OP_SERIES_CANDIDATE, 0, DELAYED, key_candidate_by_delay},
	{RS_OP_SERIES_CANDIDATE, 0, LEVELLED, key_candidate_by_level},
	{RS_OP_LOOSE_CANDIDATE, 0, DELAYED, loose_by_delay},
	{RS_OP_LOOSE_CANDIDATE, 0, LEVELLED, loose_by_level},
	{RS_OP_TAKE_ROW, KEYS, PLAIN, take_key_row},
	{RS_OP_TAKE_ROW, KEYS, DELAYED, take_key_row_by_delay},
	{RS_OP_TAKE_ROW, KEYS, LEVELLED, take_key_row_by_level},
	{RS_OP_TAKE_PAYLOAD, KEYS, PLAIN, take_key_payload},
	{RS_OP_TAKE_PAYLOAD, KEYS, DELAYED, take_key_payload_by_delay},
	{RS_OP_TAKE_PAYLOAD, KEYS, LEVELLED, take_key_payload_by_level},
	{RS_OP_SERIES, KEYS, PLAIN, keys},
	{RS_OP_SERIES, KEYS, DELAYED, keys_by_delay},
	{RS_OP_SERIES, KEYS, LEVELLED, keys_by_level},
	{RS_OP_SERIES_BEHIND, KEYS, PLAIN, keys_behind},
	{RS_OP_SERIES_BEHIND, KEYS, DELAYED, keys_behind_by_delay},
	{RS_OP_SERIES_BEHIND, KEYS, LEVELLED, keys_behind_by_level},
	{RS_OP_NEXT_DUE, 0, LEVELLED, next_due_by_level},
	{.pieces = NULL},
};
