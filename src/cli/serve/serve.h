/*-------------------------------------------------------------------------
 *
 * serve.h
 *	  The commands that observe a database: serve and why.
 *
 *	serve.c				the web server
 *	guard.c				its access control
 *	assets.c			the files of the page
 *	source.c			the interface to a database of any engine
 *	answer.c			helpers that read a source's answers
 *	tasks.c				lists of tasks, and the search
 *	actions.c			actions on tasks that are named by their ids
 *	errors.c			groups of errors that differ only in ids
 *	history.c			each subscription's deliveries, lag and load in the last hour
 *	metrics.c			the metrics in OpenMetrics format
 *	postgres.c			answers from PostgreSQL
 *	pattern.c			its regular expression for a search
 *	unicode.c			characters, for the search in each database
 *	sqlite_mysql/		answers from SQLite, MySQL and MariaDB.  Begin with its source.c
 *	why.c				ruststream why
 *	page.*, page/		the page and its modules, which are built into the program
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SERVE_H
#define RUSTSTREAM_SERVE_H

#include "cli/cli.h"

#include <jansson.h>
#include <time.h>

/* The time limit of ASK_TASKS.  Other questions wait meanwhile. */
#define LIST_SECONDS 2

/* The number of tasks that a list compares, and that an action can name. */
#define MAX_IDS 10000

#define CANCEL_REASON "cancelled on the web page"

/* Requests to a database, with their arguments: ASK_ reads, DO_ writes. */
typedef enum question
{
	ASK_OVERVIEW,     /* the metrics of all subscriptions */
	ASK_SUBSCRIPTION, /* name (of a subscription): its settings, running tasks and failures */
	ASK_DEAD_LETTERS, /* name: replaces ASK_TASKS for a queue that Citus distributes */
	ASK_TASKS,        /* name, choice (JSON, see tasks.c) */
	ASK_FAILURES,     /* name, id: the last 50 failures of a task, newest first */
	ASK_VIEW,         /* the name of a view or target: its query and costs; only PostgreSQL */
	ASK_WHY,          /* the name of a queue, id or NULL for its oldest due task */
	DO_PAUSE,         /* name */
	DO_RESUME,        /* name */
	DO_RUN,           /* name, the time of a failed run or NULL: run a schedule now */
	DO_REFRESH,       /* name: handle all keys again; only PostgreSQL */
	DO_VERIFY, /* name: compare a derived table with its view.  It only reads, but for long */
	/* The answers to the following have the number of "changed" tasks or runs. */
	DO_INTERRUPT,   /* name, id: interrupt the run of a schedule or of on_change */
	DO_CANCEL,      /* name, ids (JSON, see actions.c): cancel tasks */
	DO_RETRY,       /* name, ids: make delayed tasks due now */
	DO_REDRIVE,     /* name, ids: make dead tasks due */
	DO_REDRIVE_ALL, /* name: make all dead tasks due that certainly are the subscription's own */
	QUESTION_COUNT
} question;

/*
 * A connection to a database of any engine.  ask returns a new reference to a JSON object.  After
 * a failure, that object has the members "error" (a string) and "hint" (a string or null).  If
 * its member "not_found" or "not_installed" is true, that selects the exit code of why.  A failed
 * action has changed nothing, unless "in_doubt" says that its commit got no answer.
 */
typedef struct source
{
	json_t *(*ask)(struct source *source, question asked, const char *name, const char *id);
	void (*close)(struct source *source);
} source;

/* Connect to the database that the request names.  Report an error and return NULL on failure. */
extern source *source_connect(const request *asked);
extern source *source_open_postgres(const request *asked);
extern source *source_open_sqlite_mysql(const request *asked);

/* Connect, and check that the database can give an overview. */
extern source *source_open(const request *asked);

/* If an answer is an error, report it with this exit code and return true. */
extern bool source_report(const request *asked, const json_t *answer, int code);

/* Read answers.  Any argument except name may be NULL.  As in SQL, NULL equals nothing. */
extern json_t *first_row(const json_t *rows);
extern json_t *find_member(const json_t *rows, const char *name, const char *value);
extern bool is_equal(const char *a, const char *b);

/* Build an error answer.  The hint may be NULL. */
extern json_t *source_error(const char *message, const char *hint);

/* Return the tasks for the text of a choice, which is untrusted, or an error answer. */
extern json_t *source_tasks(source *from, const char *name, const char *text);

/* Return true for an action that names its tasks. */
extern bool takes_ids(question asked);
/* Do such an action on the tasks that an untrusted text names.  Return its answer. */
extern json_t *source_act(source *on, question asked, const char *name, const char *text);

/* Return a new array of the tasks whose "reason" differs from the message only in ids. */
extern json_t *tasks_with_error(const json_t *tasks, const char *message);
/* Return a new array with the first failure of each error.  Add the others to its "count". */
extern json_t *group_failures(const json_t *failures);

/* The deliveries of each subscription in the last hour, kept in memory. */
typedef struct history history;

extern history *history_create(void);
extern void history_free(history *all);
/* Record an overview's counters, and add each subscription's rate and history to the overview. */
extern void history_add(history *all, json_t *overview, time_t now);

/* Return an overview with each subscription's health and history, or an error answer. */
extern json_t *source_overview(source *from, history *all);

/* A file of the page. */
typedef struct asset
{
	const char *path;
	const char *type;
	const char *content;
	size_t size;
} asset;

/* Return the file with this path, or NULL. */
extern const asset *find_asset(const char *path);

/* Return an overview in OpenMetrics format.  The caller frees the text. */
extern char *metrics_text(const json_t *overview);

#endif /* RUSTSTREAM_SERVE_H */
