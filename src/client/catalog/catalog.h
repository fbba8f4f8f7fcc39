/*-------------------------------------------------------------------------
 *
 * catalog.h
 *	  Internal declarations of the library.  engine.h adds workers and deliveries.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CLIENT_H
#define RUSTSTREAM_CLIENT_H

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/driver/driver.h"

#define RS_MILLISECOND INT64_C(1000)
#define RS_SECOND INT64_C(1000000)
#define RS_COUNT_OF(...) ((int) (sizeof(__VA_ARGS__) / sizeof((__VA_ARGS__)[0])))

/* ---------------------------------------------------------------- arena.c */

extern void *rs_alloc(rs_arena *arena, size_t size);                           /* zeroed */
extern char *rs_copy(rs_arena *arena, const char *text);                       /* NULL gives NULL */
extern char *rs_copy_bytes(rs_arena *arena, const char *bytes, size_t length); /* terminated */
extern char *rs_print(rs_arena *arena, const char *format, ...)
	__attribute__((format(printf, 2, 3)));
/*
 * Return an array with room for one more item: the same array, or a larger copy.  It has count
 * items of size bytes; *room is 0 at first.  Return NULL if memory is exhausted.
 */
extern void *rs_grow(rs_arena *arena, void *items, int count, int *room, size_t size);
/* Empty the arena, but keep its first block for the next use. */
extern void rs_arena_reset(rs_arena *arena);
extern void rs_arena_free(rs_arena *arena);

extern rs_value rs_integer(int64_t integer);
extern rs_value rs_text(const char *text); /* NULL gives RS_NULL */
extern bool rs_value_equal(const rs_value *a, const rs_value *b);
/* Copy a value, and give it a terminated text. */
extern rs_value rs_copy_value(rs_arena *arena, const rs_value *value);

/* -------------------------------------------------- url.c, utf8.c, json.c */

/* Read a URL. The result is allocated in the arena. */
extern bool rs_url_parse(const char *text, rs_arena *arena, rs_url *url, rs_error *error);
/* Return the value of a URL's parameter, or its default. */
extern const char *rs_url_parameter(const rs_url *url, const char *name, const char *otherwise);

extern bool rs_is_utf8(const char *text, size_t length);
/* Replace bytes that are not UTF-8 by "?", and remove an incomplete character at the end. */
extern void rs_make_utf8(char *text);

/* Return true if the text is JSON in UTF-8.  If not, *problem is the offset of the error. */
extern bool rs_is_json(const char *text, size_t length, size_t *problem);

/* -------------------------------------------------------------- session.c */

/* Open a session that reports its errors in *error.  Return NULL on failure. */
extern rs_session *rs_session_open(const rs_driver *driver, const rs_url *url, bool is_brief,
								   rs_error *error);
extern void rs_session_close(rs_session *session); /* NULL is allowed */

/* Build the arguments "values" and "count" of the following functions. */
#define RS_VALUES(...) (const rs_value[]){__VA_ARGS__}, RS_COUNT_OF((const rs_value[]){__VA_ARGS__})

/* Execute a statement.  rows may be NULL.  rs_execute keeps the statement prepared. */
extern bool rs_query(rs_session *session, rs_rows *rows, const char *text, const rs_value *values,
					 int count);
extern bool rs_execute(rs_session *session, rs_rows *rows, const char *text, const rs_value *values,
					   int count);
extern void rs_forget_statements(rs_session *session);
/* Update a row, or insert it if it does not exist.  Both statements take the same values. */
extern bool rs_put(rs_session *session, const char *update, const char *insert,
				   const rs_value *values, int count);
/* Fail with "there is no <what> <name>" if the last statement found no row. */
extern bool rs_check_found(rs_session *session, const char *what, const char *name);
/* Find the argument that a parameter of an SQL handler names. */
extern bool rs_find_argument(rs_session *session, const char *name, size_t length,
							 rs_argument *argument);
