/*-------------------------------------------------------------------------
 *
 * search.h
 *	  The directory delivery/search/: find the next rows to deliver.
 *
 * If the queue has partitions or shards, leaves.c first chooses one of them.  Then one of three
 * searches runs in the claim's transaction:
 *
 * - claim.c takes the first due rows of the claim index.  During a backlog, workers share that
 *	 search (listed.c).
 * - ordering_group.c takes the first rows of FIFO groups or partition keys.
 * - fair.c serves the partition keys in round robin.
 *
 * skip.c and backoff.c hide rows that keep failing, so that these cannot starve the others.
 * refused.c hides the rows that a claim has failed on.
 * dead_pages.c and passed.c avoid reading the same index entries in every claim.
 * RsClaimState (base/engine.h) has what these searches remember between claims.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DELIVERY_SEARCH_H
#define RUSTSTREAM_DELIVERY_SEARCH_H

#include "backend/delivery/base/base.h"

/* -------------------------------------------------------------- position.c */

/* Return a row's position, or set the parameters of a search behind a position. */
extern RsPosition rs_position_of(const RsClaimedRow *row);
extern void rs_search_behind(RsValues *values, RsPosition position);

/* Compare two positions in claim order, inside a transaction. */
extern int rs_compare_positions(const RsQueue *queue, RsPosition left, RsPosition right);

/* ----------------------------------------------------------------- claim.c */

/* Return the number of rows that the next claim takes at most. */
extern int rs_claim_limit(const RsEngine *engine);

/* Allocate the deliveries of a claim, in the claim's memory. */
extern void rs_claim_allocate(RsClaim *claim, int capacity);

/* Adapt rs_claim_limit to the time and the subtransactions that this claim has used. */
extern void rs_adapt_limit(const RsClaim *claim);

/* Limits the subtransaction ids of a shared commit, because PostgreSQL caches only 64. */
#define RS_MAX_SUBTRANSACTIONS 60

/* Count a row's transient failure, and return the number of its consecutive ones. */
extern int rs_count_transient(RsEngine *engine, const char *id);
extern void rs_reset_transient(RsEngine *engine, const char *id);

/* Set the cursor, so that the next claim starts its search after this ended row. */
extern void rs_set_cursor(RsEngine *engine, const RsDelivery *delivery);
#define RS_CURSOR_MAX_LIFE 250000 /* microseconds */

/*
 * Claim the first due rows, or only find them if "candidates" is true.  Return their number.  If
 * none is due, call rs_find_next_due.
 */
extern int rs_find_first(RsClaim *claim, bool candidates, RsDelivery *deliveries, int limit);

/* Find the first due time after "since", and note it in claim->remaining. */
extern void rs_find_next_due(RsClaim *claim, TimestampTz since);

/* Lower remaining->next_due to this time, unless the time is 0 or infinite. */
extern void rs_note_due(RsRemainingRows *remaining, TimestampTz due);

/* ------------------------------------------------------------------ skip.c */

/* Copy a position into the engine's memory.  Free *row, if there is one, and set it to NULL. */
extern RsSkipped *rs_skipped_create(RsEngine *engine, RsPosition position, TimestampTz until);
extern void rs_skipped_free(const RsEngine *engine, RsSkipped **row);

/*
 * rs_skip_row makes this worker skip a row until the given time, and until the round ends.
 * rs_skipped_until returns the earliest end of such a delay, or 0 if the worker skips no row.
 * rs_next_skipped does the same, but also for the waits of the rows that the last claim has passed.
 */
extern void rs_skip_row(RsEngine *engine, const RsDelivery *delivery, TimestampTz until);
extern TimestampTz rs_skipped_until(RsEngine *engine);
extern TimestampTz rs_next_skipped(RsEngine *engine);

/* Return true if the skipped rows outlast the load that is under way.  A resume releases them. */
extern bool rs_keeps_skipping(const RsEngine *engine);

/* Update the skipped rows.  Call this in a claim's transaction, before its search. */
extern void rs_skip_before_claim(RsEngine *engine);

/*
 * Let the next claims see the urgent rows again, after rs_yield_after_delay has hidden them.  Call
 * this after a search that has found rows.  Return true if they were hidden.
 */
extern bool rs_end_yield(RsEngine *engine);

/* Stop skipping the rows whose delay was over at this time.  Return true if there were any. */
extern bool rs_end_round(RsEngine *engine, TimestampTz time);

/* Call this for a row that was delayed.  The next claim may take less urgent rows first. */
extern void rs_yield_after_delay(RsEngine *engine, const RsDelivery *delivery);

/*
 * A lower bound that was handed over ends after this many claims without a failure, or by this
 * call.
 */
#define RS_HANDOVER_CLAIMS 100
extern void rs_end_handed_lower_bound(RsEngine *engine);

/* ---------------------------------------------------------------- passed.c */

/*
 * Find up to "limit" candidates whose lock keys are free, and return their number.  If
 * "may_shorten" is true, first search behind the rows that an earlier claim has passed.  If the
 * claim then takes a row, call rs_note_free_row.
 */
