/*-------------------------------------------------------------------------
 *
 * core.h
 *	  All enums, structs and prototypes of the core.
 *
 * The core decides how rows are settled.  It contains the texts of all statements, and the
 * messages for invalid table descriptions.  It does no I/O, allocates no memory, reads no clock
 * and keeps no state.  So src/backend and src/client can call it at any time, and a longjmp out of
 * the core leaks nothing.  Results are written into the caller's buffers.
 *
 * Every decision and every statement is in a file of expected output in test/core.  So each change
 * of the generated SQL changes such a file.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_H
#define RUSTSTREAM_CORE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* ---------------------------------------------------------------- words */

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
	X(RS_ROLE_PUBLISHED_AT, "published_at")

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
	X(RS_OUTCOME_DEAD_LETTER, "dead_letter")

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

/* -------------------------------------------------------------- problems */

/*
 * The problems that a table description (rs_table) can have: symbol, text and hint.  If the text
 * contains a %s, rs_problem.subject replaces the %s.
 */
#define RS_PROBLEMS(X)                                                                             \
	X(RS_OK, "", "")                                                                               \
	X(RS_PROBLEM_NO_ID, "a queue needs an id column",                                              \
	  "Name the column that identifies a row, for example id_column => 'id'.")                     \
	X(RS_PROBLEM_COLUMN_TWICE, "column \"%s\" has two roles",                                      \
	  "Use a different column for each role.")                                                     \
	X(RS_PROBLEM_TWO_FORMS, "a queue cannot have both a lease column and a lock key",              \
	  "Omit locked_until_column for the advisory lock form, or lock_key for the lease form.")      \
	X(RS_PROBLEM_FIFO_WITHOUT_GROUP, "fifo needs a group column",                                  \
	  "Name the column that holds each row's group, or omit fifo.")                                \
	X(RS_PROBLEM_FIFO_ADVISORY, "fifo cannot be combined with the advisory lock form",             \
	  "Put the group's column into the lock key instead.")                                         \
	X(RS_PROBLEM_FIFO_PARTITION_KEY, "fifo cannot be combined with a partition key",               \
	  "The rows of a FIFO group are already processed one at a time. Omit one of the two.")        \
	X(RS_PROBLEM_COALESCING_ADVISORY, "queues of the advisory lock form cannot coalesce",          \
	  "Use a queue of the row lock or lease form.")                                                \
	X(RS_PROBLEM_COALESCING_ROLES, "queue \"%s\" cannot coalesce",                                 \
	  "Attach it with columns for partition_key, retry_after and attempt.")                        \
	X(RS_PROBLEM_KEY_EMPTY, "the lock key is empty", "Write a template such as 'jobs-{id}'.")      \
	X(RS_PROBLEM_KEY_UNCLOSED, "the lock key \"%s\" has a \"{\" without its \"}\"",                \
	  "Write columns as {column}; \"{{\" and \"}}\" stand for the braces themselves.")             \
	X(RS_PROBLEM_KEY_STRAY_BRACE, "the lock key \"%s\" has a \"}\" without its \"{\"",             \
	  "Write columns as {column}; \"{{\" and \"}}\" stand for the braces themselves.")             \
	X(RS_PROBLEM_KEY_EMPTY_COLUMN, "the lock key \"%s\" has an empty placeholder",                 \
	  "Write the column's name between the braces, for example 'jobs-{id}'.")                      \
	X(RS_PROBLEM_ISOLATION_UNKNOWN, "\"%s\" is not an isolation level",                            \
	  "Use \"read committed\", \"repeatable read\" or \"serializable\", or omit it for the "       \
	  "server's default.")                                                                         \
	X(RS_PROBLEM_ISOLATION_READ_UNCOMMITTED,                                                       \
	  "PostgreSQL runs \"read uncommitted\" as \"read committed\"",                                \
	  "Declare \"read committed\" instead.")                                                       \
	X(RS_PROBLEM_ISOLATION_SQLITE, "SQLite has no isolation level \"%s\"",                         \
	  "SQLite's transactions are always serializable. You can declare a mode instead: deferred, "  \
	  "immediate or exclusive.")                                                                   \
	X(RS_PROBLEM_MODE_UNKNOWN, "\"%s\" is not a transaction mode",                                 \
	  "Use deferred, immediate or exclusive, or omit it for deferred.")                            \
	X(RS_PROBLEM_MODE_NOT_SQLITE, "only SQLite has transaction modes, such as \"%s\"",             \
	  "Declare an isolation level instead, or neither.")                                           \
	X(RS_PROBLEM_SQLITE_ROW_LOCK,                                                                  \
	  "SQLite has no row lock form, because it locks the whole database",                          \
	  "Name a column for the lease (locked_until), or a lock key for the advisory lock form.")     \
	X(RS_PROBLEM_MYSQL_FIFO_SERIALIZABLE,                                                          \
	  "a fifo queue in the row lock form cannot be served at serializable by MySQL or MariaDB",    \
	  "At this level, reads lock rows. Declare a lower level, or use a lease.")

