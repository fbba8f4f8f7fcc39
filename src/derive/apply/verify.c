/*-------------------------------------------------------------------------
 *
 * verify.c
 *	  Compare a derived table with its view, while writers and runs continue.
 *
 * In any snapshot, a key whose rows differ because of a change is among the waiting keys, or the
 * mapping of the log finds it (mapping.c).  What a run has consumed stays visible until that run
 * commits.  So this compares all rows in one snapshot, and skips those keys.  It also skips
 * the keys that a periodic refresh would find now.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "catalog/pg_type_d.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"

/* The waiting keys are kept in memory. */
#define MOST_WAITING 100000

typedef struct Verification
{
	RsRun run; /* it only reads */
	const RsComparer *comparer;
	RsKeySet *waiting;            /* NULL until a row differs */
	bool awaits_periodic_refresh; /* any row may differ until the next periodic refresh */
	RsRows *repairs;
	int64 skipped;
} Verification;

void
rs_refuse_verify(const RsSubscription *subscription, Oid target, const char *reason)
{
	ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			errmsg("%s has not caught up with its view", rs_table_phrase(target)),
			errdetail("%s", reason),
			errhint("Run CALL ruststream.wait_for(%s), and verify again.",
					rs_subscription_literal(subscription->name)));
}

/* For rs_attempt: add the keys of the log's changes, and those that already wait for a run. */
static void
map_log(RsRun *run, void *keys)
{
	ListCell *cell;

	foreach (cell, run->changes)
		rs_map_changes(run, lfirst(cell), keys);
	rs_waiting_read(run, keys);
}

/* Return the distinct keys of a set, and those that a periodic refresh would find. */
static RsRows *
add_periodic_refresh(Verification *verification, RsRows *keys)
{
	RsRun *run = &verification->run;
	List *sets = list_make1(keys);

	if (run->compiled->clock.interval > 0)
	{
		RsRows *timed = rs_periodic_keys(run);

		if (timed != NULL)
			sets = lappend(sets, timed);
		else
			verification->awaits_periodic_refresh = true;
	}
	return rs_rows_distinct(&run->scope, keys->columns, sets);
}

/*
 * Return the keys whose rows may differ without being wrong.  Raise 55000 if they cannot be listed.
 *
 * A periodic refresh of all keys is no reason for that error.  Another one always follows, so it
 * would not help the user to wait.
 */
static RsKeySet *
find_waiting(Verification *verification)
{
	RsRun *run = &verification->run;
	const RsCompiled *compiled = run->compiled;
	RsRows *keys = rs_rows_create(&run->scope, compiled->key->columns);
	const char *reason = NULL;
	const RsRefresh *refresh = &run->progress.refresh;
	const ErrorData *error;
	FullTransactionId origin_xid;

	rs_progress_read(compiled->subscription->id, run->scope.snapshot, &run->progress);
	origin_xid = rs_older_xid(refresh->origin_xid, refresh->next_origin_xid);
	verification->awaits_periodic_refresh = FullTransactionIdEquals(origin_xid, RS_PERIODIC_XID);
	if (rs_read_changes(run, false).wants_all ||
		(FullTransactionIdIsValid(origin_xid) && !verification->awaits_periodic_refresh))
		reason = "Rows differ, and a refresh of all keys waits.";
	else if ((error = rs_attempt(run, map_log, keys)) != NULL)
		reason = psprintf("Rows differ, and the keys of the waiting changes cannot be found: %s.",
						  error->message);
	else if ((keys = add_periodic_refresh(verification, keys))->count > MOST_WAITING)
		reason = psprintf("Rows differ, and more than %d keys wait.", MOST_WAITING);
	if (reason != NULL)
		rs_refuse_verify(compiled->subscription, compiled->target, reason);
	return rs_key_set_create(keys);
}

/* Return the position of a column in the rows of a comparison. */
static int
position_of(const RsComparer *comparer, const void *name)
{
	int position = 0;

	while (!equal(list_nth(comparer->names, position), name))
		position++;
	return position;
}

/* Return a key as in ruststream.failure. */
static Datum
key_text(const RsComparer *comparer, const TupleTableSlot *row)
{
	int nest_level = rs_use_portable_styles();
	int width = list_length(comparer->definition->key);
	Datum texts = rs_encode_key(row, width);
	bool isnull;

	AtEOXact_GUC(false, nest_level);
	if (width == 1 && !row->tts_isnull[0])
		return array_get_element(texts, 1, (int[]){1}, -1, -1, false, TYPALIGN_INT, &isnull);
	return CStringGetTextDatum(rs_encode_value(texts, TEXTARRAYOID));
}

