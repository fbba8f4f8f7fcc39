/*-------------------------------------------------------------------------
 *
 * tune.c
 *	  Adapt a derived table to growing tables, between two runs.
 *
 * Most views are derived while their tables are small, so the call chooses no deltas.  After slow
 * runs, the worker repeats that choice.  A switch is an ordinary new definition, so it blocks no
 * writer (change/reconcile.c).  A worker never switches back.
 *
 * A partial aggregate needs statistics before autovacuum comes, or a lookup may read all of it.
 *
 * Both make the compiled subscription outdated, so they cannot be a part of a run.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/change/run.h"
#include "derive/define/define.h"

#include "access/relation.h"
#include "storage/bufmgr.h"
#include "storage/lmgr.h"
#include "utils/guc.h"
#include "utils/inval.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

/* Deltas could not shorten a run of fewer microseconds. */
#define SLOW_RUN 1000

/* A choice expires once slow runs have taken this many times as long as the choice itself. */
#define CHOICE_LIFETIME 20

/* After a switch has failed, the next one waits this many microseconds. */
#define FAILED_SWITCH_DELAY (10 * USECS_PER_MINUTE)

/* Return the OIDs of the partial aggregates that are new, or have doubled since their analysis. */
static List *
grown_partials(const RsDerived *derived)
{
	List *grown = NIL;
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
	{
		Relation partial = relation_open(((RsBlock *) lfirst(cell))->relation, AccessShareLock);

		if (RelationGetNumberOfBlocks(partial) > 2 * (int64) partial->rd_rel->relpages)
			grown = lappend_oid(grown, RelationGetRelid(partial));
		relation_close(partial, NoLock);
	}
	return grown;
}

bool
rs_needs_tuning(const RsCompiled *compiled, int64 duration)
{
	RsTuning *tuning = compiled->tuning;

	/* A trigger of the target may have dropped the partial aggregates during the run. */
	if (tuning == NULL || compiled->generation != rs_catalog_generation())
		return false;
	if (tuning->derived->definition.has_deltas)
		return grown_partials(tuning->derived) != NIL;
	if (!tuning->derived->definition.chooses_deltas || duration < SLOW_RUN)
		return false;
	tuning->credit -= duration;
	return tuning->credit < 0;
}

/* Take the locks of a run.  Return false if that would wait, or if the subscription is outdated. */
static bool
try_lock(const RsCompiled *compiled)
{
	ListCell *cell;

	foreach (cell, compiled->subscription->relations)
	{
		if (!ConditionalLockRelationOid(lfirst_oid(cell), AccessShareLock))
			return false;
	}
	if (!rs_lock_run(compiled->subscription->id, RS_LOCK_RUN, false))
		return false;
	AcceptInvalidationMessages();
	return compiled->generation == rs_catalog_generation();
}

static void
switch_if_useful(RsRun *run, void *arg)
{
	const RsCompiled *compiled = run->compiled;
	NullableDatum id = {Int32GetDatum(compiled->subscription->id)};

	/* After a switch, runs wait for the open writers.  Slow runs are better than none. */
	if (rs_prefers_deltas(compiled->tuning->derived) &&
		!DatumGetBool(rs_derive_call_as_extension("has_long_writer", 1, &id).value))
		rs_derived_choose_again(compiled->subscription->id);
}

/*
 * Nobody has asked for the switch, so its error must not break the subscription.  The delay is
 * stored, because even DDL that was rolled back can make the compiled subscription outdated.
 */
static void
postpone_switch(RsRun *run, ErrorData *error)
{
	if (rs_is_conflict(error))
		ReThrowError(error);
	ereport(WARNING, errcode(error->sqlerrcode),
			errmsg("could not switch derived table %s to deltas: %s",
				   rs_relation_label(run->compiled->target), error->message),
			errhint("Fix that cause, or call ruststream.derive with deltas => false."));
	run->progress.fill_at = GetCurrentTimestamp() + FAILED_SWITCH_DELAY;
	run->progress.is_changed = true;
	rs_progress_write(run->compiled->subscription->id, &run->progress);
}

static void
choose_again(RsCompiled *compiled)
{
	RsRun run = {.compiled = compiled};
	TimestampTz began = rs_steady_now();
	ErrorData *error = NULL;

	rs_enter_as_owner(compiled->subscription->owner);
	rs_use_settings(compiled->settings);
	rs_progress_read(compiled->subscription->id, GetActiveSnapshot(), &run.progress);
	if (run.progress.fill_at <= GetCurrentTimestamp())
		error = rs_attempt(&run, switch_if_useful, NULL);
	if (error != NULL)
		postpone_switch(&run, error);
	rs_leave_owner();
	compiled->tuning->credit = CHOICE_LIFETIME * (rs_steady_now() - began);
}

void
rs_tune(RsCompiled *compiled)
{
	const RsDerived *derived = compiled->tuning->derived;
	int nest_level;
	ListCell *cell;

	/* A later run asks again. */
	if (!try_lock(compiled))
		return;
	nest_level = NewGUCNestLevel();
	rs_limit_lock_waits();
	PushActiveSnapshot(GetTransactionSnapshot());
	if (!derived->definition.has_deltas)
		choose_again(compiled);
	foreach (cell, grown_partials(derived))
		(void) rs_derive_call_as_extension("analyze_partial", 1,
										   &(NullableDatum){ObjectIdGetDatum(lfirst_oid(cell))});
	PopActiveSnapshot();
	AtEOXact_GUC(false, nest_level);
}
