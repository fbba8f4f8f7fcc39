/*-------------------------------------------------------------------------
 *
 * task.h
 *	  Claim and settle tasks on PostgreSQL.  task.c describes the functions.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_POSTGRES_TASK_H
#define RUSTSTREAM_POSTGRES_TASK_H

#include "cli/postgres/session.h"

/* The most tries to settle a task, a second apart.  If all fail, the task is delivered again. */
#define SETTLE_TRIES 30

/* The microseconds until the lease "token" expires.  A token is that time, counted from 1970. */
#define REMAINING_LEASE                                                                            \
	" token::pg_catalog.int8 OPERATOR(pg_catalog.-)"                                               \
	" (extract(epoch FROM pg_catalog.clock_timestamp()) OPERATOR(pg_catalog.*) 1000000)"

extern void read_lease(worker *me, task *one, int row, int column);
extern void note_failed_extension(const worker *me, task *one, int row);
extern bool try_renewed_lease(const worker *me, task *one);
extern bool is_leased(const task *one);
extern bool has_rate_limit(const worker *me);
extern bool is_throttled(worker *me);
extern bool await_task(worker *me, const char *name);
extern bool claim_tasks(worker *me, int most);
extern bool may_start(worker *me, task *one);
extern void give_up_if_interrupted(const worker *me, task *one);
extern bool run_for_task(worker *me, const task *one, const char *sql,
						 const char *const *parameters);
extern bool is_transient(const worker *me, const task *one);
extern bool try_answer(worker *me, task *one);
extern bool write_answer(worker *me, task *one);
extern bool conclude_task(worker *me, task *one, bool is_settled);
extern void abandon_task(worker *me, task *one);
extern void release_task(worker *me, task *one);
extern void report_task(const worker *me, const task *one, const char *what, const char *why);

#endif /* RUSTSTREAM_POSTGRES_TASK_H */