#define RS_PROBLEM_MEMBER(symbol, text, hint) symbol,

typedef enum rs_problem_code
{
	RS_PROBLEMS(RS_PROBLEM_MEMBER) RS_PROBLEM_COUNT
} rs_problem_code;

typedef struct rs_problem
{
	rs_problem_code code;
	const char *subject; /* replaces the %s of the text; NULL if it has none */
} rs_problem;

/* Return the text (with at most one %s) and the hint of a problem. */
extern const char *rs_problem_text(rs_problem_code code);
extern const char *rs_problem_hint(rs_problem_code code);

/* ---------------------------------------------------------------- table.c */

/*
 * A table description.  The strings are raw names, unquoted, and belong to
 * the caller; they must outlive every use of the description.
 */
typedef struct rs_table
{
	const char *schema;
	const char *name;
	const char *column[RS_ROLE_COUNT]; /* NULL: no column plays the role */
	bool fifo;                         /* process one row of a group at a time */
	bool headers_are_json;             /* the headers column has type json, not jsonb */
	bool only;                         /* a plain table, read without its inheritance children */
	bool has_delay_index;              /* PostgreSQL: see search_postgresql.c */
	const char *lock_key;              /* key template of the advisory lock form, or NULL */
	int64_t attempt_max; /* the largest value of the attempt column; 0: that of 64 bits */
	rs_isolation isolation;
	rs_mode mode;            /* SQLite: the transaction mode */
	const char *claim_index; /* MySQL: the index that claims must use; NULL: any */
	bool coalescing;         /* SQLite, MySQL: one handler call for a partition key's due rows */
	int workers_per_key;     /* PostgreSQL: if above 1, the rows of a partition key may overlap */

	/* MySQL: the column is a TIMESTAMP, so statements see it in the session's time zone. */
	bool is_zoned[RS_ROLE_COUNT];
} rs_table;

/* Return an attempt after it was counted.  The count stops at the column's largest value. */
extern int64_t rs_next_attempt(const rs_table *table, int64_t attempt);

/* Return a description's form.  Its lease column and its lock key determine the form. */
extern rs_form rs_table_form(const rs_table *table);

/*
 * An ordering group is a set of rows that are processed one at a time, in claim order: a FIFO
 * group, or the rows with one partition key.
 */
typedef enum rs_ordering
{
	RS_ORDERING_NONE,
	RS_ORDERING_FIFO_GROUP,
	RS_ORDERING_PARTITION_KEY
} rs_ordering;

extern rs_ordering rs_table_ordering(const rs_table *table);

/*
 * Return the role of the column that names a row's ordering group.  The table must have ordering
 * groups.
 */
extern rs_role rs_ordering_group_role(const rs_table *table);

/*
 * Check a description without reading any table.  Return the first problem, or one with .code
 * RS_OK.
 */
extern rs_problem rs_table_check(const rs_table *table);

/* Check whether a database system supports a description that has passed rs_table_check. */
extern rs_problem rs_table_check_dialect(rs_dialect dialect, const rs_table *table);

/* ----------------------------------------------------------------- role.c */

/*
 * Return NULL if a column of this type may play the role, or be part of a lock key.  Otherwise,
 * return a hint.  The type is named as in the database's catalog, in lower case.
 */
extern const char *rs_role_refuses_type(rs_dialect dialect, rs_role role, const char *type);
extern const char *rs_key_refuses_type(rs_dialect dialect, const char *type);

/* SQLite and MySQL: return true if a payload column of this type stores bytes, not text. */
extern bool rs_type_stores_bytes(rs_dialect dialect, const char *type);

/* Test whether settlements write the role's column, and whether the column must allow NULL. */
extern bool rs_role_is_written(rs_role role);
extern bool rs_role_needs_null(rs_role role);

/* ----------------------------------------------------------------- scan.c */

typedef enum rs_token_kind
{
	RS_TOKEN_END,
	RS_TOKEN_WORD,     /* a keyword, a name or a number */
	RS_TOKEN_QUOTED,   /* a name in quotes */
	RS_TOKEN_ARGUMENT, /* a colon and a word */
	RS_TOKEN_OTHER     /* a string, or one character */
} rs_token_kind;

typedef struct rs_token
{
	rs_token_kind kind;
	const char *start;
	size_t length;
} rs_token;

/* Return the next token after spaces and comments, and move the cursor past it. */
extern rs_token rs_scan(rs_dialect dialect, const char **cursor);

