/*-------------------------------------------------------------------------
 *
 * member.h
 *	  The directory derive/api/: the SQL functions of on_change and derive.
 *
 * They check their caller, run the user's code as the subscription's owner (catalog/entrance.h),
 * and call the SQL functions that use our tables as the extension's owner.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_MEMBER_H
#define RUSTSTREAM_MEMBER_H

#include "derive/define/define.h"

/* wait_for.c.  The method "wait_for" of RsDeriveMethods. */
extern void rs_wait_for_runs(NullableDatum subscription, Interval *timeout);

/* derive.c.  Raise 42501 if a view's owner is not the caller, and its workers could not connect. */
extern void rs_check_may_connect(Oid owner);

/*
 * Return the id of the subscription of on_change or derive with this name.  Errors: 42704, 42809.
 */
extern int32 rs_follower(const char *name);

/*
 * Load such a subscription.  Errors: 42704, 42501 if the caller is not a member of its owner, 55000
 * if it is a copy, and the reason if its settings or its function are not valid.
 */
extern RsSubscription *rs_load_as_member(int32 id);

/* Raise 55000 if REASSIGN OWNED has paused a subscription, and its owner has not resumed it. */
extern void rs_refuse_reassigned(int32 id);

/* Lock the sources of a subscription and what else its runs read. */
extern void rs_lock_relations(const RsSubscription *subscription);

/* Call an SQL function that takes a subscription's id, as the extension's owner. */
extern NullableDatum rs_call_for(int32 id, const char *function);

/*
 * Compare a subscription's sources with the catalog.  With may_lock, also complete their triggers,
 * which blocks writers until the commit.
 */
extern void rs_follow(int32 id, bool may_lock);

#endif /* RUSTSTREAM_MEMBER_H */
