/*-------------------------------------------------------------------------
 *
 * define.h
 *	  The directory derive/define/: incremental view maintenance.
 *
 * A derived table is a subscription with a row in ruststream_internal.derived.  Its sources and the
 * methods of its runs (change/steps.h) follow from the view, so a worker finds them again each time
 * it compiles the subscription.
 *
 * A materialized view is derived "in place".  It is then both the view and the target.
 *
 * Each of these files, and of the directories next to this one, uses only the later ones:
 *
 *	tune.c		switches to deltas, and analyzes partial aggregates, between two runs
 *	define.c	stores a definition, for a call of derive or after DDL, and compiles it
 *	ddl_guard.c	refuses DDL for the view by the code that we run
 *	explain/	estimates and advice for people
 *	apply/		looks up, compares, writes and verifies rows
 *	delta/		maintains counts and sums by their changes
 *	analyze/	finds the key, the mappings and the reasons for a refusal
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DEFINE_H
#define RUSTSTREAM_DEFINE_H

#include "derive/explain/explain.h"

/* ---------------------------------------------------------------- define.c */

/*
 * Bring the stored definition up to date with the catalog, as the subscription's owner, and report
 * a change.  If nothing has changed, write nothing and wait for nothing.
 */
extern void rs_derived_follow(int32 subscription);

/* Return the derived table as it is stored, and write nothing.  Return NULL if that is outdated. */
extern RsDerived *rs_derived_as_stored(int32 subscription);

/*
 * Return what a call of derive without options would define for a view, and write nothing.  "key"
 * is that call's argument.  The caller must have entered as the view's owner, with the settings of
 * runs.  Errors: the refusals of derive, except those that need the rows or the name of a table.
 */
extern RsDerived *rs_derived_preview(Oid view, NullableDatum key);

/*
 * Store the definition that a call of derive wants, and report it with these remarks (see
 * rs_report_definition).  The subscription must exist.
 */
extern void rs_derived_define(const RsDefinition *wanted, List *remarks);

/*
 * Stop the runs, and store the definition again, with deltas if they are now our choice.  The
 * caller must have entered as the owner, with the settings of runs.
 */
extern void rs_derived_choose_again(int32 subscription);

/*
 * Compare a subscription of on_change or derive with the catalog, check it and compile it, in its
 * memory.  This enters as its owner.
 */
extern RsCompiled *rs_compile(RsSubscription *subscription, uint64 generation);

/* ------------------------------------------------------------------ tune.c */

typedef struct RsTuning
{
	const RsDerived *derived;
	int64 credit; /* the microseconds that slow runs may take until the next choice */
} RsTuning;

/* In the transaction of a run that took these microseconds, return true if rs_tune should follow.
 */
extern bool rs_needs_tuning(const RsCompiled *compiled, int64 duration);

/* Adapt a derived table to the sizes of its tables, in a transaction that does nothing else. */
extern void rs_tune(RsCompiled *compiled);

/* ------------------------------------------------------------- ddl_guard.c */

/* Install the hook for commands.  Called by rs_derive_init. */
extern void rs_ddl_guard_init(void);

#endif /* RUSTSTREAM_DEFINE_H */