/* Copy a token into "name", without quotes.  Return false if it is not a name, or is too long. */
#define RS_NAME_SIZE 512
extern bool rs_token_name(rs_token token, char name[RS_NAME_SIZE]);

/* Return true if "word" occurs in the space-separated list "words". */
extern bool rs_is_among(const char *word, const char *words);

/* The parameters, such as :id, that a handler written in SQL can use. */
typedef enum rs_argument
{
	RS_ARGUMENT_ID,
	RS_ARGUMENT_PAYLOAD,
	RS_ARGUMENT_ATTEMPT,
	RS_ARGUMENT_HEADERS,
	RS_ARGUMENT_COUNT
} rs_argument;

/* Return the argument with a name such as ":id", or RS_ARGUMENT_COUNT. */
extern rs_argument rs_argument_find(const char *name, size_t length);

/* Return true if the text contains no statement. */
extern bool rs_is_empty_sql(rs_dialect dialect, const char *text);

/* Return true if MySQL ends the open transaction when it executes this statement. */
extern bool rs_mysql_commits(const char *text);

/*
 * "index" is the text of an SQLite CREATE INDEX.  If its WHERE clause is "c IS NULL" for some
 * column c, copy that column's name into "column" and return true.
 */
extern bool rs_sqlite_null_condition(const char *index, char column[RS_NAME_SIZE]);

/* -------------------------------------------------------------- isolation.c */

/*
 * Read a declared isolation level; NULL means that none is declared.  Return a problem if the
 * dialect does not support it.
 */
extern rs_problem rs_isolation_declare(rs_dialect dialect, const char *word, rs_isolation *result);

/* Read a declared mode, which only SQLite has. */
extern rs_problem rs_mode_declare(rs_dialect dialect, const char *word, rs_mode *result);

/* ------------------------------------------------------------------- key.c */

/* Check a lock key template. */
extern rs_problem rs_key_check(const char *lock_key);

/*
 * Find the next piece of a valid template, which is either a placeholder's column name or literal
 * text.  An escaped brace is one character of text.  Before the first call, point *cursor at the
 * template.  Return false at the end of the template.
 */
extern bool rs_key_next(const char **cursor, bool *is_column, const char **start, size_t *length);

/* Find the n-th placeholder (from 0) of a valid template.  Return false after the last one. */
extern bool rs_key_column(const char *lock_key, int n, const char **start, size_t *length);

/* ------------------------------------------------------------- statement.c */

/*
 * The operations of a delivery on the database.  An operation is one or more statements, executed
 * in order.  A comment that starts with ".." describes a variant of the operation before it.
 *
 * The "cursor" is the position of the last ended row.  A "candidate" is a due row that a worker has
 * found but not yet claimed.  A "run" is the due rows of one partition key, coalesced into one
 * handler call.
 */
