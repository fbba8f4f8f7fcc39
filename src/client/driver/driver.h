/*-------------------------------------------------------------------------
 *
 * driver.h
 *	  Sessions, and the interface between the library and the driver of a database.
 *
 * Only drivers contain database-specific code.  The statements on queues come from the core's
 * catalogue for the driver's dialect.  Only the files driver_<database>* include a database's
 * header.  The Makefile defines RS_WITH_<DATABASE> if it finds that database's client library.
 *
 * Unless its comment says otherwise, a function that returns bool returns false after it has set
 * the session's error.  One thread at a time uses a session, except for rs_driver.interrupt.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DRIVER_H
#define RUSTSTREAM_DRIVER_H

#include "core/core.h"
#include "client/ruststream.h"

/* ----------------------------------------------------------------- errors */

typedef enum rs_failure
{
	RS_FAILED,    /* an ordinary error; the transaction can be rolled back */
	RS_TRANSIENT, /* the whole transaction must be rolled back, and may succeed the next time */
	RS_LOST       /* the session must be closed */
} rs_failure;

/* An error with fixed memory, so that reporting it cannot fail. */
typedef struct rs_error
{
	ruststream_code code;
	rs_failure kind;
	char state[24];
	char message[1024];
	char hint[768];
} rs_error;

/*
 * Set an ordinary error and return false.  Long messages are truncated.  hint may be NULL.  The
 * arguments may point into the error.
 */
extern bool rs_error_set(rs_error *error, ruststream_code code, const char *state, const char *hint,
						 const char *format, ...) __attribute__((format(printf, 5, 6)));

#define rs_raise(session, ...) rs_error_set((session)->error, __VA_ARGS__)
#define rs_refuse(session, ...) rs_raise(session, RUSTSTREAM_REFUSED, "", __VA_ARGS__)
#define rs_out_of_memory(error) rs_error_set(error, RUSTSTREAM_NO_MEMORY, "", NULL, "out of memory")

/* ----------------------------------------------------------------- values */

/*
 * Memory that is freed all at once, with one arena per lifetime.  A failed allocation returns NULL
 * and is remembered, so the caller can check a series of calls once.
 */
typedef struct rs_arena
{
	struct rs_block *blocks;
	bool is_exhausted; /* an allocation has failed since the last reset */
} rs_arena;

typedef enum rs_kind
{
	RS_NULL,
	RS_INTEGER,
	RS_REAL,
	RS_TEXT,
	RS_BYTES
} rs_kind;

/* A value for or from a database.  In a result, each value except NULL has a terminated text. */
typedef struct rs_value
{
	rs_kind kind;
	int64_t integer;
	double real;
	const char *text;
	size_t length;
} rs_value;

#define RS_VALUE_NULL ((rs_value){.kind = RS_NULL})

/* Rows that statements have returned.  The caller sets the arena, and each statement appends. */
typedef struct rs_rows
{
	rs_arena *arena;
	rs_value **row;
	int count;
	int room;
} rs_rows;

#define RS_MAX_COLUMNS 32

/* A time in the form of the database's parameters and columns. */
typedef struct rs_time_text
{
	char text[RS_TIME_SIZE + 8];
} rs_time_text;

/* --------------------------------------------------------------- sessions */

typedef struct rs_url
{
	rs_dialect dialect;
	char *user; /* NULL if it is not given, like everything below */
	char *password;
	char *host;
	int port;       /* 0: not given */
	char *database; /* SQLite's path */
	char **parameter_names;
	char **parameter_values;
	int parameter_count;
	char *display; /* the URL without the password, for messages */
} rs_url;

/* The rows that a worker skips for the retry delay, because they have just failed. */
#define RS_MAX_SKIPPED 64
typedef struct rs_skip_list
{
	int count;
	rs_value ids[RS_MAX_SKIPPED];  /* the worker owns their text */
	int64_t until[RS_MAX_SKIPPED]; /* on the monotonic clock, microseconds */
} rs_skip_list;

/* A statement that a session keeps prepared. */
#define RS_MAX_KEPT 48
typedef struct rs_kept
{
	char *text;
	size_t length;
	void *prepared;
} rs_kept;

/* The first part of each driver's session structure. */
typedef struct rs_session
{
	const struct rs_driver *driver;
	const rs_url *url;
	void *native;    /* the connection of the database's client library */
	rs_error *error; /* belongs to the caller of rs_session_open */

	int64_t found;  /* the number of rows that the last statement returned or matched */
	int64_t number; /* the first value of its result if that is an integer, otherwise 0 */
	rs_kept kept[RS_MAX_KEPT];
	int next_kept; /* the entry that is replaced next */

	/* Set during a claim. */
	const rs_table *table;
	const rs_skip_list *skipped;
	rs_rows passed; /* candidates already tried, which the next search also skips */

	bool handles; /* a handler is running */
	bool guards;  /* the handler runs in our transaction, which it must not end */
} rs_session;

/* Set the kind of the session's error, and return false. */
extern bool rs_fail_as(rs_session *session, rs_failure kind);

/* The advisory key of a partition key: schema, table, value. */
#define RS_PARTITION_LOCK "%s.%s:key:%s"

/* The purpose of a transaction. */
typedef enum rs_purpose
{
	RS_FOR_US,         /* without a handler: READ COMMITTED, on SQLite IMMEDIATE */
	RS_FOR_DELIVERY,   /* the queue's own level or mode */
	RS_FOR_ANOTHER_TRY /* the same, but SQLite takes the write lock before it reads */
} rs_purpose;

