/*-------------------------------------------------------------------------
 *
 * why.h
 *	  The question and the answer of ruststream.why, and the causes that it checks.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_WHY_H
#define RUSTSTREAM_WHY_H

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

/* ------------------------------------------------------------ why_causes.c */

/* Return true if the caller may read every row of a table. */
extern bool rs_why_reads_all(Oid relid);

/* Fill in the answer with the first cause that applies. */
extern void rs_why_explain(RsWhy *why);

/* ------------------------------------------------------ why_subscription.c */

/* Return the statement that runs the subscription's due tasks in a session. */
extern char *rs_why_drain_remedy(const RsWhy *why);

/* Answer with the error that loading the queue or the subscription has raised. */
extern bool rs_why_answer_problem(RsWhy *why, const char *subject);

/* Each of these fills in the answer and returns true if its cause applies. */
extern bool rs_why_is_copied(RsWhy *why);
extern bool rs_why_is_paused(RsWhy *why);
extern bool rs_why_is_broken(RsWhy *why);
extern bool rs_why_is_hidden(RsWhy *why);
extern bool rs_why_is_quarantined(RsWhy *why);
extern bool rs_why_has_no_workers(RsWhy *why);
extern bool rs_why_needs_drain(RsWhy *why);
extern bool rs_why_is_unserved(RsWhy *why);
extern bool rs_why_waits_for_slot(RsWhy *why);
extern bool rs_why_is_limited(RsWhy *why);
extern bool rs_why_has_busy_workers(RsWhy *why);
extern bool rs_why_is_ready(RsWhy *why);

#endif /* RUSTSTREAM_WHY_H */