/* Count a row of the running statement's result, and append a copy unless rows is NULL. */
extern bool rs_receive_row(rs_session *session, rs_rows *rows, const rs_value *values, int count);
/* Fail if an allocation in the arena has failed. */
extern bool rs_check_memory(rs_session *session, const rs_arena *arena);

/* Roll back, and keep the session's error.  Return false if the session is lost. */
extern bool rs_roll_back(rs_session *session);
/* Apply a change in one transaction.  After transient failures, try it up to this many times. */
#define RS_TRIES 3
extern bool rs_transact(rs_session *session, int tries,
						bool (*apply)(rs_session *session, void *arg), void *arg);

/* Return the id of the n-th row that the running claim skips, or NULL after the last one. */
extern const rs_value *rs_skipped(const rs_session *session, int n);
extern bool rs_is_skipped(const rs_session *session, const rs_value *id);

/* ------------------------------------------------------------------ plans */

/* A statement of the core's catalogue, rendered for a table. */
typedef struct rs_command
{
	rs_statement statement;
	char text[];
} rs_command;

/* A loaded queue or subscription: its settings, its table's structure, and its statements. */
typedef struct rs_plan
{
	rs_arena arena; /* contains everything below */

	/* As stored in our tables (settings.c). */
	ruststream_queue queue;
	ruststream_subscription subscription;
	bool is_paused;

	/* The table (look.c). */
	rs_table table;
	rs_form form;
	rs_rows columns;                   /* as rs_driver.look returns them */
	const char *index[RS_INDEX_COUNT]; /* the names of suitable indexes, or NULL */
	bool reuses_ids;                   /* SQLite: a new row may get the id of a deleted one */
	bool payload_is_bytes;             /* its column stores bytes, not text */
	rs_destination destination;

	/* The subscription (plan.c). */
	const char *group;
	rs_policy policy;
	int64_t lease;                                               /* microseconds; whole seconds */
	rs_command *commands[RS_OPERATION_COUNT][RS_MAX_STATEMENTS]; /* rendered at first use */
} rs_plan;

/* settings.c: read or write the rows of ruststream_queue and ruststream_subscription. */
extern bool rs_load_queue(rs_session *session, rs_plan *plan, const char *name);
extern bool rs_load_subscription(rs_session *session, rs_plan *plan, const char *name);
extern bool rs_store_queue(rs_session *session, void *plan); /* an rs_transact callback */
extern bool rs_store_subscription(rs_session *session, rs_plan *plan);
/* Check the values that a caller has given, and add the defaults. */
extern bool rs_complete_subscription(rs_session *session, rs_plan *plan);
/* Return true if two loaded subscriptions and their descriptions are equal. */
extern bool rs_same_settings(const rs_plan *a, const rs_plan *b);

/* look.c: check the queue's description against its table, and complete the plan. */
extern bool rs_bind_queue(rs_session *session, rs_plan *plan);
extern bool rs_check_writable(rs_session *session, const rs_plan *plan);
extern bool rs_bind_dead_table(rs_session *session, rs_plan *plan);
/* Return CREATE INDEX for a missing index, or NULL.  The caller checks the arena for failure. */
extern const char *rs_missing_index(const rs_session *session, rs_plan *plan, rs_index index);

/* plan.c: call rs_bind_queue, and check the subscription's settings. */
extern bool rs_bind_subscription(rs_session *session, rs_plan *plan);

/* Values for the statements of a plan.  The clock is read once, when a statement needs it. */
typedef struct rs_binding
{
	rs_session *session;
	rs_plan *plan;
	rs_value value[RS_PARAM_COUNT];
	int64_t now;
	rs_time_text now_text;
	rs_time_text until_text;
} rs_binding;

