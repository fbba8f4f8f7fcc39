/*-------------------------------------------------------------------------
 *
 * words.h
 *	  The enums whose values users read or write as words.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_WORDS_H
#define RUSTSTREAM_CORE_WORDS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* The roles of a queue's columns.  Each role except "id" is optional and turns on one behaviour. */
#define RS_ROLES(X)                                                                                \
	X(RS_ROLE_ID, "id")                                                                            \
	X(RS_ROLE_GROUP, "group")                                                                      \
	X(RS_ROLE_PRIORITY, "priority")                                                                \
	X(RS_ROLE_PARTITION_KEY, "partition_key")                                                      \
	X(RS_ROLE_RETRY_AFTER, "retry_after")                                                          \
	X(RS_ROLE_ATTEMPT, "attempt")                                                                  \
	X(RS_ROLE_PROCESSED_AT, "processed_at")                                                        \
	X(RS_ROLE_LOCKED_UNTIL, "locked_until")                                                        \
	X(RS_ROLE_HEADERS, "headers")                                                                  \
	X(RS_ROLE_PAYLOAD, "payload")                                                                  \
	X(RS_ROLE_PUBLISHED_AT, "published_at")                                                        \
	X(RS_ROLE_OUTCOME, "outcome")                                                                  \
	X(RS_ROLE_UNIQUE_KEY, "unique_key")

/* The form: how rows are claimed.  rs_table_form derives it from a table's description. */
#define RS_FORMS(X)                                                                                \
	X(RS_FORM_ROW_LOCK, "row_lock")                                                                \
	X(RS_FORM_LEASE, "lease")                                                                      \
	X(RS_FORM_ADVISORY_LOCK, "advisory_lock")

/* The outcomes that a handler can return.  on_error and on_decode_error use the same words. */
#define RS_OUTCOMES(X)                                                                             \
	X(RS_OUTCOME_ACK, "ack")                                                                       \
	X(RS_OUTCOME_RETRY, "retry")                                                                   \
	X(RS_OUTCOME_RETRY_AFTER, "retry_after")                                                       \
	X(RS_OUTCOME_DISCARD, "discard")                                                               \
	X(RS_OUTCOME_DEAD_LETTER, "dead_letter")                                                       \
	X(RS_OUTCOME_SNOOZE, "snooze")

#define RS_ISOLATIONS(X)                                                                           \
	X(RS_ISOLATION_DEFAULT, "default")                                                             \
	X(RS_ISOLATION_READ_UNCOMMITTED, "read uncommitted")                                           \
	X(RS_ISOLATION_READ_COMMITTED, "read committed")                                               \
	X(RS_ISOLATION_REPEATABLE_READ, "repeatable read")                                             \
	X(RS_ISOLATION_SERIALIZABLE, "serializable")

/*
 * SQLite's transaction modes, which say when a transaction takes the write lock.  A table declares
 * a mode instead of an isolation level, because SQLite is always serializable.
 */
#define RS_MODES(X)                                                                                \
	X(RS_MODE_DEFAULT, "default")                                                                  \
	X(RS_MODE_DEFERRED, "deferred")                                                                \
	X(RS_MODE_IMMEDIATE, "immediate")                                                              \
	X(RS_MODE_EXCLUSIVE, "exclusive")

#define RS_DIALECTS(X)                                                                             \
	X(RS_DIALECT_POSTGRESQL, "postgresql")                                                         \
	X(RS_DIALECT_SQLITE, "sqlite")                                                                 \
	X(RS_DIALECT_MYSQL, "mysql") /* also for MariaDB */

#define RS_BACKOFFS(X)                                                                             \
	X(RS_BACKOFF_CONSTANT, "constant")                                                             \
	X(RS_BACKOFF_LINEAR, "linear")                                                                 \
	X(RS_BACKOFF_EXPONENTIAL, "exponential")

/*
 * The steps of a delivery, as ruststream.trace shows them.  In that output, the outcome follows the
 * word SETTLE, and the number of rows follows the word CLAIM.
 */
#define RS_STEPS(X)                                                                                \
	X(RS_STEP_END, "")                                                                             \
	X(RS_STEP_BEGIN, "BEGIN")                                                                      \
	X(RS_STEP_CLAIM, "CLAIM")                                                                      \
	X(RS_STEP_LOCK, "LOCK")                                                                        \
	X(RS_STEP_TAKE, "TAKE")                                                                        \
	X(RS_STEP_SAVEPOINT, "SAVEPOINT ruststream_claim")                                             \
	X(RS_STEP_HANDLER, "HANDLER")                                                                  \
	X(RS_STEP_ROLLBACK_TO, "ROLLBACK TO SAVEPOINT ruststream_claim")                               \
	X(RS_STEP_ROLLBACK, "ROLLBACK")                                                                \
	X(RS_STEP_SETTLE, "SETTLE")                                                                    \
	X(RS_STEP_COMMIT, "COMMIT")                                                                    \
	X(RS_STEP_UNLOCK, "UNLOCK")                                                                    \
	X(RS_STEP_LEASE_LOST, "LEASE LOST")

#define RS_ENUM_MEMBER(symbol, word) symbol,

typedef enum rs_role
{
	RS_ROLES(RS_ENUM_MEMBER) RS_ROLE_COUNT
} rs_role;

typedef enum rs_form
{
	RS_FORMS(RS_ENUM_MEMBER) RS_FORM_COUNT
} rs_form;

typedef enum rs_outcome
{
	RS_OUTCOMES(RS_ENUM_MEMBER) RS_OUTCOME_COUNT
} rs_outcome;

typedef enum rs_isolation
{
	RS_ISOLATIONS(RS_ENUM_MEMBER) RS_ISOLATION_COUNT
} rs_isolation;

typedef enum rs_mode
{
	RS_MODES(RS_ENUM_MEMBER) RS_MODE_COUNT
} rs_mode;

typedef enum rs_dialect
{
	RS_DIALECTS(RS_ENUM_MEMBER) RS_DIALECT_COUNT
} rs_dialect;

typedef enum rs_backoff
{
	RS_BACKOFFS(RS_ENUM_MEMBER) RS_BACKOFF_COUNT
} rs_backoff;

typedef enum rs_step
{
	RS_STEPS(RS_ENUM_MEMBER) RS_STEP_COUNT
} rs_step;

/* Return the name of an enum value, as a string constant.  It is never NULL for a valid value. */
extern const char *rs_role_word(rs_role role);
extern const char *rs_form_word(rs_form form);
extern const char *rs_outcome_word(rs_outcome outcome);
extern const char *rs_isolation_word(rs_isolation isolation);
extern const char *rs_mode_word(rs_mode mode);
extern const char *rs_dialect_word(rs_dialect dialect);
extern const char *rs_backoff_word(rs_backoff backoff);
extern const char *rs_step_word(rs_step step);

/*
 * Find the enum value that a word names.  Return false without changing *result if there is none.
 * Isolation levels and modes are case-insensitive, as in SQL.  The word "default" means that no
 * level or mode is declared.
 */
extern bool rs_form_find(const char *word, rs_form *result);
extern bool rs_outcome_find(const char *word, rs_outcome *result);
extern bool rs_backoff_find(const char *word, rs_backoff *result);
extern bool rs_isolation_find(const char *word, rs_isolation *result);
extern bool rs_mode_find(const char *word, rs_mode *result);

#endif /* RUSTSTREAM_CORE_WORDS_H */
