/*-------------------------------------------------------------------------
 *
 * holder_client.h
 *	  SQLite and MySQL: the templates for the row that holds the partition key of ruststream_row.
 *
 * With keeps_place, an unfinished row that has used an attempt holds its partition key.  A key can
 * have several such rows, as after a change of on_error.  The least id then goes first.
 *
 * MySQL does not begin a range of an index at the values of an outer row.  So MOST_TRIED reads the
 * key's last entry in the index of retries, instead of searching for an attempt above 1.  Unless
 * its order names the key too, MySQL sorts the key's rows.  And unless it mentions a JSON or TEXT
 * column, InnoDB fetches a hundred entries in advance, which takes five times as long.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HOLDER_CLIENT_H
#define RUSTSTREAM_HOLDER_CLIENT_H

/* clang-format off */
#define KEY_OF(row) "[mysql:CAST(CONCAT(]" row ".{partition_key}[mysql:) AS BINARY)]"
#define ROWS_OF_KEY                                                                                \
	" FROM {table} AS ruststream_tried{by_attempt}"                                                \
	" WHERE ruststream_tried.{partition_key} = ruststream_row.{partition_key}"                     \
	"[mysql: AND " KEY_OF("ruststream_tried") " = " KEY_OF("ruststream_row") "]"                   \
	"[group: AND ruststream_tried.{group} = :group]"                                               \
	"[processed_at: AND ruststream_tried.{processed_at} IS NULL]"
#define MOST_TRIED(selected)                                                                       \
	"(SELECT " selected ROWS_OF_KEY                                                                \
	"[mysql:[headers: AND (ruststream_tried.{headers} IS NULL) IS NOT NULL]]"                      \
	" ORDER BY ruststream_tried.{partition_key} DESC, ruststream_tried.{attempt} DESC LIMIT 1)"
/* The + keeps SQLite from reading the whole table in the order of its ids. */
#define HOLDER                                                                                     \
	"(SELECT MIN(+ruststream_tried.{id})" ROWS_OF_KEY " AND ruststream_tried.{attempt} > 1)"
/* HOLDER reads all tried rows of the key.  So first try those with the same attempt. */
#define FOLLOWS_HOLDER                                                                             \
	"CASE WHEN ruststream_row.{attempt} > 1 THEN COALESCE((SELECT 1" ROWS_OF_KEY                   \
	" AND ruststream_tried.{attempt} = ruststream_row.{attempt}"                                   \
	" AND +ruststream_tried.{id} < ruststream_row.{id} LIMIT 1),"                                  \
	" " HOLDER " <> ruststream_row.{id})"                                                          \
	" ELSE " MOST_TRIED("ruststream_tried.{attempt} > 1") " END"
#define NOT_HELD "[keeps_place: AND ({follows_holder}) IS NOT TRUE]"

/* A lease has counted its attempt in advance. */
#define ENDED_ATTEMPTS(row)                                                                        \
	"CASE WHEN " row ".{attempt} > 1 THEN " row ".{attempt} - 1"                                   \
	"[locked_until: - (" row ".{locked_until} IS NOT NULL)] ELSE 0 END"

/* Such a row counts as waiting.  A row behind a first attempt that still runs counts as ready. */
#define FOLLOWS_FAILED MOST_TRIED(ENDED_ATTEMPTS("ruststream_tried")) " > 0 AND {follows_holder}"

/* The time from which a row counts as ready.  A row behind a failed one waits, until "never". */
#define READY_AT(never)                                                                            \
	"[keeps_place:CASE WHEN " FOLLOWS_FAILED " THEN " never " ELSE ]{due ruststream_row}"          \
	"[keeps_place: END]"
/* clang-format on */

#endif /* RUSTSTREAM_HOLDER_CLIENT_H */
