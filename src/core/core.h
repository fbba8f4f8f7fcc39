/*-------------------------------------------------------------------------
 *
 * core.h
 *	  The interface of the core, with one header per subject.
 *
 * The core decides how rows are settled.  It contains the texts of all statements, and the
 * messages for invalid table descriptions.  It does no I/O, allocates no memory, reads no clock
 * and keeps no state.  So src/backend and src/client can call it at any time, and a longjmp out of
 * the core leaks nothing.  Results are written into the caller's buffers.
 *
 * Every decision and every statement is in a file of expected output in test/core.  So each change
 * of the generated SQL changes such a file.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_H
#define RUSTSTREAM_CORE_H

#include "health.h"    /* whether a subscription is failing */
#include "limit.h"     /* the sizes above which input is refused */
#include "pool.h"      /* which worker starts or stops */
#include "prune.h"     /* when expired rows are deleted */
#include "redact.h"    /* errors without the rows that they quote */
#include "scan.h"      /* the tokens of SQL */
#include "schedule.h"  /* times and schedules */
#include "settle.h"    /* the end of a delivery, and the backoff */
#include "statement.h" /* the SQL of each operation */
#include "table.h"     /* the description of a queue */
#include "words.h"     /* forms, outcomes and other enums */

#endif /* RUSTSTREAM_CORE_H */
