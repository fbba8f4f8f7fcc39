/*-------------------------------------------------------------------------
 *
 * fragments_postgresql.h
 *	  The parts of PostgreSQL's statements, for statement_postgresql.c and
 *	  search_postgresql.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_FRAGMENTS_POSTGRESQL_H
#define RUSTSTREAM_FRAGMENTS_POSTGRESQL_H

#include "catalogue.h"

/* The formatter takes SQL for C expressions, so these lines are broken by hand. */
/* clang-format off */

/*
 * Rules for the templates (template.h describes their syntax)
 * -----------------------------------------------------------
 *
 * Nothing may depend on a user's search_path, so operators, functions and types are qualified
 * with pg_catalog.  The queue's alias is ruststream_row, a name that a user's column will not
 * have.  Columns are qualified with it.
 *
 * The comment above each template shows the resulting statement for a table that has all roles
 * mentioned in the template.  In it each column has the name of its role, and parameters are
 * shown by name.
 */

/* Starts the WHERE clause before the first condition, and continues it before the others. */
#define WHERE "{ WHERE| AND}"

#define READ_GROUP "[group:" WHERE " ruststream_row.{group} OPERATOR(pg_catalog.=) :group]"
#define UNPROCESSED "[processed_at:" WHERE " ruststream_row.{processed_at} IS NULL]"

/*
 * The lock of a claim, which the examples show as FOR UPDATE.  If ended rows stay, the weaker lock
 * excludes other claims as well, but does not block the check of a foreign key.
 */
#define LOCK_ROWS " FOR[keeps_ended: NO KEY] UPDATE SKIP LOCKED"
#define READ_KEY WHERE " ruststream_row.{partition_key} OPERATOR(pg_catalog.=) :partition_key"
#define KEYS_BEHIND WHERE " ruststream_row.{partition_key} OPERATOR(pg_catalog.>) :partition_key"
#define THIS_ROW WHERE " ruststream_row.{id} OPERATOR(pg_catalog.=) :id"

/*
 * Further conditions on a row that is found by its id.  IS TRUE hides them from the planner, which
 * would otherwise look for the id among all index entries of the row's key.
 */
#define RECHECK(conditions) " AND (true" conditions ") IS TRUE"

/* Lease form: the row has no live lease. */
#define UNLEASED                                                                                   \
	"[locked_until:" WHERE " (ruststream_row.{locked_until} IS NULL OR"                            \
	" ruststream_row.{locked_until} OPERATOR(pg_catalog.<=) :now)]"
/* A column of the leased row of an ordering group; NULL: no row is leased. */
#define OF_ORDERING_GROUP_LEASE(column, which)                                                     \
	"(SELECT ruststream_row." column                                                               \
	" FROM {table} AS ruststream_row{}[fifo:" READ_GROUP "][!fifo:" READ_KEY "]" UNPROCESSED       \
	WHERE " ruststream_row.{locked_until} OPERATOR(pg_catalog.>) :now"                             \
	" ORDER BY ruststream_row.{locked_until}" which " LIMIT 1)"
/*
 * The time until which leases block an ordering group; NULL: it has fewer live leases than it may
 * have.
 */
#define ORDERING_GROUP_LEASE                                                                       \
	OF_ORDERING_GROUP_LEASE("{locked_until}", "[overlap: DESC OFFSET {other_workers}]")
/* A key has workers_per_key leases.  An expired one counts, because it can still be extended. */
#define KEY_IS_FULL                                                                                \
	" (SELECT ruststream_row.{id} FROM {table} AS ruststream_row{}" READ_KEY UNPROCESSED WHERE     \
	" ruststream_row.{locked_until} IS NOT NULL ORDER BY ruststream_row.{locked_until}"            \
	" OFFSET {other_workers} LIMIT 1) IS NOT NULL"
/*
 * Advisory lock form: the row is still the task that this delivery has taken, and not a later one
 * with the same id.  A new row has a lower attempt, and cancel lowers that of a row which stays.
 * Only the holder of a row's key counts attempts, so the key and the attempt act as a token.
 */
#define STILL_TAKEN                                                                                \
	"[advisory_lock:[attempt:[!schedule: AND " ATTEMPT " OPERATOR(pg_catalog.>=) :attempt"         \
	" AND {key} OPERATOR(pg_catalog.=) :key]]]"