#define RS_OPERATIONS(X)                                                                           \
	/* Row lock and lease forms: return id, attempt, headers, the row, priority, retry_after. */   \
	X(RS_OP_CLAIM_ROW, "claim_row")                                                                \
	X(RS_OP_CLAIM_PAYLOAD, "claim_payload") /* the same, with the payload instead of the row */    \
	/* The same claims, starting after a cursor. */                                                \
	X(RS_OP_CLAIM_ROW_BEHIND, "claim_row_behind")                                                  \
	X(RS_OP_CLAIM_PAYLOAD_BEHIND, "claim_payload_behind")                                          \
	/* Claim the head of an ordering group: the row that must be delivered next. */                \
	X(RS_OP_CLAIM_ORDERING_GROUP_ROW, "claim_ordering_group_row")                                  \
	X(RS_OP_CLAIM_ORDERING_GROUP_PAYLOAD, "claim_ordering_group_payload")                          \
	/* Claim each row of :ids that is the first of all rows of its key in :partition_keys. */      \
	X(RS_OP_CLAIM_HEADS_ROW, "claim_heads_row")                                                    \
	X(RS_OP_CLAIM_HEADS_PAYLOAD, "claim_heads_payload")                                            \
	/* Claim a run: return its newest row, and the ids of its other rows. */                       \
	X(RS_OP_CLAIM_RUN_ROW, "claim_run_row")                                                        \
	X(RS_OP_CLAIM_RUN_PAYLOAD, "claim_run_payload")                                                \
	/* the heads of up to :limit ordering groups, with their due times */                          \
	X(RS_OP_ORDERING_GROUPS, "ordering_groups")                                                    \
	/* the same, for the ordering groups after a given one */                                      \
	X(RS_OP_ORDERING_GROUPS_BEHIND, "ordering_groups_behind")                                      \
	X(RS_OP_GROUPS, "groups") /* the same two for FIFO groups, without jumps */                    \
	X(RS_OP_GROUPS_BEHIND, "groups_behind")                                                        \
	X(RS_OP_NEXT_KEYS, "next_keys") /* a candidate for each of the first :limit partition keys */  \
	X(RS_OP_NEXT_KEYS_BEHIND, "next_keys_behind") /* the same, for the keys after a given one */   \
	X(RS_OP_NEXT_KEYS_NEAR,                                                                        \
	  "next_keys_near") /* the same, but only from the next rows of the index */                   \
	/* an ordering group's due time and the end of its lease */                                    \
	X(RS_OP_ORDERING_GROUP_WAITS, "ordering_group_waits")                                          \
	/* the id of an ordering group's leased row, or of its head */                                 \
	X(RS_OP_ORDERING_GROUP_FIRST, "ordering_group_first")                                          \
	/* Advisory lock form: find candidates, and return their id, lock key and partition key. */    \
	X(RS_OP_CANDIDATES, "candidates")                                                              \
	X(RS_OP_CANDIDATES_BEHIND, "candidates_behind")                                                \
	X(RS_OP_FREE_CANDIDATES, "free_candidates") /* only rows whose lock key is not held */         \
	X(RS_OP_FREE_CANDIDATES_BEHIND, "free_candidates_behind")                                      \
	/* the head of an ordering group, as such a candidate */                                       \
	X(RS_OP_ORDERING_GROUP_CANDIDATE, "ordering_group_candidate")                                  \
	/* the first candidate outside any ordering group */                                           \
	X(RS_OP_KEYLESS_CANDIDATE, "keyless_candidate")                                                \
	X(RS_OP_TAKE_ROW, "take_row") /* take one candidate, and return it like a claim */             \
	X(RS_OP_TAKE_PAYLOAD, "take_payload")                                                          \
	X(RS_OP_NEXT_DUE, "next_due")   /* when the next row is due; NULL: no row waits */             \
	X(RS_OP_RECLAIM, "reclaim")     /* lock one row again, to settle it in a new transaction */    \
	X(RS_OP_UNSETTLED, "unsettled") /* test whether a row can still be claimed */                  \
	X(RS_OP_CLAIMABLE, "claimable") /* test whether a settlement has left a row due */             \
	X(RS_OP_MORE_CANDIDATES, "more_candidates") /* SQLite: find many candidates at once */         \
	X(RS_OP_UNFINISHED, "unfinished") /* test whether a row is still a task, without locking it */ \
	X(RS_OP_COUNT_DUE, "count_due")   /* count the due rows, up to :limit */                       \
	X(RS_OP_VISIBLE, "visible")       /* test whether the current user sees a row */               \
	X(RS_OP_READ_ROW, "read_row")     /* lock a row by id, and return it like a claim */           \
	X(RS_OP_ACK, "ack")               /* end the row: delete it, or mark it as processed */        \
	X(RS_OP_RETRY, "retry")                                                                        \
	X(RS_OP_RELEASE, "release") /* lease form: retry a row by clearing its lease */                \
	X(RS_OP_RETRY_AFTER, "retry_after")                                                            \
	X(RS_OP_MOVE_GROUP, "move_group")                                                              \
	X(RS_OP_MOVE_TABLE, "move_table")                                                              \
	X(RS_OP_LIST_RUN, "list_run")         /* client: the ids of a row's run */                     \
	X(RS_OP_END_OTHERS, "end_others")     /* end all rows of a run except the newest */            \
	X(RS_OP_DELAY_OTHERS, "delay_others") /* .. or delay them like the newest */                   \
	X(RS_OP_EXTEND, "extend")             /* extend a lease that is still held */                  \
	/* find the leases of an ordering group that a claim must revoke */                            \
	X(RS_OP_EXPIRED, "expired")                                                                    \
	X(RS_OP_REVOKE, "revoke") /* .. and clear them */                                              \
	X(RS_OP_PUBLISH, "publish")                                                                    \
	X(RS_OP_FIND_DEAD, "find_dead")             /* dead letters: id, origin, ctid, tableoid */     \
	X(RS_OP_FIND_DEAD_ROW, "find_dead_row")     /* the same for one id */                          \
	X(RS_OP_REDRIVE_GROUP, "redrive_group")     /* move dead letters back to their groups */       \
	X(RS_OP_REDRIVE_TABLE, "redrive_table")     /* .. from the dead-letter table */                \
	X(RS_OP_GIVE_BACK_GROUP, "give_back_group") /* client: redrive a group's dead letters */       \
	X(RS_OP_GIVE_BACK_TABLE, "give_back_table") /* .. from the dead-letter table */                \
	X(RS_OP_FIND_PROCESSED, "find_processed")   /* ids of rows that have been processed */         \
	X(RS_OP_PURGE, "purge")                     /* delete those processed rows */                  \
	X(RS_OP_DEPTH, "depth")                     /* count ready and waiting rows, to a limit */     \
	X(RS_OP_DEPTH_DEAD_GROUP, "depth_dead_group")                                                  \
	X(RS_OP_DEPTH_DEAD_TABLE, "depth_dead_table")                                                  \
	X(RS_OP_UNREADABLE, "unreadable") /* SQLite: find a row whose retry_after is no time */        \
	/* The statements of claims on MySQL and MariaDB (statement_mysql.c). */                       \
	X(RS_OP_CLAIM_COME_DUE, "claim_come_due") /* the due rows of one priority */                   \
	X(RS_OP_CANDIDATES_COME_DUE, "candidates_come_due")                                            \
	X(RS_OP_LEVEL, "level")             /* the first priority, or the next after :priority */      \
	X(RS_OP_COUNT_GROUP, "count_group") /* FIFO: count all rows, and the unlocked rows */          \
	/* Find the head of row :id's partition key: among all due rows, or in one index range. */     \
	X(RS_OP_HEAD, "head")                                                                          \
	X(RS_OP_HEAD_COME_DUE, "head_come_due")                                                        \
	X(RS_OP_LOCK_CANDIDATE, "lock_candidate") /* lock that head, and return it like a claim */     \
	X(RS_OP_STAMP, "stamp")                   /* lease: write the token and count the attempt */   \
	X(RS_OP_COUNT_ATTEMPT, "count_attempt")   /* advisory lock: count a taken row's attempt */

