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

#include <limits.h>

/* The messages for a handler that fails without giving a reason. */
#define RS_HANDLER_FAILED "the handler failed"
#define RS_CANNOT_DECODE "the handler could not decode the payload"

/* The longest time between two calls of is_cancelled. */
#define RS_CANCEL_INTERVAL_MS 50

/* One call of a program. */
typedef struct rs_call
{
	const char *program;
	ruststream_delivery **tasks;
	rs_answer **answers;    /* receive the result of each task; the reason describes a failure */
	rs_arena *arena;        /* for the detail of the answers */
	const rs_listener *log; /* receives each line of the program's output */
	int count;
	bool is_batch;
	bool is_scheduled; /* the task is a run of a schedule */
	bool has_json;     /* all payloads are JSON */
	bool (*is_cancelled)(void *arg);
	/* Called after the program has ended.  Returns true if its timeout has cancelled it. */
	bool (*has_timed_out)(void *arg);
	void *arg;
} rs_call;

/* program.c */
extern bool rs_program_check(const char *program, rs_error *error);
extern bool rs_program_run(const rs_call *call, rs_error *error);

/* request_key.c */
extern const char *rs_percent_encode(rs_arena *arena, const char *text);
extern const char *rs_request_key(rs_arena *arena, const ruststream_delivery *task,
								  bool is_scheduled);

/* batch_text.c */
extern char *rs_rows_as_json(const rs_call *call, bool as_array, size_t *length);

/* outcome_file.c */
typedef struct rs_outcome_file
{
	char directory[PATH_MAX];
	char path[PATH_MAX + sizeof("/outcome")];
} rs_outcome_file;

extern bool rs_outcome_file_check(rs_error *error);
extern bool rs_outcome_file_create(rs_outcome_file *file, rs_error *error);
extern bool rs_outcome_file_read(const rs_outcome_file *file, const rs_call *call,
								 bool was_terminated, rs_error *error);
extern void rs_outcome_file_remove(const rs_outcome_file *file);
extern char *rs_program_delay(char *text, rs_answer *answer);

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

/* signature.c */
extern bool rs_check_secrets(rs_error *error);
extern const char *rs_sign(rs_arena *arena, const char *id, const char *now, const char *body,
						   size_t length);

/* http.c */
#define RS_HTTP_NEEDS_LEASES "an HTTP handler needs a queue with leases"
#define RS_HTTP_NEEDS_DELAY "an HTTP handler needs a queue that can delay a row to obey Retry-After"

/* The settings of a request. */
typedef struct rs_receiver
{
	const char *url;
	const char *http_headers; /* NAME=VARIABLE,..; NULL: none */
	bool is_scheduled;        /* the task is a run of a schedule */
	int64_t timeout;          /* in milliseconds; 0: the default */
	int64_t max_delay;        /* the limit for Retry-After, in microseconds */
	bool keeps_place;         /* on_error is retry, so Retry-After must not move a task back */
	int64_t max_attempts;     /* 0: no limit */
} rs_receiver;

struct transfer;

extern bool rs_is_last_request(const rs_receiver *receiver, const ruststream_delivery *task);
extern bool rs_is_http(const char *program);
extern bool rs_http_check(const char *url, bool sends, rs_error *error);
extern struct transfer *rs_http_start(void **connections, const rs_receiver *receiver,
									  const ruststream_delivery *task, rs_answer *answer);
extern void rs_http_advance(void *connections, int socket, int wait_ms);
extern bool rs_http_check_answer(struct transfer *one, int64_t now);
extern void rs_http_end(void *connections, struct transfer *one);
extern void rs_http_close(void *connections);

/* slots.c */
#define RS_DEFAULT_CONCURRENCY 10
#define RS_MAX_CONCURRENCY 1000

/* A leased task, from its claim until its settlement.  Times are monotonic. */
typedef struct rs_slot
{
	rs_arena arena;            /* contains the slot and its task */
	ruststream_delivery *task; /* the first member of the engine's structure for a task */
	rs_answer *answer;         /* in that structure; is_cancelled until a response has arrived */
	struct transfer *request;  /* NULL: it has ended, or the task needs none */
	bool keeps_place;          /* it waits here for Retry-After */
	int64_t claimed_at;
	int64_t settle_at; /* the earliest time for the settlement */
	bool must_end;     /* set by the engine: end the request, or the wait for Retry-After */
	bool is_over;      /* set by the engine: free the slot */
} rs_slot;

/* The occupied slots of a worker, oldest first.  Initialize it with zeros. */
typedef struct rs_slots
{
	rs_slot *slot[RS_MAX_CONCURRENCY];
	int count;
	int64_t lease; /* of the last claim, in microseconds */
	void *connections;
} rs_slots;

/* A database, as the loop sees it.  The methods report their own errors, and reconnect. */
typedef struct rs_engine
{
	/* Fill free slots, if there are any.  Return true if another claim should follow now. */
	bool (*claim)(void *arg);
	/* Return true if a claim may find a task.  Otherwise it can name a socket to wait for. */
	bool (*is_due)(void *arg, int *socket);
	/* Keep the leases alive, and set must_end for the tasks that are cancelled or lost. */
	void (*extend)(void *arg, rs_slot **slots, int count);
	/* Settle the tasks, or release those without an answer.  A task stays until is_over is set. */
	void (*settle)(void *arg, rs_slot **slots, int count);
	bool (*is_interrupted)(void *arg);
} rs_engine;

extern bool rs_check_file_limit(int64_t workers, int concurrency, rs_error *error);
extern int rs_claim_size(const rs_slots *slots, int concurrency);
extern bool rs_has_slot(const rs_slots *slots, const char *id);
extern bool rs_occupy_slot(rs_slots *slots, rs_arena *arena, ruststream_delivery *task,
						   rs_answer *answer, const rs_receiver *receiver);
extern void rs_run_slots(rs_slots *slots, const rs_engine *engine, void *arg);

#endif /* RUSTSTREAM_HANDLER_H */
