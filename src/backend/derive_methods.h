/*-------------------------------------------------------------------------
 *
 * derive_methods.h
 *	  All that the queue's code knows of the views (src/derive).
 *
 * A subscription of derive or on_change has runs instead of deliveries.  The queue stores it, and
 * lends it workers and counters.  It leaves all else to these methods, and test/lint/walls refuses
 * any other use of the views' code or SQL.
 *
 * The library ruststream_derive registers the methods.  A database may still lack that extension.
 * It can be created or dropped at any time, and each method checks that itself.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_METHODS_H
#define RUSTSTREAM_DERIVE_METHODS_H

#include "backend/backend.h"

/* The name of the extension, and of its library. */
#define RS_DERIVE_EXTENSION "ruststream_derive"

struct RsClaim;
struct RsDelivered;
struct RsEngine;
struct RsRow;
struct RsDeriveStats;

typedef struct RsDeriveMethods
{
	/*
	 * These methods are for a subscription that has runs.  Without the extension or its preloaded
	 * library, or with another version of them, "load" raises 55000.
	 */

	/* Check the subscription's row, and fill in its relations. */
	void (*load)(const struct RsRow *row, RsSubscription *subscription);

	/* Prepare the runs of the subscription that an engine has just loaded. */
	void (*prepare)(struct RsEngine *engine);

	/* Do one run, and commit.  If "prepare" or "run" fails, roll back and call "recover". */
	RsProgress (*run)(struct RsClaim *claim);
	struct RsDelivered (*recover)(struct RsClaim *claim);

	/* Wait for the run in progress, and start no other until the transaction ends. */
	void (*stop)(int32 subscription);

	/* Make the work that has failed due now. */
	void (*resume)(int32 subscription);

	/*
	 * Return the row (ready, waiting, capped, oldest, problem, progress, time_left, blocker).  If
	 * another session has locked one of the relations, store it in "locked" and return 0.
	 */
	Datum (*depth)(const RsSubscription *subscription, Oid *locked);

	/* Answer a call of ruststream.why that names a subscription or a key. */
	Datum (*why)(FunctionCallInfo call);

	/* Do the work of ruststream.wait_for, which commits.  A NULL name means all subscriptions. */
	void (*wait_for)(NullableDatum name, Interval *timeout);

	/* These methods are called in each database.  Without the extension, they do nothing. */

	/* Return the subscription's name for a user's text that names a target, or else that text. */
	NullableDatum (*resolve_name)(NullableDatum name);

	/* Return a name that means this subscription under any search path. */
	const char *(*unambiguous_name)(const char *name);

	/* See rs_is_target.  This is NULL if the library is absent. */
	bool (*is_target)(Oid table);

	/* Raise an error if the deliveries of this subscription to a queue would damage a target. */
	void (*check_queue)(const RsSubscription *subscription);

	/* Raise 55000 inside a function of a view, which may not use or change subscriptions. */
	void (*refuse_reentry)(void);

	/*
	 * Do a step of the supervisor's work, in transactions of its own.  is_woken is false if only
	 * the time has come.  Return the milliseconds until the next step, or -1 if none is needed.
	 */
	int (*supervise)(bool is_woken);

	/* Reset the views' part of a subscription's counters.  This needs no database. */
	void (*reset_stats)(struct RsDeriveStats *stats);
} RsDeriveMethods;

/*
 * The version, and a checksum of the queue's headers.  The views compare it with their own before
 * they use anything else, so each later version must keep this symbol.
 */
extern PGDLLEXPORT const char rs_queue_build[];

/* Return true if this database has the extension, whether or not its library works. */
extern bool rs_has_derive_extension(void);

/* Raise 55000, because this database lacks the extension. */
extern RS_EXPORT void rs_refuse_missing_derive(void);

/* The views call this when their library is loaded. */
extern RS_EXPORT void rs_register_derive(const RsDeriveMethods *methods);

/* Return the methods.  Load their library if the database needs it.  This needs a transaction. */
extern RS_EXPORT const RsDeriveMethods *rs_derive(void);

/* Return the methods without loading their library.  This needs no database. */
extern const RsDeriveMethods *rs_loaded_derive(void);

#endif /* RUSTSTREAM_DERIVE_METHODS_H */