typedef enum rs_operation
{
	RS_OPERATIONS(RS_ENUM_MEMBER) RS_OPERATION_COUNT
} rs_operation;

#define RS_MAX_STATEMENTS 2

/* The SQLSTATE of a delivery that no longer owns its row.  The backend has it as an ERRCODE. */
#define RS_STATE_LEASE_LOST "55R01"

/* A drain waits at most this many microseconds in all for rows in their backoff. */
#define RS_DRAIN_WAIT INT64_C(5000000)

/* The SQLSTATE of the notice with which ruststream.drain reports that it has left such rows. */
#define RS_STATE_ROWS_LEFT "01R01"

/*
 * Detects that a drain only repeats rows that ask for delays.  As in Brent's cycle detection, it
 * watches one delayed row.  If that does not return, it watches another one for twice as long, so
 * it needs no list of rows.
 */
typedef struct rs_delay_cycle
{
	uint64_t watched; /* the hash of the row's id */
	int times;        /* the delays of that row; 0: no row is watched */
	int64_t others;   /* the delays of other rows since its last one */
	int64_t span;     /* the limit of others */
} rs_delay_cycle;

/* Count a delivery's outcome.  The end of a task resets the cycle, because it is progress. */
extern void rs_delay_cycle_count(rs_delay_cycle *cycle, const char *id, rs_outcome outcome);

/* Return true if a row was delayed five times while no task has ended. */
extern bool rs_delay_cycle_found(const rs_delay_cycle *cycle);

extern const char *rs_operation_word(rs_operation operation);

/*
 * The parameters of statements. rs_statement_render numbers them in the order of their first use,
 * and returns the list.
 */
#define RS_PARAMETERS(X)                                                                           \
	X(RS_PARAM_ID, "id")                 /* the row's id, in its column's own type */              \
	X(RS_PARAM_GROUP, "group")           /* the group that is read, text */                        \
	X(RS_PARAM_NOW, "now")               /* the current time, timestamptz */                       \
	X(RS_PARAM_UNTIL, "until")           /* usually a new due time or lease end, timestamptz */    \
	X(RS_PARAM_TOKEN, "token")           /* the lease token that is held, timestamptz */           \
	X(RS_PARAM_DEAD_GROUP, "dead_group") /* the group dead letters go to, text */                  \
	X(RS_PARAM_SKIPPED, "skipped") /* rows that this worker skips, an array of the id's type */    \
	X(RS_PARAM_LOWER_BOUND, "lower_bound") /* skip all rows up to this id in claim order */        \
	X(RS_PARAM_LOWER_BOUND_PRIORITY, "lower_bound_priority") /* .. its priority, bigint */         \
	X(RS_PARAM_LOWER_BOUND_DUE, "lower_bound_due")           /* .. its retry_after, timestamptz */ \
	X(RS_PARAM_PARKED, "parked")           /* the due time for the older rows of a failed run */   \
	X(RS_PARAM_QUARANTINED, "quarantined") /* the ids of rows that were quarantined, or NULL */    \
	X(RS_PARAM_ATTEMPT, "attempt")         /* the current attempt of the row, bigint */            \
	X(RS_PARAM_LIMIT, "limit")             /* how many rows at most, bigint */                     \
	X(RS_PARAM_ANNOUNCED, "announced")     /* new token of a lease being extended */               \
	X(RS_PARAM_KEY, "key")                 /* the advisory key, text */                            \
	X(RS_PARAM_PRIORITY, "priority")       /* bigint */                                            \
	X(RS_PARAM_PARTITION_KEY, "partition_key")   /* text */                                        \
	X(RS_PARAM_LAST_KEY, "last_key")             /* a list of keys may end here, or NULL */        \
	X(RS_PARAM_ORIGIN, "origin")                 /* headers of a dead letter, an object as text */ \
	X(RS_PARAM_ORIGIN_HEADERS, "origin_headers") /* the names of all such headers, text[] */       \
	X(RS_PARAM_IDS, "ids")                       /* an array of the id's type */                   \
	X(RS_PARAM_GROUPS, "groups")                 /* the group for each id in :ids, text[] */       \
	X(RS_PARAM_PARTITION_KEYS, "partition_keys") /* the key for each id in :ids, an array */       \
	X(RS_PARAM_TIDS, "tids")       /* rows of a dead-letter table: their ctids, tid[] */           \
	X(RS_PARAM_TABLES, "tables")   /* .. and their partitions, oid[] */                            \
	X(RS_PARAM_HEADERS, "headers") /* in the column's own type */                                  \
	X(RS_PARAM_PAYLOAD, "payload") /* in the column's own type */