/* Return a binding in which the subscription's group and dead-letter group are set. */
extern rs_binding rs_binding_of(rs_session *session, rs_plan *plan);
extern bool rs_bind_now(rs_binding *with);
extern bool rs_bind_until(rs_binding *with, int64_t delay);
/* Return the number of an operation's statements. */
extern int rs_count_statements(const rs_binding *with, rs_operation operation);
/* Return statement number index, and fill in its parameter values.  Return NULL on failure. */
extern const rs_command *rs_bind(rs_binding *with, rs_operation operation, int index,
								 rs_value values[RS_MAX_PARAMETERS]);
/* Execute one statement of an operation, or all of them.  rows may be NULL. */
extern bool rs_run_one(rs_binding *with, rs_operation operation, int index, rs_rows *rows);
extern bool rs_run(rs_binding *with, rs_operation operation, rs_rows *rows);

/* --------------------------------------------------------------- client.c */

struct ruststream
{
	rs_arena arena; /* the URL */
	rs_url url;
	const rs_driver *driver;
	rs_session *session; /* NULL after a connection has failed */
	rs_error error;      /* shared with the session */
	ruststream_notice_callback notice;
	void *notice_arg;
	ruststream_notice_callback trace;
	void *trace_arg;
	ruststream_worker *worker; /* at most one */
};

/* The requirements of a public call, in addition to a session. */
enum
{
	RS_NEEDS_TABLES = 1,     /* our tables exist and have this version */
	RS_NEEDS_NO_HANDLER = 2, /* not called by a handler, whose transaction the call would end */
	RS_NEEDS_ALL = 3
};

/* Start and end a public call.  rs_leave frees the arena, if there is one, and returns the code. */
extern bool rs_enter(ruststream *handle, int needs);
extern ruststream_code rs_leave(ruststream *handle, rs_arena *arena, bool succeeded);
/* Return true if a handler runs in the handle's session. */
extern bool rs_in_handler(const ruststream *handle);
/* Send a notice to the handle's callback. */
extern void rs_notice(ruststream *handle, const char *format, ...)
	__attribute__((format(printf, 2, 3)));
/* Replace the handle's session by a new one. */
extern bool rs_connect(ruststream *handle);

/* Return the microseconds of a monotonic clock.  It is used for waits, never for rows. */
extern int64_t rs_monotonic(void);
/* Convert milliseconds to microseconds.  The limit keeps sums with times from overflowing. */
#define RS_MAX_MILLISECONDS (INT64_MAX / (4 * RS_MILLISECOND))
extern int64_t rs_microseconds(int64_t milliseconds);
extern uint32_t rs_random(void);

/* -------------------------------------------------------------- catalog.c */

extern bool rs_check_version(rs_session *session);
/*
 * Create our tables, or upgrade them and keep their rows.  If they have version n, pass scripts[n]
 * to run().  Each script ends by writing its version.  Released upgrades never change.
 */
extern bool rs_make_tables(rs_session *session, const char *const scripts[RS_SCHEMA_VERSION],
						   bool (*run)(rs_session *session, const char *script));

/* ------------------------------------------------------------ timetable.c */

typedef enum rs_schedule_event
{
	RS_SCHEDULE_CHANGED, /* its subscription may have changed, or its run is retried */
	RS_RUN_CLAIMED,
	RS_RUN_ENDED
} rs_schedule_event;

extern const ruststream_queue rs_schedule_queue;
extern bool rs_check_schedule(rs_session *session, const ruststream_subscription *given);
/* Create, move or delete the row of the plan's schedule, in the open transaction. */
extern bool rs_move_schedule(rs_session *session, rs_plan *plan, rs_arena *arena,
							 rs_schedule_event event);
/* Call rs_move_schedule after a change or after a claim.  rs_begin_run also rereads the row. */
extern bool rs_update_schedule(rs_session *session, void *arg);
extern bool rs_begin_run(rs_session *session, rs_plan *plan, rs_rows *claimed);

#endif /* RUSTSTREAM_CLIENT_H */