extern int rs_find_free(RsClaim *claim, bool may_shorten, int limit, RsDelivery *candidates);
extern void rs_note_free_row(RsEngine *engine, const RsClaimedRow *row);

/* Record a search that has skipped all rows of held keys, and has just ended. */
extern void rs_note_full_search(RsEngine *engine, TimestampTz began, bool found_nothing);

/* --------------------------------------------------------------- backoff.c */

/* Return the row's number of consecutive returns, assuming that this delivery is one more. */
extern int rs_count_of_returns(const RsDelivery *delivery);

/*
 * Call one of these after each delivery.  rs_back_off is for a row that is still due, and returns
 * until when this worker must skip it.  rs_end_backoff resets the row's count, unless that count
 * replaces a missing attempt column.
 */
extern TimestampTz rs_back_off(const RsDelivery *delivery);
extern void rs_end_backoff(const RsDelivery *delivery);

/* Begin the wait of an ordering group's failed head, before a commit shows it to other workers. */
extern void rs_hide_failed_head(const RsDelivery *delivery);

/* Let the statements of the following claim skip the engine's waiting rows. */
extern void rs_backoff_begin_claim(RsEngine *engine);

/* Return true if the engine's claim must skip a row, and note until when. */
extern bool rs_is_waiting(RsEngine *engine, const char *id);
extern void rs_backoff_forget_engine(const RsEngine *engine);

/* Return the level at which to report a failure: the given one, or a lower one after too many. */
extern int rs_failure_level(RsEngine *engine, int level);

/* --------------------------------------------------------------- refused.c */

/* Read the subscription's entries of refused_row again: all, or only that of the row "id". */
extern void rs_refused_load(RsEngine *engine, const char *id);

/* Return a row's entry, or NULL.  It is valid until the next load. */
extern const RsRefused *rs_refused_find(const RsEngine *engine, const char *id);

/* Like rs_is_waiting, but only for refused rows. */
extern bool rs_refused_is_waiting(RsEngine *engine, const char *id);

/* Note a row that the running claim may take.  Return the ids of those rows after it has failed. */
extern void rs_note_met_row(RsEngine *engine, const char *id);
extern List *rs_met_rows(const RsEngine *engine);

/* Convert such an id to its column's type, or a list of them to text[]. */
extern Datum rs_id_of_text(const RsEngine *engine, const char *id);
extern Datum rs_id_texts(const List *ids);

/* Delete the entries of these ids, or of the rows that a claim has taken. */
extern void rs_refused_forget(RsEngine *engine, const List *ids);
extern void rs_refused_forget_claimed(const RsClaim *claim);

/* Delete the entries of the rows that are no longer due.  The caller has locked the queue. */
extern bool rs_refused_needs_review(const RsEngine *engine);
extern void rs_refused_review(RsEngine *engine);

/* ---------------------------------------------------------------- leaves.c */

/* Follow the leaves of a newly loaded subscription, or free their plans with the subscription. */
extern void rs_leaves_take(RsEngine *engine);
extern void rs_leaves_forget(RsEngine *engine);

/* Return the skipped rows and the table of the leaf with this number, counted from 0. */
extern RsSkipList *rs_leaves_skipped(RsEngine *engine, int number, Oid *relid);

/*
 * Search the leaves for a due row.  In each claim's transaction, rs_leaves_choose locks the leaf
 * that is next and sets the engine's table and plans, or returns false if no leaf is left.
 * Then check rs_engine_is_outdated, because the leaf may have left the queue or this node.  If the
 * claim finds nothing, call rs_leaves_pass, which returns true if there are other leaves to try.
 */
extern void rs_leaves_begin_search(RsEngine *engine);
extern bool rs_leaves_choose(RsEngine *engine, RsRemainingRows *remaining);
extern bool rs_leaves_pass(RsEngine *engine);

/* Lock the claim's leaf, if any, in a later transaction.  Return false if it is moving or gone. */
extern bool rs_leaves_lock_again(RsEngine *engine);

/* Before a claim's commit, raise 40001 if the lock on its shard no longer prevents a move. */
extern void rs_leaves_check_location(RsEngine *engine);

/* ----------------------------------------------------------- index_probe.c */

/*
 * Return true if a claim may find a row in a leaf.  Otherwise note when its next row is due.  The
 * caller has opened the table, and locked its indexes.
 */
extern bool rs_probe_index(const RsSubscription *subscription, const RsQueue *leaf, Relation table,
						   Oid claim_index, RsRemainingRows *remaining);

/* What a claim would find, apart from a rate limit. */
typedef enum RsProbeResult
{
	RS_PROBE_NONE,
	RS_PROBE_MAYBE, /* only a claim can tell */
	RS_PROBE_CERTAIN
} RsProbeResult;

/* Probe the queue of a worker outside the server, in the same way. */
extern RsProbeResult rs_probe_queue(RsEngine *engine, Relation table, RsRemainingRows *remaining);

