/*-------------------------------------------------------------------------
 *
 * task_postgres.h
 *	  Claim and settle tasks on PostgreSQL.  task_postgres.c describes the functions.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TASK_POSTGRES_H
#define RUSTSTREAM_TASK_POSTGRES_H

#include "cli/session_postgres.h"

/* The most tries to settle a task, a second apart.  If all fail, the task is delivered again. */
#define SETTLE_TRIES 30

extern bool is_leased(const task *one);
extern bool is_throttled(worker *me);
extern bool await_task(worker *me, const char *name);
extern bool claim_tasks(worker *me, int most);
extern bool decode_task(worker *me, task *one);
extern bool run_for_task(worker *me, const task *one, const char *sql,
						 const char *const *parameters);
extern bool is_transient(const worker *me, const task *one);
extern bool try_answer(worker *me, task *one);
extern bool write_answer(worker *me, task *one);
extern bool conclude_task(worker *me, task *one, bool is_settled);
extern void release_task(worker *me, const task *one);
extern void report_task(const worker *me, const task *one, const char *what, const char *why);

#endif /* RUSTSTREAM_TASK_POSTGRES_H */
