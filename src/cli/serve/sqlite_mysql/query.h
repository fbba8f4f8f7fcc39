/*-------------------------------------------------------------------------
 *
 * query.h
 *	  The state and the queries of the source for SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_QUERY_H
#define RUSTSTREAM_SQLITE_MYSQL_QUERY_H

#include "client/catalog/catalog.h"
#include "cli/serve/serve.h"

/* Parts of templates. */
#define COLUMN(role) "[" role ":CAST({" role "} AS CHAR)][!" role ":NULL]"
/* Unlike a cast, which MySQL would turn into NULL, this keeps the bytes of a binary id. */
#define ID_TEXT "SUBSTR({id}, 1)"
/* Huge headers are cut, and so count as invalid.  Reading them would delay the other tasks. */
#define HEADERS "[headers:SUBSTR(CAST({headers} AS CHAR), 1, 200000)][!headers:NULL]"
#define OUTCOME "COALESCE(" COLUMN("outcome") ", 'completed')" /* of an ended row */
#define CLAIM_ORDER " ORDER BY[priority: {priority},][retry_after: {due},] {id}"

#define ONLY_POSTGRES "only PostgreSQL supports this request"

typedef struct sqlite_mysql
{
	source base;
	ruststream *db;
	const char *url; /* as it was given, perhaps with a password */
	int files[2];    /* SQLite's database and its -shm file, to see their locks; -1: not open */

	/* The following members are reset for each question. */
	rs_arena arena;
	struct kept_plan *plans;
	json_t *results; /* owns the rows of all queries */
	json_t *error;   /* the answer, after a query has failed */
	int64_t now;     /* the database's time */
} sqlite_mysql;

/* Begin a question, or return false.  sqlite_mysql_end returns the answer, or the first error. */
extern bool sqlite_mysql_begin(sqlite_mysql *me);
extern json_t *sqlite_mysql_end(sqlite_mysql *me, json_t *answer);

/*
 * Execute a statement with up to two parameters, and return its rows as objects.  names lists the
 * columns, separated by commas.  If it is NULL, they keep the names of the result.  After an error,
 * set me->error and return NULL, which reads like an empty array.
 */
extern json_t *sqlite_mysql_query(sqlite_mysql *me, const char *names, const char *text,
								  const char *first, const char *second);

/* Do the same for a template (core/template.h) with :id, :now, :group and :dead_group. */
extern json_t *sqlite_mysql_find(sqlite_mysql *me, const rs_plan *plan, const char *names,
								 const char *template, rs_value id);

/* Return a row as an object, as sqlite_mysql_query does. */
extern json_t *sqlite_mysql_row(const char *names, const rs_value *columns);

/* Return the text of a template. */
extern const char *sqlite_mysql_render(sqlite_mysql *me, const rs_plan *plan, const char *template);

/* Make the handle's error the answer, unless there is one already.  Return NULL. */
extern json_t *sqlite_mysql_fail(sqlite_mysql *me);

/* Load and check a queue or a subscription.  On failure, set the handle's error and return NULL. */
extern rs_plan *sqlite_mysql_queue(sqlite_mysql *me, const char *name);
extern rs_plan *sqlite_mysql_subscription(sqlite_mysql *me, const char *name);

/*
 * Return the live workers of a queue: worker, subscription, state and explanation.  If a worker has
 * reported a task, id and hex_id are that task.
 */
extern json_t *sqlite_mysql_workers(sqlite_mysql *me, const char *queue);

/* Return the failures of a subscription, newest first.  With an id, return only those of that task.
 */
extern json_t *sqlite_mysql_failures(sqlite_mysql *me, const char *name, const char *id);
/* Return the newest failure of a task in any subscription of its queue, as a list. */
extern json_t *sqlite_mysql_last_failure(sqlite_mysql *me, const char *queue, const char *id);

/*
 * Replace the "headers" of a task with its "reason" and "origin", and add the number of its
 * finished "attempts".  The task needs "state" and "attempt".  failure is its last failure, or
 * NULL.
 */
extern void sqlite_mysql_describe(const rs_plan *plan, json_t *task, const json_t *failure);

/* Return a shell command "ruststream VERB URL NAME [SECOND]", with safely quoted arguments. */
extern const char *sqlite_mysql_command(sqlite_mysql *me, const char *verb, const char *name,
										const char *second);

#endif /* RUSTSTREAM_SQLITE_MYSQL_QUERY_H */
