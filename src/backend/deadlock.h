/*-------------------------------------------------------------------------
 *
 * deadlock.h
 *	  Make a worker the victim of its deadlocks.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DEADLOCK_H
#define RUSTSTREAM_DEADLOCK_H

#include "backend/export.h"

/* Call this once in each worker. */
extern void rs_deadlock_init(void);

/* Lower deadlock_timeout, and restore it, so that a reload between two time slices takes effect. */
extern void rs_deadlock_lower_timeout(void);
extern RS_EXPORT void rs_deadlock_restore_timeout(void);

/* Return deadlock_timeout as it is configured, in any process. */
extern RS_EXPORT int rs_usual_deadlock_timeout(void);

/* Return true if this is a worker's time slice, and the timer of a check is running. */
extern bool rs_deadlock_check_is_planned(void);

/*
 * Keep an early check from using up the only report of its wait.  Call this after each alarm,
 * because a wait's first check can come while the previous wait's timer is still running.
 */
extern void rs_deadlock_silence_early_check(void);

/* Start the timer of another check if the worker still waits for a lock. */
extern void rs_deadlock_plan_check(void);

#endif /* RUSTSTREAM_DEADLOCK_H */
