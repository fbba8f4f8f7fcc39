/*-------------------------------------------------------------------------
 *
 * inquiry.h
 *	  The state of one question to why.c, and the remedies for its answer.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_INQUIRY_H
#define RUSTSTREAM_SQLITE_MYSQL_INQUIRY_H

#include "cli/serve/sqlite_mysql/locks.h"
#include "cli/serve/sqlite_mysql/query.h"

typedef struct inquiry
{
	sqlite_mysql *me;
	const char *queue;
	const json_t *subscriptions; /* of the queue */
	const json_t *workers;       /* of those subscriptions */
	holder table_holder;
	const char *id;
	rs_value key;           /* the same for queries */
	json_t *task;           /* NULL: the task is not in the queue */
	bool is_first;          /* this task blocks the task that the user asked about */
	const char *failed_run; /* RS_FAILED_TIME, if the task is a schedule */

	/*
	 * A subscription that reads the task, or NULL.  "plan" describes the subscription and its
	 * table.  If the subscription is NULL or cannot be loaded, "plan" describes only the table.
	 */
	const json_t *subscription;
	const char *name;
	rs_plan *plan;
	rs_error problem;

	/* The answer. */
	int cause;
	const char *sentence;
	const char *remedy;
	bool has_invalid_id; /* the database refuses the given text, or takes it for another id */
} inquiry;

#define PRINT(...) rs_print(&why->me->arena, __VA_ARGS__)

/* remedy.c describes these functions. */
extern const char *remedy_set_group(inquiry *why, const char *group);
extern const char *remedy_make_due(inquiry *why);
extern const char *remedy_reopen(inquiry *why);
extern const char *remedy_subscribe(inquiry *why, const char *group);
extern const char *remedy_drain(inquiry *why);

#endif /* RUSTSTREAM_SQLITE_MYSQL_INQUIRY_H */