/* The answer of a handler. */
typedef struct rs_answer
{
	bool failed;       /* an error: ignore the outcome and see the session's error */
	bool is_cancelled; /* it failed because the worker ended the HTTP request or the program */
	bool undecodable;
	rs_outcome outcome;
	bool has_delay;
	int64_t delay; /* microseconds */
	char reason[1024];
} rs_answer;

/* --------------------------------------------------------------- a driver */

/* The version of our tables that this library uses. */
#define RS_SCHEMA_VERSION 3

/* A parameter of URLs.  Its value is one of the words, or a number in the range, or any text. */
typedef struct rs_url_rule
{
	const char *name;
	const char *words; /* separated by spaces */
	long least;
	long most;
} rs_url_rule;

struct rs_plan;
struct rs_binding;

/* The functions of a driver.  A member may be NULL only if its comment says so. */
typedef struct rs_driver
{
	rs_dialect dialect;
	size_t session_size;
	rs_url_rule url_rules[4];
	const char *url_hint; /* names these parameters */

	/*
	 * Connect.  A brief session is a worker's second connection.  Its short statements time
	 * out early, because they might be waiting for a lock of the worker's own transaction.
	 */
	bool (*open)(rs_session *session, bool is_brief);
	void (*close)(rs_session *session); /* also called after open has failed */

	/*
	 * Transactions.  rollback is also called if none is open, and fails only if the session is
	 * lost. savepoint and rollback_to are NULL if the database has no row lock form.
	 */
	bool (*begin)(rs_session *session, rs_purpose purpose, const rs_table *table);
	bool (*commit)(rs_session *session);
	bool (*rollback)(rs_session *session);
	bool (*savepoint)(rs_session *session);
	bool (*rollback_to)(rs_session *session);

	/*
	 * Execute a statement, and prepare it first if *prepared is NULL.  Pass each row of its result
	 * to rs_receive_row.  If it has no result, set session->found.
	 */
	bool (*execute)(rs_session *session, void **prepared, const char *text, const rs_value *values,
					int count, rs_rows *rows);
	void (*drop)(void *prepared);

	/* Read the database's running clock, in microseconds since 1970 UTC. */
	bool (*now)(rs_session *session, int64_t *now);
	/* Format a time.  A token (the end of a lease) is rounded to its column's precision. */
	rs_time_text (*format_time)(int64_t time, bool is_token);

	/*
	 * Find up to limit rows in claim order, in the open transaction.  In the advisory lock form
	 * they are candidates: id, key, partition key.  In the other forms they are locked or leased:
	 * id, attempt before the claim, headers, payload.  If the plan coalesces, the row is not leased
	 * yet, and only its id counts.
	 */
	bool (*search)(struct rs_binding *with, int limit, rs_rows *rows);
	/*
	 * Append the id of the first due row with the partition key of row :id, if any.  The caller
	 * has locked the key.  NULL if the driver's RS_OP_TAKE_ROW takes only the first row of a key.
	 */
	bool (*find_head)(struct rs_binding *with, rs_rows *head);

	/* Advisory keys.  lock_key does not wait.  prepare_keys checks that they work; may be NULL. */
	bool (*prepare_keys)(rs_session *session);
	bool (*lock_key)(rs_session *session, const char *key, bool *locked);
	void (*unlock_key)(rs_session *session, const char *key);
	bool (*key_is_held)(rs_session *session, const char *key); /* false: not held */

	/*
	 * Read the structure of a table.  The columns of the results are:
	 *
	 *	table	schema, name.  A missing or unsuitable table is an error
	 *	columns	name, type in lower case, and three flags: nullable, generated, reuses deleted ids
	 *	indexes	name, is unique, column (NULL if it is a prefix or descending), CREATE INDEX if
	 *			partial; ordered by index and position
	 */
	bool (*look)(rs_session *session, const char *name, rs_rows *table, rs_rows *columns,
				 rs_rows *indexes);
	/* Check that this server can serve a subscription.  May be NULL. */
	bool (*check_plan)(rs_session *session, const struct rs_plan *plan);

	/*
	 * check_handler validates an SQL handler without running it.  call_handler runs it, with the
	 * arguments indexed by rs_argument.  Its statements stay prepared until forget_handler.
	 */
	bool (*check_handler)(rs_session *session, const char *handler);
	bool (*call_handler)(rs_session *session, const char *handler, const rs_value *arguments,
						 rs_answer *answer);
	void (*forget_handler)(rs_session *session);
	/* After a failed callback: fail if the connection's last error is transient. */
	bool (*check_failure)(rs_session *session);
	/* Fail if a handler has ended our transaction, or has violated a deferred constraint. */
	bool (*check_writes)(rs_session *session);
	/* Return an SQLSTATE if a handler has left a transaction of its own open, otherwise NULL. */
	const char *(*left_open)(rs_session *session);
	/* Cancel the running statement, if any.  Called from another thread. */
	void (*interrupt)(rs_session *session);

	/* Return true if another session has committed since the last call.  May be NULL. */
	bool (*has_news)(rs_session *session);

	/* Create or upgrade our tables with rs_make_tables, while other installations wait or fail. */
	bool (*install)(ruststream *handle, bool with_wal);
	/* Set session->number to the version of our tables, or 0 if they are missing or incomplete. */
	bool (*find_version)(rs_session *session);
} rs_driver;

extern const rs_driver rs_sqlite_driver;
extern const rs_driver rs_mysql_driver;

#endif /* RUSTSTREAM_DRIVER_H */
