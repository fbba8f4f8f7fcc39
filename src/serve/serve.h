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

/*
 * A database that answers questions.  An answer is a new reference to an object.  If the question
 * fails, the object has an error, which is a text, and a hint or null.
 *
 * 	overview							what each subscription is doing
 * 	subscription NAME					everything about one of them
 * 	dead_letters NAME					its newest dead letters
 * 	why NAME ID							why a task waits
 *
 * and actions, which change something:
 *
 * 	pause NAME, resume NAME, run NAME	run: a schedule, now
 * 	cancel NAME ID						a running task
 * 	retry NAME [ID]						its dead letters, or one of them
 */
typedef struct source
{
	json_t *(*ask)(struct source *source, const char *question, bool is_action, const char *name,
				   const char *id);
	void (*close)(struct source *source);
} source;

/* Connect to the database that the request names.  Report an error and return NULL on failure. */
extern source *source_open(const request *asked);
extern source *source_open_postgres(const request *asked);
extern source *source_open_tables(const request *asked);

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