typedef enum rs_parameter
{
	RS_PARAMETERS(RS_ENUM_MEMBER) RS_PARAM_COUNT
} rs_parameter;

extern const char *rs_parameter_word(rs_parameter parameter);

/* Return the parameter for the name of an ordering group.  The table must have ordering groups. */
extern rs_parameter rs_ordering_group_parameter(const rs_table *table);

/*
 * The most parameters of a statement.  PostgreSQL ($1) and SQLite (?1) number each parameter once,
 * but MySQL (?) needs a value for each use.
 */
#define RS_MAX_PARAMETERS 48

/* The dead-letter table, which some statements need in addition to the queue's description. */
typedef struct rs_destination
{
	const char *schema; /* the dead-letter table, or NULL */
	const char *name;
	const char *const *columns; /* the columns that a move copies, including the id */
	int column_count;
} rs_destination;

typedef struct rs_statement
{
	size_t length; /* of the whole statement, even if the buffer is too short */
	int parameter_count;
	rs_parameter parameters[RS_MAX_PARAMETERS]; /* in the order they are bound */
} rs_statement;

/*
 * Return the number of statements that an operation has for this table, or 0 if the operation does
 * not apply.  A retry needs no statement if the table does not count attempts.  It needs none in
 * the advisory lock form either, because the claim has already counted the attempt.
 */
extern int rs_statement_count(rs_dialect dialect, rs_operation operation, const rs_table *table);

/*
 * Write statement number "index" of an operation into buffer.  The text is NUL-terminated if size
 * > 0, and names are always quoted.  "destination" may be NULL, except for operations on the
 * dead-letter table.  If the returned length is not smaller than size, the buffer was too small,
 * so call again with length + 1 bytes.  If the operation has no such statement, the text is empty.
 */
extern rs_statement rs_statement_render(rs_dialect dialect, rs_operation operation, int index,
										const rs_table *table, const rs_destination *destination,
										char *buffer, size_t size);

/* The indexes that the claims of a table may need. */
typedef enum rs_index
{
	RS_INDEX_CLAIM,          /* the rows of a group in claim order */
	RS_INDEX_ORDERING_GROUP, /* the rows of a partition key; FIFO groups use RS_INDEX_CLAIM */
	RS_INDEX_LEASE,          /* the leased rows of an ordering group */
	RS_INDEX_COUNT
} rs_index;

extern bool rs_index_is_needed(rs_dialect dialect, const rs_table *table, rs_index index);

/*
 * Write the statement that creates an index for the claims of a table.  The result is as for
 * rs_statement_render, without parameters.
 *
 * rs_index_columns writes the roles of the index's columns into roles[], in order.  It returns
 * their number, which is at most RS_ROLE_COUNT.  All columns are ascending.
 *
 * The lease index contains only leased rows.  The other indexes contain only unprocessed rows, if
 * the table has processed_at.  MySQL has no partial indexes, so it uses processed_at as an index
 * column instead.
 */
extern rs_statement rs_index_render(rs_dialect dialect, const rs_table *table, rs_index index,
									char *buffer, size_t size);
extern int rs_index_columns(rs_dialect dialect, const rs_table *table, rs_index index,
							rs_role *roles);

/* ----------------------------------------------------------------- settle.c */

/* How a delivery ended, before the subscription's settings (rs_policy) are applied. */
typedef enum rs_attempt_status
{
	RS_ATTEMPT_ANSWERED,     /* the handler returned an outcome */
	RS_ATTEMPT_ERROR,        /* the handler failed */
	RS_ATTEMPT_DECODE_ERROR, /* the row did not decode */
	RS_ATTEMPT_SETTLE_ERROR  /* the ack's settlement or COMMIT failed */
} rs_attempt_status;

