/*-------------------------------------------------------------------------
 *
 * rows.h
 *	  Decide which rows are a subscription's tasks, and find them by the ids that the page shows.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_ROWS_H
#define RUSTSTREAM_SQLITE_MYSQL_ROWS_H

#include "cli/serve/sqlite_mysql/query.h"

/* clang-format off */
#define IS_OPEN "[processed_at:{processed_at} IS NULL][!processed_at:TRUE]"
#define HAS_ENDED "[processed_at:{processed_at} IS NOT NULL][!processed_at:FALSE]"
#define IS_DELAYED "[retry_after:{due} > {due:now}][!retry_after:FALSE]"
#define IN_GROUP "[group:{group} = :group][!group:TRUE]"

/* The group from which a row has moved to a dead-letter group, or NULL if its headers do not say. */
#define ORIGIN \
	"[headers:CASE WHEN JSON_VALID({headers}) THEN [mysql:JSON_UNQUOTE]" \
	"(JSON_EXTRACT({headers}, '$.\"ruststream-origin-group\"')) END][!headers:NULL]"

/* Several subscriptions can share a dead-letter group, so exclude the rows from other groups. */
#define IS_DEAD_LETTER \
	"[group:({group} = :dead_group[headers: AND COALESCE(" ORIGIN " = :group, TRUE)])][!group:FALSE]"
#define IS_LISTED "(" IN_GROUP " OR " IS_DEAD_LETTER ")"
#define IS_DEAD_IN_PLACE IN_GROUP " AND " HAS_ENDED " AND [outcome:{outcome} = 'dead'][!outcome:FALSE]"
#define IS_DEAD "(" IS_DEAD_IN_PLACE " OR " IS_DEAD_LETTER " AND " IS_OPEN ")"
/* clang-format on */

/* Return true if a row without an origin in the dead-letter group may be another subscription's. */
extern bool sqlite_mysql_shares_dead_letters(sqlite_mysql *me, const rs_plan *plan);

/* Return the text with which the page names a row.  The caller checks me->arena for failure. */
extern const char *sqlite_mysql_id_text(sqlite_mysql *me, const rs_value *id);

/* Convert such a text to the one that workers record, which has each binary id in hex. */
extern const char *sqlite_mysql_recorded_id(sqlite_mysql *me, const rs_plan *plan,
											const char *text);

/* Set *fits to false if MySQL would refuse to compare the queue's ids with this text. */
extern bool sqlite_mysql_check_id(sqlite_mysql *me, rs_plan *plan, const char *text, bool *fits);

/*
 * Find the rows that have exactly one of the ids in an array of texts, and for which a template is
 * true.  Take no locks.  On failure, set the handle's error and return false.
 */
extern bool sqlite_mysql_find_ids(sqlite_mysql *me, rs_plan *plan, const json_t *texts,
								  const char *condition, rs_ids *found);

#endif /* RUSTSTREAM_SQLITE_MYSQL_ROWS_H */
