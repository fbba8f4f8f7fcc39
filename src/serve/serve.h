/*-------------------------------------------------------------------------
 *
 * serve.h
 *	  What the files of "ruststream serve" and "ruststream top" share.
 *
 *	serve.c				the web server: who may ask for what
 *	source.c			a database that answers questions, whatever its engine
 *	history.c			what each subscription has done in the last hour
 *	metrics.c			the figures in OpenMetrics format
 *	postgres.c			answers from PostgreSQL
 *	tables.c			answers from SQLite, MySQL and MariaDB
 *	tables_*.c			their queries, their locks, and why their tasks wait
 *	why.c				ruststream why
 *	top.c				the overview in a terminal
 *	page.*				the page, which is built into the program
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SERVE_H
#define RUSTSTREAM_SERVE_H

#include "client/main.h"

#include <jansson.h>
#include <time.h>

/* The questions to a database, and from DO_PAUSE on the actions.  The name is a subscription's. */
typedef enum question
{
	ASK_OVERVIEW,     /* the figures of all subscriptions */
	ASK_SUBSCRIPTION, /* name: its settings, running tasks and failures */
	ASK_DEAD_LETTERS, /* name */
	ASK_WHY,          /* the name of a queue, id */
	DO_PAUSE,         /* name */
	DO_RESUME,        /* name */
	DO_RUN,           /* name: run a schedule now */
	DO_CANCEL,        /* name, id: cancel a running task */
	DO_RETRY,         /* name, id: make a delayed task due now */
	DO_REDRIVE,       /* name, id or NULL: move dead letters back */
	QUESTION_COUNT
} question;

/*
 * A database that answers questions.  An answer is a new reference to an object.  If the question
 * fails, the object has an error, which is a text, and a hint or null.
 */
typedef struct source
{
	json_t *(*ask)(struct source *source, question asked, const char *name, const char *id);
	void (*close)(struct source *source);
} source;

/* Connect to the database that the request names.  Report an error and return NULL on failure. */
extern source *source_connect(const request *asked);
extern source *source_open_postgres(const request *asked);
extern source *source_open_tables(const request *asked);

/* Connect, and check that the database can give an overview. */
extern source *source_open(const request *asked);

/* If an answer is an error, report it with this exit code and return true. */
extern bool source_report(const request *asked, const json_t *answer, int code);

/* Read answers.  All arguments except names may be NULL, and NULL is equal to no text. */
extern const char *text_of(const json_t *row, const char *name);
extern json_t *first_row(const json_t *rows);
extern json_t *find_member(const json_t *rows, const char *name, const char *value);
extern bool is_equal(const char *a, const char *b);

/* Make the answer to a question that has failed.  The hint may be NULL. */
extern json_t *source_error(const char *message, const char *hint);

/* What each subscription has done in the last hour, in memory. */
typedef struct history history;

extern history *history_create(void);
extern void history_free(history *all);
/* Take the counters of an overview, and add to each subscription its rate and its last hour. */
extern void history_add(history *all, json_t *overview, time_t now);

/*
 * Ask for an overview, and add whether each subscription is healthy, and its last hour.  The answer
 * may be an error.
 */
extern json_t *source_overview(source *from, history *all);

/* Return an overview in OpenMetrics format.  The caller frees the text. */
extern char *metrics_text(const json_t *overview);

#endif /* RUSTSTREAM_SERVE_H */