typedef struct rs_policy
{
	rs_outcome on_error;        /* never RS_OUTCOME_ACK */
	rs_outcome on_decode_error; /* never RS_OUTCOME_ACK */
	bool transactional;         /* false: the handler's writes are kept, whatever it returns */
	bool has_dead_letter;
	bool dead_letter_is_table; /* false: dead letters move to a group */
	int max_attempts;          /* 0: no cap */
	rs_backoff backoff;
	int64_t retry_delay;     /* microseconds, the backoff's unit */
	int64_t max_retry_delay; /* microseconds, the backoff's cap */
} rs_policy;

/*
 * Return the default of on_error or on_decode_error.  The default of on_error is retry_after if
 * the table has a retry_after column, and retry otherwise.  The default of on_decode_error is
 * dead_letter if there is a dead-letter destination, and otherwise the same as for on_error.
 */
extern rs_outcome rs_default_on_error(const rs_table *table);
extern rs_outcome rs_default_on_decode_error(const rs_table *table, bool has_dead_letter);

/*
 * Return the outcome for a row whose settlement has failed.  The row is always tried again, because
 * its handler may have succeeded.  It is not delayed if on_error is retry, because a delay would
 * move it behind the other rows of its FIFO group.
 */
extern rs_outcome rs_on_settle_error(const rs_table *table, const rs_policy *policy);

typedef struct rs_settlement
{
	rs_outcome outcome;     /* the outcome, after the policy and max_attempts were applied */
	rs_operation operation; /* the operation that settles the row */
	bool counts_attempt;    /* the operation increments the attempt column */
	bool capped;            /* the row becomes a dead letter because of max_attempts */
	bool lacks_retry_after; /* a delay was requested, but there is no retry_after column */
	bool lacks_dead_letter; /* error: dead_letter was returned, but no destination is set */
	bool delay_is_given;    /* use the handler's delay, not the backoff */
	const rs_step *steps;   /* the steps after the handler, ended by RS_STEP_END */
} rs_settlement;

/*
 * Decide how to settle one delivery.  The arguments "answer" and has_answer_delay (the handler
 * returned a delay) are used only with RS_ATTEMPT_ANSWERED.  "attempt" is 1 for the first delivery.
 */
extern rs_settlement rs_settle(const rs_table *table, const rs_policy *policy,
							   rs_attempt_status status, rs_outcome answer, bool has_answer_delay,
							   int64_t attempt);

/* ------------------------------------------------------------------- time.c */

/*
 * Times are microseconds since 1970-01-01 00:00 UTC. In SQLite they are text,
 * "YYYY-MM-DDTHH:MM:SS+00:00" or "YYYY-MM-DDTHH:MM:SS.fff+00:00", so that their order as text is
 * their order in time.  They are rounded down to milliseconds, and have no fraction if it is
 * zero.
 */
#define RS_TIME_SIZE 30

/*
 * Write a time as NUL-terminated text.  Times outside the years 0 to 9999 are clamped to that
 * range.
 */
extern void rs_time_format(int64_t time, char buffer[RS_TIME_SIZE]);

/*
 * Parse a time in the format above.  The fraction may have up to nine digits, but digits beyond
 * microseconds are ignored.  Any offset or "Z" is accepted, and a missing offset means UTC.  A
 * space may replace the "T".  Return false without changing *result for any other text.
 */
extern bool rs_time_parse(const char *text, size_t length, int64_t *result);

/* A day of the proleptic Gregorian calendar. */
typedef struct rs_date
{
	int64_t year;
	int64_t month; /* 1 to 12 */
	int64_t day;   /* 1 to 31 */
} rs_date;

/* Convert a number of days since 1970-01-01 to a date. */
extern rs_date rs_date_of_days(int64_t days);
extern int64_t rs_days_in_month(int64_t year, int64_t month);

/* --------------------------------------------------------------- schedule.c */

/*
 * The times at which a task comes due: a cron expression or an interval.  Each cron field is a bit
 * mask, in which bit n is set if the value n matches.  All times are seconds since 1970-01-01
 * 00:00, either in UTC or in the local time of a zone.
 */
typedef struct rs_schedule
{
	int64_t interval; /* seconds; 0: the fields below apply */
	uint64_t minutes;
	uint32_t hours;
	uint32_t days; /* bit 0: the last day of the month */
	uint32_t months;
	uint32_t weekdays; /* Sunday is 0 */
	bool either_day;   /* true: "days" or "weekdays" must match; false: both must match */
} rs_schedule;

