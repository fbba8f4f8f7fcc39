/*-------------------------------------------------------------------------
 *
 * handler.h
 *	  Handlers outside the database: programs and URLs.  The library's workers and
 *	  the command line's workers for PostgreSQL both call them.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HANDLER_H
#define RUSTSTREAM_HANDLER_H

#include "client/base/base.h"

/* The longest time between two calls of is_cancelled. */
#define RS_CANCEL_INTERVAL_MS 50

/* One call of a handler. */
typedef struct rs_call
{
	const char *program;      /* a command, or a URL */
	const char *http_headers; /* NAME=VARIABLE,..; NULL: none */
	ruststream_delivery **tasks;
	rs_answer **answers; /* receive the result of each task; the reason describes a failure */
	int count;
	bool is_batch;
	bool is_scheduled;    /* the task is a run of a schedule */
	bool has_json;        /* all payloads are JSON */
	int64_t timeout;      /* of a request, in milliseconds; 0: the default */
	int64_t max_delay;    /* the limit for Retry-After, in microseconds */
	bool keeps_place;     /* on_error is retry, so Retry-After must not move a task back */
	int64_t max_attempts; /* 0: no limit */
	bool (*is_cancelled)(void *arg);
	void *arg;
} rs_call;

/* program.c */
extern bool rs_program_check(const char *program, rs_error *error);
extern bool rs_program_run(const rs_call *call, rs_error *error);

/* batch_text.c */
extern char *rs_rows_as_json(const rs_call *call, bool as_array, size_t *length);
extern char *rs_program_delay(char *text, rs_answer *answer);
extern char *rs_next_line(char **text);
extern bool rs_read_outcomes(const rs_call *call, char *output, rs_error *error);

/* http_headers.c */
typedef struct rs_http_header
{
	const char *name;
	const char *variable;
	const char *value;
	struct rs_http_header *next;
} rs_http_header;

extern bool rs_http_read_headers(const char *list, bool sends, rs_arena *arena,
								 rs_http_header **first, rs_error *error);
extern bool rs_http_check_headers(const char *list, bool sends, rs_error *error);

/* http.c */
#define RS_HTTP_NEEDS_NO_TRANSACTION "requests to a URL cannot be sent in an open transaction"
#define RS_HTTP_NEEDS_DELAY "an HTTP handler needs a queue that can delay a row to obey Retry-After"

extern bool rs_is_http(const char *program);
extern bool rs_http_check(const char *url, bool sends, rs_error *error);
extern void rs_http_send(const rs_call *call, void **connections);
extern void rs_http_close(void *connections);

#endif /* RUSTSTREAM_HANDLER_H */
