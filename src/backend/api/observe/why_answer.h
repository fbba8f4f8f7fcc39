/*-------------------------------------------------------------------------
 *
 * why_answer.h
 *	  The question and the answer of ruststream.why.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_WHY_ANSWER_H
#define RUSTSTREAM_WHY_ANSWER_H

#include "backend/api/observe/inspect.h"
#include "backend/api/observe/task.h"
#include "backend/catalog/catalog.h"
#include "backend/delivery/delivery.h"

typedef struct RsWhy
{
	Oid relid;
	char *label;          /* of the table */
	const RsQueue *queue; /* NULL: another session has locked the table */
	bool sees_all;        /* the caller may read every row of the table */
	List *rows;           /* the subscriptions that the caller may see */
	Oid locked;           /* another session has locked this table or index */
	RsTask task;
	bool is_first; /* another task waits for this one */

	/* One of the subscriptions that could take the task; NULL: there is none. */
	const RsRow *row;
	char *name;
	bool is_member; /* the caller is a member of its owner */
	bool may_plan;  /* the result of rs_may_plan_for_caller */
	RsSubscription *subscription;
	RsPlans *plans;
	ErrorData *problem;
	char *problem_remedy; /* SQL that fixes the problem, or NULL */

	/* These need queries, so they are known only if may_plan. */
	bool is_visible; /* its owner sees the task */
	Datum first;     /* the task of the same group or partition key that goes first */
	bool has_first;
	bool has_all_leases; /* instead: its key has workers_per_key live leases, which is above 1 */

	/* The answer. */
	int cause; /* its place in the list of causes */
	const char *word;
	char *sentence;
	char *remedy; /* SQL; NULL: there is nothing to do */
} RsWhy;

/* Fill in the answer, and return true. */
static inline bool
answer(RsWhy *why, char *sentence, char *remedy)
{
	why->sentence = sentence;
	why->remedy = remedy;
	return true;
}

#endif /* RUSTSTREAM_WHY_ANSWER_H */