/* The invalid part of a schedule's text, and a sentence that describes the valid values. */
typedef struct rs_schedule_problem
{
	const char *part;
	size_t length;
	const char *text;
} rs_schedule_problem;

/* Parse a schedule.  Return false and set *problem if it is invalid or never comes due. */
extern bool rs_schedule_parse(const char *text, rs_schedule *schedule,
							  rs_schedule_problem *problem);

/*
 * A time zone of the database.  If the clocks skip a local time, to_utc moves it forward by the
 * length of the gap.  If a local time occurs twice, to_utc returns the later time.
 */
typedef struct rs_zone
{
	int64_t (*to_local)(const struct rs_zone *zone, int64_t time);
	int64_t (*to_utc)(const struct rs_zone *zone, int64_t local);
} rs_zone;

/* Return the schedule's first time after a given time.  Both times are UTC. */
extern int64_t rs_schedule_next(const rs_schedule *schedule, const rs_zone *zone, int64_t after);

/* ---------------------------------------------------------------- backoff.c */

/*
 * Return the delay after the given attempt, in microseconds.  Constant backoff gives "unit",
 * linear backoff gives attempt * unit, and exponential backoff doubles the delay with each
 * attempt.  The delay never exceeds "cap" and never overflows.
 *
 * Jitter subtracts up to a quarter, so that rows which failed together are not retried together.
 * Pass 32 random bits as "random", or 0 for no jitter.
 */
extern int64_t rs_backoff_delay(rs_backoff backoff, int64_t unit, int64_t cap, int64_t attempt,
								uint32_t random);

/* --------------------------------------------------------------- strategy.c */

/* How a run of derive or on_change handles the keys that it has found in the log. */
typedef enum rs_strategy
{
	RS_STRATEGY_KEYS,    /* write these keys now */
	RS_STRATEGY_BATCHES, /* let them wait, so that later runs write a batch each */
	RS_STRATEGY_WHOLE,   /* compute the whole view now */
	RS_STRATEGY_RANGES,  /* refresh all keys, one range per later run */
	RS_STRATEGY_FALLBACK /* compute the whole view now, exactly as the user wrote it */
} rs_strategy;

/* Why a shortcut, such as a mapping or a lookup, has given no result. */
typedef enum rs_shortcut_result
{
	RS_SHORTCUT_OK,
	RS_SHORTCUT_INTERRUPTED, /* a lock timeout, another conflict, or a user's cancel */
	RS_SHORTCUT_FAILED,      /* any other error */
	RS_SHORTCUT_SLOW,        /* it has exceeded rs_shortcut_limit */
	RS_SHORTCUT_SKIPPED      /* it was not tried, because it was too slow in the last runs */
} rs_shortcut_result;

/* The facts from which a run chooses.  Times are in microseconds. */
typedef struct rs_run_measurements
{
	bool has_target; /* it is a run of derive, so all keys can be computed without a list */
	bool may_split;  /* it may leave work to later runs, unlike "consistent" and run_pending */
	bool wants_all;  /* a change may affect any key */
	int64_t timeout; /* of one write; 0: none */

	rs_shortcut_result shortcut;
	int64_t slow_runs;        /* so many runs in a row have fallen back to save time */
	bool fallback_has_failed; /* recently */

	int64_t keys;           /* the number of keys that it has found */
	bool has_large_change;  /* one source alone has led to many of them */
	int64_t short_run_keys; /* so many keys take no longer than a new change should wait */

	/* These are expensive to measure, and are read only if keys > short_run_keys. */
	int64_t waiting_keys; /* those that earlier large changes have left */
	double target_rows;
	double key_time;   /* to write one key */
	double whole_time; /* to compute the whole view; 0: not known */
} rs_run_measurements;

/* Choose the strategy of a run.  Without may_split, it has neither batches nor ranges. */
extern rs_strategy rs_choose_strategy(const rs_run_measurements *run);

/* Return the microseconds that all shortcuts of a run may take, from those of the whole view. */
extern int64_t rs_shortcut_limit(double whole_time);

/* ----------------------------------------------------------------- pacing.c */

#define RS_NO_TARGET_LAG (-1)

/* A run of derive that has just ended.  Times are in microseconds. */
typedef struct rs_run_cost
{
	int64_t cost; /* the time for which it has kept a core busy */
	int64_t duration;
	int64_t keys;       /* the distinct keys of its changes */
	int64_t rows;       /* the changed rows */
	int64_t cooldown;   /* the last result of rs_cooldown_after, minus the time since then */
	int64_t target_lag; /* or RS_NO_TARGET_LAG */
	bool collects;      /* the next run gains if it waits for more changes */
} rs_run_cost;

/* Return how long the next run must wait.  A negative time is saved, and shortens later waits. */
extern int64_t rs_cooldown_after(const rs_run_cost *run);

#endif /* RUSTSTREAM_CORE_H */