/* The row still belongs to this delivery.  In the lease form, it has the delivery's token. */
#define OWNS_ROW                                                                                   \
	"[locked_until:" WHERE " (ruststream_row.{locked_until} OPERATOR(pg_catalog.=) :token OR"      \
	" ruststream_row.{locked_until} OPERATOR(pg_catalog.=) :announced)]" STILL_TAKEN
#define END_LEASE "[locked_until:{locked_until} = NULL]"

/* Subtract the attempt that a claim has counted. */
#define TAKE_BACK_ATTEMPT                                                                          \
	"{attempt} = GREATEST(ruststream_row.{attempt}, 2) OPERATOR(pg_catalog.-) 1"

/*
 * The order of the indexes from rs_index_render, without the columns that are compared for
 * equality.
 */
#define IN_CLAIM_ORDER(first)                                                                      \
	" ORDER BY" first "[priority: ruststream_row.{priority},]"                                     \
	"[retry_after: ruststream_row.{retry_after},] ruststream_row.{id}"
#define CLAIM_ORDER IN_CLAIM_ORDER("")

/* NULL and 0 count as the first attempt. */
#define ATTEMPT "GREATEST(ruststream_row.{attempt}, 1)"

/* The count stops at the column's largest value, because an overflow would fail the whole claim. */
#define NEXT_ATTEMPT(attempt) "LEAST(" attempt ", {last_counted}) OPERATOR(pg_catalog.+) 1"
#define COUNT_ATTEMPT "{attempt} = " NEXT_ATTEMPT(ATTEMPT)

/* The rows that this worker skips for now, because they came back.  See skip.c and backoff.c. */
#define ABOVE_LOWER_BOUND                                                                          \
	"[!fifo:" WHERE " (:lower_bound IS NULL OR ROW("                                               \
	"[priority:ruststream_row.{priority}, ]"                                                       \
	"[retry_after:ruststream_row.{retry_after}, ]ruststream_row.{id})"                             \
	" OPERATOR(pg_catalog.>) ROW([priority::lower_bound_priority, ]"                               \
	"[retry_after::lower_bound_due, ]:lower_bound))]"
#define NOT_LISTED                                                                                 \
	WHERE " ruststream_row.{id} OPERATOR(pg_catalog.<>) ALL (:skipped)"                            \
	" AND NOT ruststream_internal.is_waiting(ruststream_row.{id})"
#define NOT_SKIPPED ABOVE_LOWER_BOUND NOT_LISTED

/*
 * The rows that were quarantined until the subscription is resumed.  Their ordering group continues
 * without them.  NULL: there are none.
 */
#define NOT_QUARANTINED                                                                            \
	WHERE " (ruststream_row.{id} OPERATOR(pg_catalog.=) ANY (:quarantined)) IS NOT TRUE"

/*
 * If failed rows keep their place: a column of the row that holds a key, because it has used an
 * attempt.  That row is the key's head, even while it is not due.  NULL: no row holds the key.  The
 * conditions are those of the index of retries (sql/shared/key_order.sql).
 */
#define OF_HOLDER(column, key)                                                                     \
	"(SELECT ruststream_holder." column " FROM {table} AS ruststream_holder"                       \
	" WHERE ruststream_holder.{partition_key} OPERATOR(pg_catalog.=) " key                         \
	"[group: AND ruststream_holder.{group} OPERATOR(pg_catalog.=) :group]"                         \
	" AND ruststream_holder.{attempt} OPERATOR(pg_catalog.>) 1"                                    \
	"[processed_at: AND ruststream_holder.{processed_at} IS NULL]"                                 \
	"[locked_until: AND ruststream_holder.{locked_until} IS NULL]"                                 \
	" AND (ruststream_holder.{id} OPERATOR(pg_catalog.=) ANY (:quarantined)) IS NOT TRUE"          \
	" ORDER BY ruststream_holder.{id} LIMIT 1)"

/* The id of a key's holder, or else the result of the query between these two parts. */
#define HOLDER_OR(key) "[keeps_place:SELECT COALESCE(" OF_HOLDER("{id}", key) ", (]"
#define END_HOLDER_OR "[keeps_place:))]"

/*
 * Headers are not cast, because jsonb refuses some values that json accepts.  The content of a
 * row must never make a claim fail.
 */
#define CLAIMED(carried)                                                                           \
	"ruststream_row.{id}, [attempt:" ATTEMPT "][!attempt:1]::pg_catalog.int8, "                    \
	"[headers:ruststream_row.{headers}][!headers:NULL::pg_catalog.jsonb], " carried                \
	", [priority:ruststream_row.{priority}][!priority:NULL]::pg_catalog.int8"                      \
	", [retry_after:ruststream_row.{retry_after}][!retry_after:NULL::pg_catalog.timestamptz]"      \
	"[published_at:, ruststream_row.{published_at} AS ruststream_published]"                      \
	"[locked_until:, ruststream_row.{locked_until} AS ruststream_lease]"

