/*-------------------------------------------------------------------------
 *
 * run.h
 *	  Runs: turn the entries of the log into keys, and write these keys.
 *
 * A run is one transaction.  It does one of three things (run.c):
 *
 * - It consumes the log: it deletes all entries, maps them to keys, and handles these (consume.c).
 * - It writes a batch of the keys that earlier runs have left in a set of waiting keys (waiting.c).
 * - It writes the next range of a refresh (refresh.c).
 *
 * If the view uses the clock, a run of the first kind sometimes includes a periodic refresh
 * (periodic.c).
 *
 * write.c has what they share: the subtransaction around the user's code, and its failures.  What
 * it means to map and to write is up to the methods of the compiled subscription: function.c for
 * on_change, and apply/ for derive.  steps.h declares these methods and the steps of a run.
 *
 * Why no change is missed
 *
 * To consume the log, a run deletes all entries that its snapshot shows.  So it holds exactly the
 * changes between the snapshot of the previous such run and its own.  Each key that it finds is
 * then written, or joins the set, or is left to a refresh that has not begun, all in the same
 * commit.  In each case, the key is written in that snapshot or in a later one.
 * derive/apply/mapping.c says why the run finds all keys of a view.
 *
 * Why no older result overwrites a newer one
 *
 * A subscription has one run at a time.  A run takes its snapshot after it has got RS_LOCK_RUN, and
 * keeps that lock until it commits.
 *
 * The origin of work
 *
 * All work carries an "origin_xid": the oldest transaction whose change has led to it.  wait_for
 * returns when no work with an origin_xid before its own start remains.  So if one piece of work
 * replaces others, it must inherit their oldest origin_xid.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_RUN_H
#define RUSTSTREAM_RUN_H

#include "derive/change/steps.h"

/*
 * Do one run as the owner, in the current transaction, which must be at read committed.  The caller
 * has locked the sources.  With a host, the run waits for no other run, and only a short time for
 * other locks. After the commit, set compiled->horizon to that of the result.
 *
 * Errors: 40001 if the subscription is outdated, and 55P03 if a mapping has waited for a lock.
 */
extern RsRunResult rs_run_once(RsCompiled *compiled, const RsRunHost *host);

/* True during that call. */
extern bool rs_is_running;

/* Wait for a lock at most a tenth of deadlock_timeout, until the nest level of settings ends. */
extern void rs_limit_lock_waits(void);

/* Count in the progress that a whole run has backed off.  The next run resets the count. */
extern void rs_count_wait(int32 subscription);

#endif /* RUSTSTREAM_RUN_H */