static const char *
describe(const RsComparer *comparer, const RsDifference *difference)
{
	StringInfo text;
	ListCell *cell;

	if (difference->is_duplicate)
		return "duplicate";
	if (difference->view_row == NULL)
		return "extra";
	if (difference->target_row == NULL)
		return "missing";
	text = makeStringInfo();
	foreach (cell, comparer->definition->columns)
	{
		if (!rs_is_same_value(comparer, difference->view_row, difference->target_row,
							  position_of(comparer, lfirst(cell))))
			appendStringInfo(text, "%s%s", text->len == 0 ? "differs in " : ", ",
							 strVal(lfirst(cell)));
	}
	return text->data;
}

/* Add a difference to the result, unless a run is still to come for its key. */
static void
report(Verification *verification, const RsDifference *difference, ReturnSetInfo *result)
{
	const RsComparer *comparer = verification->comparer;
	const TupleTableSlot *row =
		difference->view_row != NULL ? difference->view_row : difference->target_row;
	const List *run_key = comparer->definition->run_key;
	NullableDatum *key = palloc(sizeof(NullableDatum) * list_length(run_key));
	Datum *values = palloc(sizeof(Datum) * list_length(run_key));
	bool *nulls = palloc(sizeof(bool) * list_length(run_key));
	bool is_waiting;
	ListCell *cell;

	/* Waiting and repairs go by the run key, which can be a part of the row's key. */
	foreach (cell, run_key)
	{
		int i = foreach_current_index(cell);
		int position = position_of(comparer, lfirst(cell));

		key[i].value = values[i] = row->tts_values[position];
		key[i].isnull = nulls[i] = row->tts_isnull[position];
	}
	is_waiting =
		verification->awaits_periodic_refresh || rs_key_set_has(verification->waiting, key);
	/* No run can fix a duplicate. */
	if (is_waiting && !difference->is_duplicate)
	{
		verification->skipped++;
		return;
	}
	tuplestore_putvalues(
		result->setResult, result->setDesc,
		(Datum[]){key_text(comparer, row), CStringGetTextDatum(describe(comparer, difference))},
		(bool[]){false, false});
	if (!is_waiting)
		rs_rows_add_values(verification->repairs, values, nulls);
}

static void
report_skipped(const Verification *verification)
{
	if (verification->awaits_periodic_refresh)
		ereport(
			NOTICE,
			errmsg("differing rows that may only be waiting for a refresh: " INT64_FORMAT,
				   verification->skipped),
			errdetail("The clock or an input that cannot be watched may have changed any row. The "
					  "next periodic refresh recomputes all keys."));
	else if (verification->skipped > 0)
		ereport(NOTICE,
				errmsg("differing rows that were skipped because their keys wait or keep "
					   "failing: " INT64_FORMAT,
					   verification->skipped),
				errhint("Look for failing keys in ruststream.failure."));
}

void
rs_verify(RsCompiled *compiled, bool repairs, ReturnSetInfo *result)
{
	Verification verification = {.run.compiled = compiled, .comparer = rs_comparer_of(compiled)};
	RsScope *scope = &verification.run.scope;
	int nest_level = NewGUCNestLevel();
	RsComparison *comparison;
	RsDifference difference;
	MemoryContext row_context;

	rs_use_settings(compiled->settings);
	rs_scope_begin(scope);
	row_context = AllocSetContextCreate(scope->context, "ruststream verify", ALLOCSET_SMALL_SIZES);
	verification.repairs = rs_rows_create(scope, compiled->key->columns);
	comparison = rs_comparison_begin(scope, verification.comparer, NULL, (RsRange){0});
	while (rs_comparison_next(comparison, &difference))
	{
		/* Mapping the log takes time and can fail, so do it only if a row differs. */
		if (verification.waiting == NULL)
			verification.waiting = find_waiting(&verification);
		MemoryContextSwitchTo(row_context);
		report(&verification, &difference, result);
		MemoryContextSwitchTo(scope->context);
		MemoryContextReset(row_context);
	}
	report_skipped(&verification);
	rs_comparison_end(comparison);
	/*
	 * A run would compute the keys from the partial aggregates, which can be wrong even if no row
	 * differs yet.  A refresh fills them again.
	 */
	if (repairs && compiled->has_partials)
		(void) rs_derive_call_as_extension(
			"request_refresh", 3,
			(NullableDatum[]){{Int32GetDatum(compiled->subscription->id)},
							  {0, true},
							  {CStringGetTextDatum("request")}});
	else if (repairs)
		rs_log_keys(compiled->subscription->id, verification.repairs);
	rs_scope_end(scope);
	AtEOXact_GUC(false, nest_level);
}