/*
 * PostgreSQL hashes the subquery of NOT .. = ANY, unlike <> ALL, so it reads pg_locks once.  The
 * locks of a prepared transaction have no pid.
 */
#define KEY_IS_FREE                                                                                \
	WHERE " NOT pg_catalog.hashtextextended({key}, 0) OPERATOR(pg_catalog.=) ANY ("                \
	"SELECT (k.classid::pg_catalog.int8 OPERATOR(pg_catalog.<<) 32)"                               \
	" OPERATOR(pg_catalog.|) k.objid::pg_catalog.int8 FROM pg_catalog.pg_locks AS k"               \
	" WHERE k.locktype OPERATOR(pg_catalog.=) 'advisory' AND k.granted"                            \
	" AND k.objsubid OPERATOR(pg_catalog.=) 1"                                                     \
	" AND k.database OPERATOR(pg_catalog.=) (SELECT d.oid FROM pg_catalog.pg_database AS d"        \
	" WHERE d.datname OPERATOR(pg_catalog.=) pg_catalog.current_database())"                       \
	" AND (k.pid IS NULL OR k.pid OPERATOR(pg_catalog.<>) pg_catalog.pg_backend_pid()))"

/* The row is due, whatever its place in an ordering group. */
#define DUE "[retry_after:" WHERE " ruststream_row.{retry_after} OPERATOR(pg_catalog.<=) :now]"

/*
 * Row lock form: the row's location, which shows whether the row has changed within its claim's
 * transaction.
 */
#define ROW_TID "[row_lock:, ruststream_row.tableoid, ruststream_row.ctid]"

/*
 * Lock the rows that a claim finds.  If the table has partition keys, this claim finds only rows
 * without a key, which belong to no ordering group.
 */
#define OF_NO_KEY "[partition_key:" WHERE " ruststream_row.{partition_key} IS NULL]"
#define KEY_FIRST "[partition_key: ruststream_row.{partition_key},]"
#define OF_CLAIM(carried)                                                                          \
	(CLAIMED(carried) ROW_TID, OF_NO_KEY UNLEASED NOT_SKIPPED, IN_CLAIM_ORDER(KEY_FIRST),          \
	 " LIMIT :limit" LOCK_ROWS)
#define CLAIM_ROW OF_CLAIM("ruststream_row")
#define CLAIM_PAYLOAD OF_CLAIM("ruststream_row.{payload}")

/* The worker will lock the candidate's key, and take the group lock of its partition key. */
#define CANDIDATE                                                                                  \
	"ruststream_row.{id}[advisory_lock:, {key}][!advisory_lock:, NULL::pg_catalog.text]"           \
	"[partition_key:, ruststream_row.{partition_key}]"
#define OF_CANDIDATES (CANDIDATE, UNLEASED NOT_SKIPPED, CLAIM_ORDER, " LIMIT :limit")
#define OF_FREE_CANDIDATES                                                                         \
	(CANDIDATE, KEY_IS_FREE NOT_SKIPPED, CLAIM_ORDER, " LIMIT :limit" LOCK_ROWS)

#define OF_KEYLESS_CANDIDATES                                                                      \
	(CANDIDATE, OF_NO_KEY KEY_IS_FREE NOT_SKIPPED, IN_CLAIM_ORDER(KEY_FIRST),                      \
	 " LIMIT :limit" LOCK_ROWS)

/* The head of a partition key is the first of its due rows. */
#define OF_HEAD ("ruststream_row.{id}", NOT_QUARANTINED, CLAIM_ORDER, " LIMIT 1")

/* The row that a claim takes: the head, or with overlap the first due row that is not running. */
#define OF_NEXT                                                                                    \
	("ruststream_row.{id}", NOT_QUARANTINED "[overlap:" UNLEASED NOT_SKIPPED "]", CLAIM_ORDER,     \
	 " LIMIT 1[overlap:" LOCK_ROWS "]")

/*
 * The leased row of an ordering group, or else its head.  The head's query goes between these two
 * parts.
 */
#define ORDERING_GROUP_FIRST                                                                       \
	"SELECT [locked_until:COALESCE(" OF_ORDERING_GROUP_LEASE("{id}", "") ", ]("
