/*-------------------------------------------------------------------------
 *
 * table.h
 *	  The description of a queue's table, and its checks.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_TABLE_H
#define RUSTSTREAM_CORE_TABLE_H

#include "words.h"

/* -------------------------------------------------------------- problems */

/*
 * The problems that a table description (rs_table) can have: symbol, text and hint.  If the text
 * contains a %s, rs_problem.subject replaces the %s.
 */
#define RS_PROBLEMS(X)                                                                             \
	X(RS_OK, "", "")                                                                               \
	X(RS_PROBLEM_NO_ID, "a queue needs an id column",                                              \
	  "Name the column that identifies a row, for example id_column => 'id'.")                     \
	X(RS_PROBLEM_COLUMN_TWICE, "column \"%s\" cannot have two purposes",                           \
	  "Use a different column for each purpose.")                                                  \
	X(RS_PROBLEM_TWO_FORMS, "a queue cannot have both a lease column and a lock key",              \
	  "Omit locked_until_column for the advisory lock form, or lock_key for the lease form.")      \
	X(RS_PROBLEM_OUTCOME_WITHOUT_PROCESSED_AT, "an outcome column needs a processed_at column",    \
	  "Name the column that holds the time at which a task has ended, or omit the outcome.")       \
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
	const char *schema; /* NULL only in the SQL that creates a queue in any database */
	const char *name;
	const char *column[RS_ROLE_COUNT]; /* NULL: no column plays the role */
	bool fifo;                         /* process one row of a group at a time */
	bool deletes_ended;                /* the retention is 0: each end but "dead" deletes its row */
	bool headers_are_json;             /* the headers column has type json, not jsonb */
	bool only;                         /* a plain table, read without its inheritance children */
	bool is_schedule;                  /* PostgreSQL: the rows are schedules, and not tasks */
	bool unique_per_group;             /* for publish: the unique key's index has the group */
	bool unique_per_key;               /* .. or the partition key */
	bool has_delay_index;              /* PostgreSQL: see search_postgresql.c */
	const char *lock_key;              /* key template of the advisory lock form, or NULL */
	int64_t attempt_max; /* the largest value of the attempt column; 0: that of 64 bits */
	rs_isolation isolation;
	rs_mode mode;            /* SQLite: the transaction mode */
	const char *claim_index; /* MySQL: the index that claims must use; NULL: any */
	const char *id_index;    /* MySQL: the same for statements on a list of ids */
	const char *retry_index; /* MySQL: the same for the search for a key's failed row */
	uint32_t name_variant;   /* client: each value gives a new index another name */
	bool coalescing;         /* SQLite, MySQL: one handler call for a partition key's due rows */
	int workers_per_key;     /* PostgreSQL: if above 1, the rows of a partition key may overlap */
	bool keeps_place;        /* a failed row waits in retry_after, and holds its partition key */

	/* MySQL: the column is a TIMESTAMP, so statements see it in the session's time zone. */
	bool is_zoned[RS_ROLE_COUNT];
} rs_table;

/* Return an attempt after it was counted.  The count stops at the column's largest value. */
extern int64_t rs_next_attempt(const rs_table *table, int64_t attempt);

/* Return true if a row stays in the table after an ack. */
extern bool rs_table_keeps_ended(const rs_table *table);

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

/* Do the same as rs_key_next, but skip literal text. */
extern bool rs_key_next_column(const char **cursor, const char **start, size_t *length);

#endif /* RUSTSTREAM_CORE_TABLE_H */
