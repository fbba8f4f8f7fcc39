/*-------------------------------------------------------------------------
 *
 * ruststream.h
 *	  Any table of SQLite, MySQL or MariaDB as a transactional task
 *	  queue: the client library.  This header is its reference manual.
 *
 * A minimum:
 *
 *		ruststream *db;
 *		ruststream_worker *worker = NULL;
 *
 *		if (ruststream_open("sqlite:app.db", &db) != RUSTSTREAM_OK ||
 *			ruststream_worker_open(db, "mailer", send_mail, NULL, &worker) != RUSTSTREAM_OK ||
 *			ruststream_worker_run(worker, RUSTSTREAM_DRAIN) != RUSTSTREAM_OK)
 *			fprintf(stderr, "%s\n", ruststream_message(db));
 *		ruststream_worker_close(worker);
 *		ruststream_close(db);
 *
 * What holds for every call
 * -------------------------
 *
 * Errors	A call that can fail returns RUSTSTREAM_OK (0) or another code of
 *			ruststream_code, and leaves a message, often a hint, on the handle.
 *			They last until the next call with that handle.  No call exits,
 *			prints, raises a signal, or leaves a transaction of ours open.
 *			Beside what its comment names, a call that asks the database may
 *			return RUSTSTREAM_UNAVAILABLE, _NOT_INSTALLED, _NOT_FOUND for a name
 *			that is not there, _BUSY, _DATABASE, _SYSTEM and _NO_MEMORY; one
 *			that is given a worker or handle of a call that failed is not allowed.
 * Memory	Strings and structures that you pass in are copied where they are
 *			needed beyond the call.  Strings that a call or a callback gives
 *			you belong to the library, and last as long as its comment says.
 *			Where memory runs out a call returns RUSTSTREAM_NO_MEMORY and has
 *			changed nothing.
 * Threads	A handle is one connection, and is used by one thread at a time, with
 *			the worker that was opened on it.  Different handles are independent.
 *			ruststream_worker_stop, ruststream_worker_interrupt and
 *			ruststream_worker_counts alone may be called from any thread, while the
 *			worker is open, and the first from a signal handler.  A
 *			worker has threads of its own (for leases); they block all signals and
 *			call nothing of yours.
 * Children	Programs that are handlers are children of your process, whose exit
 *			status the library collects.  So SIGCHLD must not be ignored, and your
 *			own code must wait for children by their pids, not with waitpid(-1, ..).
 * Losses	Where the connection is lost, calls with the handle return
 *			RUSTSTREAM_UNAVAILABLE from then on: close it and open another one.  A worker
 *			connects again by itself.
 * Units	Times are in milliseconds, lengths in bytes, text is UTF-8.  A pointer
 *			that may be NULL says so; otherwise it may not.
 * Zero		In the structures that you fill in, zero (NULL, false) means "not
 *			given", so clear them first: ruststream_queue queue = {0};
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_H
#define RUSTSTREAM_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* C++ programs can use the declarations in between. */
#ifdef __cplusplus
#define RUSTSTREAM_BEGIN_C                                                                         \
	extern "C"                                                                                     \
	{
#define RUSTSTREAM_END_C }
#else
#define RUSTSTREAM_BEGIN_C
#define RUSTSTREAM_END_C
#endif

#if defined(__GNUC__)
#define RUSTSTREAM_API __attribute__((visibility("default")))
#else
#define RUSTSTREAM_API
#endif

RUSTSTREAM_BEGIN_C

/* A handle: one database, one connection. */
typedef struct ruststream ruststream;

/* A worker: delivers the rows of a subscription through a handle. */
typedef struct ruststream_worker ruststream_worker;

/* What a call returns. */
typedef enum ruststream_code
{
	RUSTSTREAM_OK = 0,
	RUSTSTREAM_NO_MEMORY = 1,
	RUSTSTREAM_MISUSE = 2,        /* an invalid argument or URL */
	RUSTSTREAM_UNAVAILABLE = 3,   /* the engine is not in this build, or there is no connection */
	RUSTSTREAM_NOT_INSTALLED = 4, /* our tables are missing, or have another version */
	RUSTSTREAM_NOT_FOUND = 5,     /* the queue, subscription or table does not exist */
	RUSTSTREAM_REFUSED = 6,       /* a description or setting is invalid; the message says why */
	RUSTSTREAM_BUSY =
		7, /* the database stayed locked, or another process uses the file's advisory locks */
	RUSTSTREAM_DATABASE = 8, /* the database reported an error */
	RUSTSTREAM_SYSTEM = 9    /* the operating system reported an error */
} ruststream_code;

/* Return the library's version, such as "0.1".  The text is a constant. */
RUSTSTREAM_API const char *ruststream_version(void);

/*
 * Return the engines of this build, separated by spaces: "sqlite mysql", or one of them.
 * The text is a constant.
 */
RUSTSTREAM_API const char *ruststream_drivers(void);

/* ---------------------------------------------------------------- handles */

/*
 * Open a database.
 *
 * 	url		sqlite:PATH, sqlite:///absolute/path
 * 				?mode=ro|rw|rwc			rw: the file must exist (rwc makes it)
 * 				&busy_timeout=MS		the longest wait for a lock, 10000 by default
 * 				&foreign_keys=on|off	on unless given
 * 			mysql://user@host:port/database
 * 				?socket=PATH			instead of the host
 * 				&tls=off|on|verify		off unless given; on: encrypted or refused
 * 				&tls_ca=PATH
 * 				&connect_timeout=SECONDS	10 unless given; also how long the server may take
 * 										to begin a transaction
 * 			Characters may be written as %XX.  A password may be part of the URL, or
 * 			come from the environment variable RUSTSTREAM_PASSWORD; it is in no message.
 * 	handle	set in any case but RUSTSTREAM_NO_MEMORY (NULL), so that the
 * 			message can be read: close it, whatever the call returned
 *
 * Returns RUSTSTREAM_MISUSE for what is no URL, RUSTSTREAM_UNAVAILABLE where the
 * database cannot be opened, is too old, or its driver is not in this build.
 */
RUSTSTREAM_API ruststream_code ruststream_open(const char *url, ruststream **handle);

/*
 * Close a handle.  Close its worker first.  An open transaction is rolled back.  NULL is allowed.
 */
RUSTSTREAM_API void ruststream_close(ruststream *handle);

/*
 * Return the code, message, hint and state of the last call with this handle.  The state is the
 * SQLSTATE, or SQLite's name of the error.  The texts are never NULL, but may be empty.
 */
RUSTSTREAM_API ruststream_code ruststream_error(const ruststream *handle);
RUSTSTREAM_API const char *ruststream_message(const ruststream *handle);
RUSTSTREAM_API const char *ruststream_hint(const ruststream *handle);
RUSTSTREAM_API const char *ruststream_state(const ruststream *handle);

/* Messages during the work, such as a warning, a failed delivery, or a released row. */
typedef void (*ruststream_notice_callback)(void *arg, const char *text);

/*
 * Set the function that receives notices.  The text is valid only during the call, and the function
 * must not use the handle.  NULL, the default: notices are discarded.
 */
RUSTSTREAM_API void ruststream_on_notice(ruststream *handle, ruststream_notice_callback callback,
										 void *arg);

/*
 * Set the function that receives each step of each delivery: "BEGIN", "CLAIM 1", "HANDLER", "SETTLE
 * ack", "COMMIT" and so on.
 */
RUSTSTREAM_API void ruststream_on_trace(ruststream *handle, ruststream_notice_callback callback,
										void *arg);

/*
 * Return the handle's native connection: a sqlite3 * or MYSQL *. Inside the handler of a
 * transactional subscription, it is in the delivery's transaction.
 */
RUSTSTREAM_API void *ruststream_connection(ruststream *handle);

/* --------------------------------------------------------------- catalogs */

/*
 * Create our tables and views in the database (ruststream_queue, ruststream_subscription,
 * ruststream_failure, ruststream_status, ..), or upgrade them to this version and keep their rows.
 * The call is one transaction, except on MySQL and MariaDB. There, the next call completes an
 * interrupted one.
 *
 * On SQLite, with_wal turns on write-ahead logging.  Otherwise, a notice recommends it if it is
 * off.
 */
RUSTSTREAM_API ruststream_code ruststream_install(ruststream *handle, bool with_wal);

/*
 * The roles of a table's columns.  Each role except the id turns on one behaviour
 * (docs/client.md).  A column for the lease selects the lease form, and a lock key the advisory
 * lock form.  Without both, it is the row lock form, which SQLite does not support.
 */
typedef struct ruststream_queue
{
	const char *table;
	const char *id_column;
	const char *group_column; /* this and the following ones may be NULL */
	const char *priority_column;
	const char *partition_key_column;
	const char *retry_after_column;
	const char *attempt_column;
	const char *processed_at_column;
	const char *locked_until_column;
	const char *headers_column;
	const char *payload_column;
	bool fifo;
	const char *lock_key;  /* such as "account-{account}" */
	const char *isolation; /* "read committed", ..; not on SQLite */
	const char *mode;      /* "deferred", "immediate", "exclusive"; only on SQLite */
	bool create_index;     /* create the missing indexes for claims */
	bool delete_finished; /* delete finished rows; required unless processed_at_column keeps them */
} ruststream_queue;

/*
 * Describe a table, or replace its description.  RUSTSTREAM_NOT_FOUND: the table does not exist.
 * RUSTSTREAM_REFUSED: the description or the table is unsuitable; the message says why.  If an
 * index is missing, a notice says how to create it.
 */
RUSTSTREAM_API ruststream_code ruststream_describe(ruststream *handle,
												   const ruststream_queue *queue);

/*
 * Delete a description.  The table remains.  RUSTSTREAM_NOT_FOUND: there is no description.
 * RUSTSTREAM_REFUSED: a subscription uses it.
 */
RUSTSTREAM_API ruststream_code ruststream_forget(ruststream *handle, const char *table);

typedef struct ruststream_subscription
{
	const char *name;
	const char *queue;      /* a described table; NULL for a schedule */
	const char *handler;    /* SQL text, or the name of a stored procedure or function */
	const char *program;    /* or a command for /bin/sh, or an HTTP URL; neither for a callback */
	const char *group_name; /* the group to read; by default the subscription's name */
	const char *transactional; /* "on" or "off"; NULL: off for programs and batches, on otherwise */
	int workers;               /* number of threads of the command line; 1 by default */
	int max_attempts;          /* needs a dead letter and the role attempt */
	const char *dead_letter;   /* a group, or a table if the queue has no groups */
	const char *on_error;      /* "retry", "retry_after", "discard", "dead_letter" */
	const char *on_decode_error;
	const char *decode;      /* the required form of payloads: "any" (default), "text", "json" */
	int64_t retry_delay;     /* 1000 unless given */
	const char *backoff;     /* "exponential" (default), "linear", "constant" */
	int64_t max_retry_delay; /* 3600000 unless given */
	int64_t lease;           /* 30000 by default; rounded up to whole seconds */
	int64_t timeout;         /* of a handler; none by default */
	int64_t poll_interval;   /* 1000 unless given */
	int batch_size; /* the largest number of rows that a handler takes at once, 1 to 10000; such a
					   subscription is not transactional. 0: one row at a time */

	bool coalesce;     /* handle the due rows of a partition key in one run, with the newest one */
	bool create_index; /* create the index that coalesce needs, if it is missing */
	/* A cron expression in UTC, or an interval such as "5 min".  The payload is a run's time. */
	const char *schedule;
	bool catch_up; /* run every time that was missed, not only the latest one */
} ruststream_subscription;

/*
 * Create a subscription, or replace the one with this name, which must have the same queue.
 * Running workers apply it within their poll interval.  RUSTSTREAM_NOT_FOUND: the queue is not
 * described.  RUSTSTREAM_REFUSED: a setting is invalid; the message says which.
 */
RUSTSTREAM_API ruststream_code ruststream_subscribe(ruststream *handle,
													const ruststream_subscription *subscription);

/*
 * Delete, pause or resume a subscription.  Running deliveries finish.  RUSTSTREAM_NOT_FOUND: there
 * is no subscription with this name.
 */
RUSTSTREAM_API ruststream_code ruststream_unsubscribe(ruststream *handle, const char *name);
RUSTSTREAM_API ruststream_code ruststream_pause(ruststream *handle, const char *name);
RUSTSTREAM_API ruststream_code ruststream_resume(ruststream *handle, const char *name);

/*
 * Move a subscription's dead letters back into its queue, as if they had just been published.  If
 * the queue has headers, dead letters of other groups or queues stay.
 *
 *	id		move only the dead letter with this id; NULL: all
 *	moved	receives their number; may be NULL
 *
 * All or nothing: an id that is in the queue again is an error.  RUSTSTREAM_NOT_FOUND where there
 * is no such subscription, RUSTSTREAM_REFUSED where it has no dead letter.
 */
RUSTSTREAM_API ruststream_code ruststream_redrive(ruststream *handle, const char *subscription,
												  const char *id, int64_t *moved);

/* --------------------------------------------------------------- publishing */

typedef struct ruststream_task
{
	const char *table;   /* a described table */
	const void *payload; /* NULL: none */
	size_t payload_length;
	const char *group_name;
	const char *headers; /* a JSON object of strings */
	const char *partition_key;
	int64_t priority; /* counts where has_priority */
	bool has_priority;
	int64_t delay; /* the row is due after this time */
} ruststream_task;

/*
 * Insert a row.  A plain INSERT works too.  Inside a handler, with the worker's own handle, the row
 * is part of the delivery, and appears when its ack commits.
 *
 * 	id, size	receives the row's id as text, truncated to size; may be NULL, 0
 *
 * RUSTSTREAM_NOT_FOUND: the table is not described.  RUSTSTREAM_REFUSED: the table has no column
 * for a given value, or the headers are invalid.  On SQLite, another handle cannot publish while a
 * delivery has written and not committed.  It returns RUSTSTREAM_BUSY after the busy timeout.
 */
RUSTSTREAM_API ruststream_code ruststream_publish(ruststream *handle, const ruststream_task *task,
												  char *id, size_t size);

/* ----------------------------------------------------------------- looking */

/* One subscription.  The strings are valid only during the call.  Counts stop at 10,000 rows. */
typedef struct ruststream_status
{
	const char *subscription;
	const char *queue;
	const char *state; /* "running", "paused", "no worker", "broken: .." */
	int64_t workers;
	int64_t workers_wanted;
	int64_t ready;
	int64_t waiting;
	int64_t in_work;    /* lease form; -1: unknown */
	int64_t dead;       /* -1: no dead letter */
	bool capped;        /* a count stopped at its limit */
	const char *oldest; /* the time since which the oldest ready row has been due, or NULL */
	int64_t delivered;
	int64_t failed;
	const char *last_error;    /* or NULL */
	const char *last_error_at; /* or NULL */
} ruststream_status;

typedef void (*ruststream_status_callback)(void *arg, const ruststream_status *status);

/*
 * Report all subscriptions in the order of their names, or only the named one.  A subscription that
 * cannot work has the state "broken: ..".  The callback must not use the handle.
 * RUSTSTREAM_NOT_FOUND: there is no subscription with this name.
 */
RUSTSTREAM_API ruststream_code ruststream_look(ruststream *handle, const char *name,
											   ruststream_status_callback callback, void *arg);

/*
 * The name of a subscription and its number of workers, for a program that starts them. -1: only a
 * callback can serve it.  The name is valid only during the call, which must not use the handle.
 */
typedef void (*ruststream_subscription_callback)(void *arg, const char *name, int workers);

RUSTSTREAM_API ruststream_code ruststream_each_subscription(
	ruststream *handle, ruststream_subscription_callback callback, void *arg);

/* ----------------------------------------------------------------- working */

/* What a handler answers. */
typedef enum ruststream_outcome
{
	RUSTSTREAM_ACK,
	RUSTSTREAM_RETRY,
	RUSTSTREAM_RETRY_AFTER, /* after the backoff, or the time set by ruststream_delay */
	RUSTSTREAM_DISCARD,
	RUSTSTREAM_DEAD_LETTER,
	RUSTSTREAM_FAIL, /* an error, which on_error settles; ruststream_reason sets its message. If the
						connection's last error was transient (SQLITE_BUSY, a deadlock), the
						delivery is rolled back and repeated instead */
	RUSTSTREAM_UNDECODABLE /* the payload is invalid: on_decode_error settles the row */
} ruststream_outcome;

/* A delivery.  It is valid while its handler runs. */
typedef struct ruststream_delivery
{
	ruststream *handle; /* rows published through it are part of the delivery; other calls return
						   RUSTSTREAM_MISUSE, and closing it has no effect */
	const char *subscription;
	const char *queue;   /* the name in ruststream_queue */
	const char *id;      /* as text; bytes are \x and hexadecimal digits */
	int64_t attempt;     /* 1 for the first delivery */
	const char *headers; /* NULL: none */
	const void *payload; /* NULL: none; a zero byte follows, which is not counted */
	size_t payload_length;
	void
		*connection; /* the native connection. It is in the delivery's transaction, which the
						handler must not end, or in none if the subscription is not transactional */
} ruststream_delivery;

/*
 * A handler.  It returns an outcome, and may run as long as it needs, because its lease is
 * extended.  For outcomes other than ack, its writes are rolled back, unless the subscription is
 * not transactional.
 */
typedef ruststream_outcome (*ruststream_handler)(ruststream_delivery *delivery, void *arg);

/*
 * A handler of batches.  It gets the due rows of one claim, in claim order.
 *
 * count is the number of deliveries, one per row.  The array and its contents are valid only during
 * the call.  All deliveries have the same connection.  In the row lock form, it is in the claim's
 * transaction, and in the other forms in none.
 *
 * The handler calls ruststream_answer for single rows, and returns the outcome of all others.  If
 * it returns RUSTSTREAM_FAIL, the whole batch fails: on_error settles each row with its own
 * attempt, and in the row lock form the handler's writes are undone.  Otherwise the writes are
 * kept, whatever the outcomes of the rows.
 *
 * The handler runs in the worker's thread, and may run as long as it needs, because the lease of
 * each row is extended.
 */
typedef ruststream_outcome (*ruststream_batch_handler)(ruststream_delivery *const *deliveries,
													   size_t count, void *arg);

/* Set the outcome of one row, inside a handler of batches.  The last call counts. */
RUSTSTREAM_API void ruststream_answer(ruststream_delivery *delivery, ruststream_outcome outcome);

/* Set the delay for RUSTSTREAM_RETRY_AFTER, inside a handler. */
RUSTSTREAM_API void ruststream_delay(ruststream_delivery *delivery, int64_t delay);

/*
 * Set the reason for the outcome, inside a handler. ruststream_failure keeps its first 1023 bytes.
 */
RUSTSTREAM_API void ruststream_reason(ruststream_delivery *delivery, const char *reason);

/*
 * Return true if the running handler should end early, because of its timeout or of
 * ruststream_worker_interrupt.
 */
RUSTSTREAM_API bool ruststream_is_cancelled(const ruststream_delivery *delivery);

/*
 * Open a worker for a subscription.  A handle has at most one worker.
 *
 * 	handler		is called with arg; NULL: use the subscription's own handler or program
 * 	worker		is set to NULL on failure
 *
 * RUSTSTREAM_NOT_FOUND: the subscription does not exist.  RUSTSTREAM_REFUSED: it cannot work; the
 * message says why.  RUSTSTREAM_MISUSE: the handle already has a worker.  RUSTSTREAM_BUSY: another
 * process serves advisory lock queues of the same SQLite file.
 */
RUSTSTREAM_API ruststream_code ruststream_worker_open(ruststream *handle, const char *subscription,
													  ruststream_handler handler, void *arg,
													  ruststream_worker **worker);

/*
 * The same for a subscription with a batch_size.  RUSTSTREAM_REFUSED: the subscription has none.
 * (ruststream_worker_open with a callback refuses subscriptions that have one.)
 *
 * 	handler		is called with arg; NULL: use the subscription's own handler or program
 */
RUSTSTREAM_API ruststream_code ruststream_worker_open_batch(ruststream *handle,
															const char *subscription,
															ruststream_batch_handler handler,
															void *arg, ruststream_worker **worker);

/*
 * Declare that the handler writes through the delivery's transaction.  RUSTSTREAM_REFUSED: the
 * subscription is not transactional.
 */
RUSTSTREAM_API ruststream_code ruststream_worker_needs_transaction(ruststream_worker *worker);

/*
 * Deliver one row or one batch, if any row is due.
 *
 * 	delivered	whether something was delivered; may be NULL
 *
 * If a handler or a settlement fails, the row has failed, but the call returns RUSTSTREAM_OK. It
 * returns another code only if the worker cannot continue.
 */
RUSTSTREAM_API ruststream_code ruststream_worker_step(ruststream_worker *worker, bool *delivered);

typedef enum ruststream_run
{
	RUSTSTREAM_FOREVER, /* until the worker is stopped, even if connections are lost or the
						   subscription is broken */
	RUSTSTREAM_DRAIN    /* until nothing is due */
} ruststream_run;

/*
 * Deliver rows or batches one after the other.  Return RUSTSTREAM_OK when the worker was stopped,
 * or when no more row is due.  With RUSTSTREAM_DRAIN, the errors are those of
 * ruststream_worker_step.  With RUSTSTREAM_FOREVER, the worker reports errors as notices, and tries
 * again.
 */
RUSTSTREAM_API ruststream_code ruststream_worker_run(ruststream_worker *worker, ruststream_run how);

/* Stop the worker after the running handler.  May be called from any thread or signal handler. */
RUSTSTREAM_API void ruststream_worker_stop(ruststream_worker *worker);

/*
 * Stop the worker, and interrupt the running handler if possible: SQL is cancelled, a program gets
 * a SIGTERM, and a callback must check ruststream_is_cancelled.  Its writes are undone, its row is
 * released, and a notice reports this.  May be called from any thread.
 *
 * A rollback does not undo the work of programs, and of callbacks that are not transactional.  If
 * such a handler finishes anyway, its outcome counts.  A callback that gives up returns
 * RUSTSTREAM_FAIL, which releases its row.
 */
RUSTSTREAM_API void ruststream_worker_interrupt(ruststream_worker *worker);

/*
 * Return the number of rows that this worker has delivered, and how many of these deliveries
 * failed.
 */
RUSTSTREAM_API void ruststream_worker_counts(const ruststream_worker *worker, int64_t *delivered,
											 int64_t *failed);

/* Close a worker.  Do not call this from its handler.  NULL is allowed. */
RUSTSTREAM_API void ruststream_worker_close(ruststream_worker *worker);

RUSTSTREAM_END_C

#endif /* RUSTSTREAM_H */