#define END_ORDERING_GROUP_FIRST ")[locked_until:)]"

/* Build a SELECT.  "found" lists its columns, a condition, the order, and the final clauses. */
#define FIND(found, which) FIND_OPENED(which, OPEN found)
#define OPEN(...) __VA_ARGS__
#define FIND_OPENED(...) FIND_PARTS(__VA_ARGS__)
#define FIND_PARTS(which, selected, condition, order, end)                                         \
	"SELECT " selected                                                                             \
	" FROM {table} AS ruststream_row{}" READ_GROUP UNPROCESSED which condition order end

/*
 * The due rows that follow the last claimed row, and have the same priority.  With these
 * conditions, the index scan starts directly after the last claimed row.
 */
#define BEHIND                                                                                     \
	"[priority:" WHERE " ruststream_row.{priority} OPERATOR(pg_catalog.=) :priority]" WHERE        \
	" ([retry_after:ruststream_row.{retry_after}, ]ruststream_row.{id})"                           \
	" OPERATOR(pg_catalog.>) ([retry_after::until, ]:id)" DUE

/* If one statement finds and changes a row, it returns the row as it was before the change. */
#define FOUND                                                                                      \
	"WITH ruststream_found (id, attempt, headers, input, priority, retry_after) AS MATERIALIZED ("
#define OF_FOUND                                                                                   \
	" FROM ruststream_found WHERE ruststream_row.{id} OPERATOR(pg_catalog.=) ruststream_found.id"  \
	" RETURNING ruststream_found.*"

#define CLAIMING (RS_IN_FORM(RS_FORM_ROW_LOCK) | RS_IN_FORM(RS_FORM_LEASE))
#define ADVISORY RS_IN_FORM(RS_FORM_ADVISORY_LOCK)

/*
 * Only the head of an ordering group is claimed.  The query for its id goes between these two
 * parts.
 */
#define ORDERING_GROUP_HEAD(selected)                                                              \
	"SELECT " selected " FROM {table} AS ruststream_row{}" WHERE                                   \
	" ruststream_row.{id} OPERATOR(pg_catalog.=) ("
#define ORDERING_GROUP_END                                                                         \
	")" RECHECK(READ_GROUP "[!fifo:" READ_KEY "]" UNPROCESSED DUE) NOT_SKIPPED                     \
	"[locked_until:" WHERE " " ORDERING_GROUP_LEASE " IS NULL"                                     \
	"[overlap: AND (ruststream_row.{locked_until} IS NOT NULL OR NOT" KEY_IS_FULL ")]]" LOCK_ROWS

/* The column that names a row's FIFO group or partition key, and the order of its index. */
#define ORDERING_GROUP "ruststream_row.[fifo:{group}][!fifo:{partition_key}]"
#define ORDERING_GROUP_ORDER IN_CLAIM_ORDER(" " ORDERING_GROUP ",")
#define OF_ALL_ORDERING_GROUPS " FROM {table} AS ruststream_row{}[!fifo:" READ_GROUP "]" UNPROCESSED
#define ANY_ORDERING_GROUP WHERE " " ORDERING_GROUP " IS NOT NULL"

#define DUE_TIME                                                                                   \
	"[retry_after:ruststream_row.{retry_after}][!retry_after:NULL]::pg_catalog.timestamptz"

/* The columns that tell whether a row is due, and whether it is after a cutoff (cutoff.c). */
#define ARRIVAL                                                                                    \
	DUE_TIME ", [published_at:ruststream_row.{published_at}]"                                      \
	"[!published_at:NULL]::pg_catalog.timestamptz, ruststream_row.xmin"

/* Take a candidate only if it is still due and still has the key that the worker has locked. */
#define TAKE_FOUND(carried)                                                                        \
	FOUND "SELECT " CLAIMED(carried)                                                               \
	" FROM {table} AS ruststream_row{}" THIS_ROW READ_GROUP UNPROCESSED DUE                        \
	WHERE " {key} OPERATOR(pg_catalog.=) :key"
#define TAKE_END                                                                                   \
	LOCK_ROWS ") [attempt:UPDATE {table} AS ruststream_row SET " COUNT_ATTEMPT OF_FOUND "]"        \
	"[!attempt:SELECT ruststream_found.* FROM ruststream_found]"

/* clang-format on */

extern const rs_catalogue_variant rs_postgresql_variants[];

#endif /* RUSTSTREAM_FRAGMENTS_POSTGRESQL_H */