/* ------------------------------------------------------------ dead_pages.c */

/*
 * Make our scans of this table and its partitions skip index pages that contain only ended rows.
 * Call this before each search, because it also lets the cursors over such pages expire.
 */
extern void rs_skip_dead_pages(Oid table);

/* Let the next search check every dead page, so that it misses no row. */
extern void rs_expire_page_cursors(void);

/* If a cursor may have hidden a row from this search, return its expiry.  Otherwise return 0. */
extern TimestampTz rs_rows_hidden_until(void);

/* -------------------------------------------------------- ordering_group.c */

/*
 * Claim from a queue with FIFO groups or partition keys, taking at most one row per ordering group.
 */
extern int rs_claim_ordering_groups(RsClaim *claim, int limit);

/*
 * Try the keys of these candidates, which all differ, for a claim that has "found" rows.  Return
 * the number of rows that the claim has afterwards, which is at most "limit".
 */
extern int rs_claim_candidates(RsClaim *claim, const RsDelivery *rows, int count, int found,
							   int limit);

/*
 * Return the ordering group that was served last (NULL: the rows without a key), and set *type
 * only if there is one.  rs_continue_group_scan lets the group scan begin after it, if the ordering
 * groups have that type.
 */
extern NullableDatum rs_group_scan_position(const RsEngine *engine, RsIdType *type);
extern void rs_continue_group_scan(RsEngine *engine, Oid type, NullableDatum ordering_group);

/*
 * Pass the first row of each partition key whose group lock is free to "take", until that returns
 * true.  Return false if all keys have been tried.  "take" may commit, but must then begin a
 * transaction.
 */
typedef bool (*RsTakeCandidate)(RsClaim *claim, const RsDelivery *candidate);
extern bool rs_take_ordering_group_candidate(RsClaim *claim, RsTakeCandidate take);

/*
 * Return true if our lease has expired and another session has claimed, or is claiming, any row of
 * the same ordering group.  Our own claims revoke such a lease, but those of other libraries do
 * not.
 */
extern bool rs_ordering_group_is_lost(RsEngine *engine, const RsDelivery *delivery,
									  const RsValues *values);

/* ------------------------------------------------------------ coalescing.c */

/*
 * Claim the newest row of the partition key in "values", and end the rows that it replaces.  The
 * caller holds the key's group lock.  Return false if the key has no row to take.
 */
extern bool rs_claim_bundle(const RsClaim *claim, const RsValues *values, RsDelivery *newest);

/* End the rows in newest->replaced, if there are any.  The caller has locked the newest row. */
extern void rs_replace_older_rows(RsEngine *engine, const RsClaimedRow *newest);

/* ---------------------------------------------------------------- cutoff.c */

/* Return the present moment as a cutoff. */
extern RsCutoff rs_take_cutoff(void);

/*
 * Return true if the cutoff is set, and a row of an ordering group has arrived or come due after
 * it.
 */
extern bool rs_is_after_cutoff(const RsClaimedRow *row, const RsCutoff *cutoff);

/* ------------------------------------------------------------------ fair.c */

/* Claim one row of each of the next partition keys, in round robin. */
extern int rs_claim_fair(RsClaim *claim, int limit);

/* With "fair", move the round's position past the claim's first "count" rows. */
extern void rs_advance_round(const RsClaim *claim, int count);

/* -------------------------------------------------------------- throttle.c */

/*
 * Return true if a key must wait for rate_limit_per_key.  Otherwise reserve its next slot, unless
 * "slot" is NULL or the claim only peeks.
 */
extern bool rs_is_throttled(RsClaim *claim, Datum key, RsKeySlot *slot);

/* After an empty search, note when to search again for the throttled keys. */
extern void rs_note_throttled(RsClaim *claim);

/*
 * Begin a rest after an empty search, in proportion to the waiting keys that it has passed.
 * rs_is_resting returns true if the claim must not search yet, and notes when it may.
 */
extern void rs_rest_after_held_keys(RsClaim *claim);
extern bool rs_is_resting(RsClaim *claim);

/* Release the slots of the claim's rows from this index on, because no handler will get them. */
extern void rs_release_key_slots(RsClaim *claim, int first);

/* --------------------------------------------------------------- expired.c */

/* Record a failure if the claim of this row has replaced the expired lease of a worker. */
extern void rs_record_expired(RsEngine *engine, RsClaimedRow *row);

/* Clear and record the expired leases of an ordering group, and return their RsClaimedRows. */
extern List *rs_revoke_expired(RsEngine *engine, const RsValues *values);

/*
 * If a claimed row is among the revoked ones, put its expired lease back into the copy that the
 * worker gets.  That is how a worker outside the server recognizes a crash.
 */
extern void rs_show_revoked_lease(RsEngine *engine, const List *revoked, RsClaimedRow *row);

#endif /* RUSTSTREAM_DELIVERY_SEARCH_H */
