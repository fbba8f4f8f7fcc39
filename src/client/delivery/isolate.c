/*-------------------------------------------------------------------------
 *
 * isolate.c
 *	  Find the rows that make a claim fail.
 *
 * The error of a claim names no row, and can have any cause.  So after such an error, the worker
 * lists the due rows (the suspects) and tries them singly.  A trial repeats the claim's reads and
 * writes for one id, and is always rolled back.  There are two passes:
 *
 * 1. The verdict decides whether rows are to blame.  They are not if the statements fail without a
 *    row, or if several rows fail and all in the same way.  The subscription is then broken, and no
 *    task loses an attempt.  Rows that are already known as refused prove nothing, and are omitted.
 *    But the last refused row counts as a second one, unless a task has run since.
 * 2. Otherwise, the second pass settles the rows whose trials fail (refuse.c), until it has seen
 *    enough good rows for the next claim.
 *
 * Both passes read their suspects in growing portions, so their time is linear in the bad rows.
 * They return after SLICE, so that the worker can send heartbeats and extend leases.  The next
 * claim then fails again, and the pass continues (rs_isolation_state).
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#define SLICE (200 * RS_MILLISECOND)

/* If the first pass has found no witness in this time, the worker reports that it is broken. */
#define LONG_PASS (2 * RS_SECOND)

/* The fewest and the most suspects of a list.  The second pass adds the size of a claim. */
#define LEAST_LISTED 16
#define MOST_LISTED 4096

/* The number of claims after which an error counts that no trial has explained. */
#define MAX_DOUBTS 8
#define FIRST_DOUBT_WAIT (4 * RS_MILLISECOND)

/* After a search in vain, a worker does not search for this many times as long, up to a limit. */
#define REST_FACTOR 10
#define LONGEST_REST (60 * RS_SECOND)

/* The columns of RS_OP_SUSPECTS. */
enum
{
	SUSPECT_ID,
	SUSPECT_ATTEMPT,
	SUSPECT_PARTITION_KEY,
	SUSPECT_IS_LEASED
};

/* The statements of RS_OP_READ_SUSPECT. */
enum
{
	READ_KEY,
	READ_VALUES
};

typedef enum trial_result
{
	PASSED,
	REFUSED,
	BUSY /* another session has the row or its key, or has settled the row */
} trial_result;

typedef enum verdict
{
	UNDECIDED, /* the time slice is over */
	ROWS_ARE_BAD,
	ALL_FAIL,
	UNEXPLAINED
} verdict;

/* One call of rs_isolate. */
typedef struct inquiry
{
	ruststream_worker *worker;
	rs_session *session;
	rs_isolation_state *state;
	rs_plan unleased; /* see rs_unleased_plan */
	int64_t deadline; /* monotonic */
} inquiry;

/* ----------------------------------------------------------------- trials */

/* Update the bound row, if there is one.  Fail if a trigger skips it, as only SQLite allows. */
static bool
try_update(rs_binding *with, rs_operation operation)
{
	if (!rs_run(with, operation, NULL))
		return false;
	if (with->session->found == 0 && with->value[RS_PARAM_ID].kind != RS_NULL &&
		with->session->driver->dialect == RS_DIALECT_SQLITE)
		return rs_fail_skipped_lease(with->session);
	return true;
}

/* Repeat the writes of a claim for the bound row. */
static bool
try_writes(inquiry *me, rs_binding *with, rs_arena *arena, bool is_head)
{
	rs_binding counting = rs_binding_of(me->session, &me->unleased);
	rs_binding revoking = *with;
	rs_rows expired = {.arena = arena};

	counting.value[RS_PARAM_ID] = with->value[RS_PARAM_ID];
	if (with->plan->form == RS_FORM_ADVISORY_LOCK)
		return with->plan->table.column[RS_ROLE_ATTEMPT] == NULL ||
			   try_update(&counting, RS_OP_RETRY);
	if (with->plan->form == RS_FORM_ROW_LOCK)
		return true;
	if (!try_update(with, RS_OP_TRY_LEASE))
		return false;
	if (is_head && !rs_run(with, RS_OP_EXPIRED, &expired))
		return false;
	for (int i = 0; i < expired.count; i++)
	{
		revoking.value[RS_PARAM_ID] = expired.row[i][RS_CLAIMED_ID];
		if (!rs_run(&revoking, RS_OP_REVOKE, NULL))
			return false;
	}
	return true;
}

/*
 * Fail if the commit would fail.  Only SQLite has deferred constraints.  A claim can also violate
 * one by ending a row that a newer one replaces.  rs_coalesce tolerates other errors of such ends.
 */
static bool
try_commit(inquiry *me, rs_binding *with, bool is_replaced)
{
	const rs_driver *driver = me->session->driver;

	if (driver->dialect != RS_DIALECT_SQLITE)
		return true;
	if (is_replaced && !rs_run(with, RS_OP_END_REPLACED, NULL) &&
		driver->left_open(me->session) == NULL)
		return false;
	return driver->check_writes(me->session);
}

/* Lock the bound row and its key, or set *is_locked to false.  The caller releases suspect->key. */
static bool
lock_suspect(inquiry *me, rs_binding *with, rs_suspect *suspect, bool *is_locked)
{
	rs_rows found = {.arena = &me->worker->arena};
	const rs_value *key;

	*is_locked = false;
	if (!rs_run_one(with, RS_OP_LOCK_SUSPECT, 0, NULL))
		return false;
	if (me->session->number != suspect->attempt)
		return true;
	if (!rs_run_one(with, RS_OP_READ_SUSPECT, READ_KEY, &found))
		return false;
	if (found.count == 0)
		return true;
	key = &found.row[0][0];
	*is_locked = key->kind == RS_NULL;
	if (*is_locked)
		return true;
	if (with->plan->form == RS_FORM_ADVISORY_LOCK && !rs_check_key(me->session, key))
		return false;
	if (!me->session->driver->lock_key(me->session, key->text, is_locked))
		return false;
	if (*is_locked)
		suspect->key = key->text;
	return true;
}

/* Run the statements of a trial in a new transaction.  Return false if one of them fails. */
static bool
run_trial(inquiry *me, rs_suspect *suspect, rs_arena *arena, bool *is_locked)
{
	rs_binding with = rs_binding_of(me->session, &me->worker->plan);
	rs_rows values = {.arena = arena};
	rs_time_text token;

	with.value[RS_PARAM_ID] = suspect->id;
	if (!rs_make_token(&with, &token) || !lock_suspect(me, &with, suspect, is_locked))
		return false;
	if (!*is_locked)
		return true;
	with.value[RS_PARAM_TOKEN] = rs_text(token.text);
	if (!rs_run_one(&with, RS_OP_READ_SUSPECT, READ_VALUES, &values))
	{
		suspect->is_too_large = strcmp(me->session->error->state, "SQLITE_TOOBIG") == 0;
		return false;
	}
	return try_writes(me, &with, arena, suspect->is_head) &&
		   try_commit(me, &with, suspect->is_replaced);
}

/* Try a suspect.  Return false after an error that cannot be the row's, such as a deadlock. */
static bool
try_suspect(inquiry *me, rs_suspect *suspect, trial_result *result)
{
	const rs_driver *driver = me->session->driver;
	rs_arena arena = {0}; /* a payload can be large */
	bool is_locked = false;
	bool has_passed;

	if (!rs_begin(me->worker, RS_FOR_US))
		return false;
	has_passed = run_trial(me, suspect, &arena, &is_locked);
	rs_arena_free(&arena);
	*result = is_locked ? PASSED : BUSY;
	if (!has_passed)
	{
		*result = REFUSED;
		suspect->error = *me->session->error;
		suspect->lacks_object = driver->lacks_object != NULL && driver->lacks_object(me->session);
	}
	return rs_undo(me->worker) && (has_passed || rs_may_blame_row(&suspect->error));
}

static void
release_key(inquiry *me, rs_suspect *suspect)
{
	rs_error kept = *me->session->error;

	if (suspect->key != NULL)
		me->session->driver->unlock_key(me->session, suspect->key);
	suspect->key = NULL;
	*me->session->error = kept;
}

/* Fail if the claim's statements fail without a row, for example because of a privilege. */
static bool
try_without_row(inquiry *me)
{
	rs_binding with = rs_binding_of(me->session, &me->worker->plan);
	bool done = rs_begin(me->worker, RS_FOR_US) && rs_run_one(&with, RS_OP_LOCK_SUSPECT, 0, NULL) &&
				rs_run(&with, RS_OP_READ_SUSPECT, NULL) &&
				try_writes(me, &with, &me->worker->arena, /* is_head */ false);

	return rs_undo(me->worker) && done;
}

/* --------------------------------------------------------------- suspects */

/* List due rows in claim order, except those that the worker skips. */
static bool
list_suspects(inquiry *me, int64_t offset, int64_t limit, rs_rows *rows)
{
	rs_binding with = rs_binding_of(me->session, &me->worker->plan);
	bool done;

	with.value[RS_PARAM_OFFSET] = rs_integer(offset);
	with.value[RS_PARAM_LIMIT] = rs_integer(limit);
	with.value[RS_PARAM_LOWER_BOUND] = me->worker->skipped.lower_bound;
	me->session->skipped = &me->worker->skipped;
	done = rs_run_skipping(&with, RS_OP_SUSPECTS, rows);
	me->session->skipped = NULL;
	return done;
}

/* Describe a row of RS_OP_SUSPECTS, and read its entry. */
static bool
read_suspect(inquiry *me, const rs_value *columns, rs_suspect *suspect, rs_refusal *entry)
{
	*suspect = (rs_suspect){.id = columns[SUSPECT_ID],
							.name = rs_text_of_id(&me->worker->arena, &columns[SUSPECT_ID]),
							.attempt = columns[SUSPECT_ATTEMPT].integer,
							.partition_key = columns[SUSPECT_PARTITION_KEY]};
	return rs_check_memory(me->session, &me->worker->arena) &&
		   rs_read_refusal(me->session, &me->worker->plan, suspect->name, suspect->attempt, entry);
}

/* Return true if no earlier suspect belongs to the partition key or FIFO group of number n. */
static bool
is_head(const rs_table *table, const rs_rows *rows, int n)
{
	const rs_value *key = &rows->row[n][SUSPECT_PARTITION_KEY];

	if (table->fifo)
		return n == 0;
	for (int i = 0; i < n && key->kind != RS_NULL; i++)
	{
		if (rs_value_equal(&rows->row[i][SUSPECT_PARTITION_KEY], key))
			return false;
	}
	return true;
}

static bool
is_slice_over(const inquiry *me)
{
	return rs_monotonic() >= me->deadline || atomic_load(&me->worker->stops);
}

/* ------------------------------------------------------------ the verdict */

/* SQLite has one code for all constraints, and the messages of MySQL can quote a row's values. */
static bool
is_alike(const inquiry *me, const rs_error *a, const rs_error *b)
{
	if (me->session->driver->dialect == RS_DIALECT_SQLITE)
		return strcmp(a->message, b->message) == 0;
	return strcmp(a->state, b->state) == 0;
}

/*
 * Find out whether the last refused row has failed like this suspect, with no task run since.
 * Otherwise, each task of a quiet queue would be blamed for a cause that hits all rows.
 *
 * Other workers count their completions late, and a drain stops if it is broken.  So a drain
 * considers only a refusal from before its start.
 */
static bool
check_repetition(inquiry *me, const rs_suspect *suspect, bool *is_repeated)
{
	const ruststream_worker *worker = me->worker;
	bool is_sqlite = me->session->driver->dialect == RS_DIALECT_SQLITE; /* see is_alike */
	rs_health health;
	int64_t now;
	int64_t offset; /* from the monotonic clock to the database's */

	if (!rs_read_health(me->session, worker->name, &health) ||
		!me->session->driver->now(me->session, &now))
		return false;
	offset = now - rs_monotonic();
	if (worker->claimed_at != 0)
		health.progress_at = MAX(health.progress_at, worker->claimed_at + offset);
	if (!rs_find_last_refusal(me->session, &worker->plan, suspect->name, suspect->error.state,
							  is_sqlite ? suspect->error.message : NULL, health.progress_at,
							  worker->drains ? worker->started_at + offset : now))
		return false;
	*is_repeated = me->session->found > 0;
	return true;
}

/* Try a suspect, and set *is_witness if it shows that the claim's error depends on the row. */
static bool
hear_suspect(inquiry *me, const rs_value *columns, bool *is_witness)
{
	rs_isolation_state *state = me->state;
	rs_suspect suspect;
	rs_refusal entry;
	trial_result result;
	bool done;

	*is_witness = false;
	if (columns[SUSPECT_IS_LEASED].integer != 0)
		return true;
	if (!read_suspect(me, columns, &suspect, &entry))
		return false;
	if (entry.failures > 0)
		return true;
	done = try_suspect(me, &suspect, &result);
	release_key(me, &suspect);
	if (!done)
		return false;
	state->has_busy_row |= result == BUSY;
	if (result == REFUSED && state->alike++ == 0)
	{
		state->error = suspect.error;
		state->lacks_object = suspect.lacks_object;
		if (!check_repetition(me, &suspect, &state->is_repeated))
			return false;
	}
	*is_witness = result == PASSED || suspect.is_too_large ||
				  (result == REFUSED && !is_alike(me, &state->error, &suspect.error));
	return true;
}

/* Return the verdict after the last suspect, if none was a witness. */
static verdict
conclude_without_witness(rs_isolation_state *state)
{
	/* A row that was busy during this pass must not be blamed without a verdict. */
	state->spares_new_rows = state->alike == 0;
	/*
	 * MySQL checks the definer and the objects of a trigger only when it fires.  Tasks often arrive
	 * singly, so each of them would be blamed for such an error.
	 */
	if (state->alike > 1 || state->lacks_object)
		return ALL_FAIL;
	/* The row may only seem to be alone, because other workers are trying the other rows. */
	if (state->alike == 1 && state->has_busy_row && state->doubts < MAX_DOUBTS - 1)
		return UNEXPLAINED;
	/* A busy row may be a task that is running. */
	return state->is_repeated && !state->has_busy_row ? ALL_FAIL : ROWS_ARE_BAD;
}

/* Continue the first pass. */
static bool
find_verdict(inquiry *me, verdict *result)
{
	rs_isolation_state *state = me->state;
	int64_t limit;
	rs_rows rows;

	do
	{
		limit = MIN(MAX(state->heard, LEAST_LISTED), MOST_LISTED);
		rows = (rs_rows){.arena = &me->worker->arena};
		if (!list_suspects(me, state->heard, limit, &rows))
			return false;
		for (int i = 0; i < rows.count; i++)
		{
			bool is_witness;

			if (!hear_suspect(me, rows.row[i], &is_witness))
				return false;
			state->heard++;
			*result = is_witness ? ROWS_ARE_BAD : UNDECIDED;
			if (is_witness || is_slice_over(me))
				return true;
		}
	} while (rows.count == limit);
	*result = conclude_without_witness(state);
	return true;
}

/* -------------------------------------------------------- the second pass */

/*
 * Settle a suspect if its trial fails.  If its entry says that it waits, skip it without a trial.
 * Both count as REFUSED.
 */
static bool
judge_suspect(inquiry *me, const rs_value *columns, bool is_replaced, trial_result *result)
{
	rs_suspect suspect;
	rs_refusal entry;
	int64_t now;
	bool done;

	if (!read_suspect(me, columns, &suspect, &entry) ||
		!me->session->driver->now(me->session, &now))
		return false;
	if (entry.waits_until > now)
	{
		*result = REFUSED;
		rs_skip_refused(me->worker, &suspect.id, entry.waits_until - now, 0);
		return true;
	}
	*result = BUSY;
	if (entry.failures == 0 && me->state->spares_new_rows)
		return true;
	suspect.is_head = true;
	suspect.is_replaced = is_replaced;
	done = try_suspect(me, &suspect, result);
	if (done && *result == REFUSED)
		done = rs_refuse_row(me->worker, &me->unleased, &suspect);
	release_key(me, &suspect);
	return done;
}

/* With coalescing, a claim takes the newest row of the head's bundle, and ends the older ones. */
static bool
judge_bundle(inquiry *me, const rs_value *head, trial_result *result)
{
	rs_binding with = rs_binding_of(me->session, &me->worker->plan);
	rs_rows bundle = {.arena = &me->worker->arena};

	with.value[RS_PARAM_ID] = head[SUSPECT_ID];
	if (!rs_run(&with, RS_OP_LIST_BUNDLE, &bundle))
		return false;
	if (bundle.count == 0)
		return judge_suspect(me, head, /* is_replaced */ false, result);
	*result = PASSED;
	for (int i = bundle.count - 1; i >= 0 && *result == PASSED; i--)
	{
		rs_value columns[] = {
			[SUSPECT_ID] = bundle.row[i][0], [SUSPECT_PARTITION_KEY] = head[SUSPECT_PARTITION_KEY]};
		int last = rs_count_statements(&with, RS_OP_LOCK_SUSPECT) - 1;

		with.value[RS_PARAM_ID] = columns[SUSPECT_ID];
		if (!rs_run_one(&with, RS_OP_LOCK_SUSPECT, last, NULL))
			return false;
		columns[SUSPECT_ATTEMPT] = rs_integer(MAX(me->session->number, 1));
		if (!judge_suspect(me, columns, i < bundle.count - 1, result))
			return false;
		if (*result == REFUSED)
			rs_skip_with(me->worker, &bundle, &columns[SUSPECT_ID]);
		/* Only a deferred constraint of SQLite can make the claim fail at an older row. */
		if (me->session->driver->dialect != RS_DIALECT_SQLITE)
			break;
	}
	return true;
}

/* Continue the second pass.  Set *refused to the number of rows that claims no longer meet. */
static bool
refuse_suspects(inquiry *me, int *refused)
{
	const rs_table *table = &me->worker->plan.table;
	int64_t margin = me->state->heard + (LEAST_LISTED << me->state->doubts);
	rs_rows rows = {.arena = &me->worker->arena};
	int passed = 0;

	*refused = 0;
	/* One time slice cannot try more, unless the rows of a busy key are in the way. */
	if (me->state->doubts == 0)
		margin = MIN(margin, MOST_LISTED);
	if (!list_suspects(me, 0, margin + me->worker->limit, &rows))
		return false;
	for (int i = 0; i < rows.count; i++)
	{
		trial_result result;
		bool done;

		if (*refused > 0 && (passed >= me->worker->limit || is_slice_over(me)))
			break;
		if (rows.row[i][SUSPECT_IS_LEASED].integer != 0)
			continue;
		/* A search computes the lock keys of later rows too, so try those if nothing else helps. */
		if (!is_head(table, &rows, i) && (table->lock_key == NULL || me->state->doubts < 2))
			continue;
		if (table->coalescing)
			done = judge_bundle(me, rows.row[i], &result);
		else
			done = judge_suspect(me, rows.row[i], /* is_replaced */ false, &result);
		if (!done)
			return false;
		*refused += result == REFUSED;
		passed += result == PASSED;
	}
	return true;
}

/* ------------------------------------------------------------ both passes */

/* Return true if an error of a claim may be caused by one of its rows. */
bool
rs_may_blame_row(const rs_error *error)
{
	if (error->kind != RS_FAILED ||
		(error->code != RUSTSTREAM_DATABASE && error->code != RUSTSTREAM_NO_MEMORY))
		return false;
	/* These come from a cancel, or from the database's file. */
	return !rs_is_among(error->state, "70100 SQLITE_INTERRUPT SQLITE_FULL SQLITE_IOERR "
									  "SQLITE_READONLY SQLITE_CANTOPEN SQLITE_NOTADB");
}

/* Forget a pass, because a claim has succeeded or the settings have changed. */
void
rs_end_isolation(rs_isolation_state *state)
{
	if (state->began != 0 || state->rests_until != 0)
		*state = (rs_isolation_state){0};
}

/* End a search in vain.  A broken worker would otherwise try all rows at each poll. */
static rs_progress
give_up(rs_isolation_state *state)
{
	int64_t now = rs_monotonic();
	int64_t rest = MIN(REST_FACTOR * (now - state->began), LONGEST_REST);

	*state = (rs_isolation_state){.rests_until = now + rest};
	return RS_PROGRESS_BROKEN;
}

/*
 * Claim again after an error that no trial has explained.  Another worker has probably settled the
 * row.  Or rows conflict only within one claim, so the next one takes a single row.
 */
static rs_progress
doubt(inquiry *me)
{
	rs_isolation_state *state = me->state;
	uint32_t longest_wait = (uint32_t) FIRST_DOUBT_WAIT << state->doubts;

	if (state->doubts + 1 == MAX_DOUBTS)
		return give_up(state);
	*state = (rs_isolation_state){.began = state->began, .doubts = state->doubts + 1};
	me->worker->limit = 1;
	rs_wait(me->worker, (int64_t) (rs_random() % longest_wait));
	return RS_PROGRESS_TRANSIENT;
}

/* Continue the passes.  Return false after an error, and otherwise set *progress. */
static bool
inquire(inquiry *me, rs_progress *progress)
{
	rs_isolation_state *state = me->state;
	verdict result = ROWS_ARE_BAD;
	int refused = 0;

	if (!try_without_row(me) || (!state->blames_rows && !find_verdict(me, &result)))
		return false;
	if (result == ROWS_ARE_BAD && !refuse_suspects(me, &refused))
		return false;
	if (result == UNDECIDED)
		*progress = RS_PROGRESS_TRANSIENT;
	else if (result == ALL_FAIL)
		*progress = give_up(state);
	else if (refused == 0)
		*progress = doubt(me);
	else
	{
		/* The verdict holds for the rows that came before the witness. */
		int64_t left = MAX(state->heard - refused - 1, 0);

		*state = (rs_isolation_state){.began = rs_monotonic(),
									  .heard = left,
									  .blames_rows = left > 0,
									  .spares_new_rows = left > 0 && state->spares_new_rows};
		*progress = RS_PROGRESS_TRANSIENT;
	}
	return true;
}

/*
 * Find and settle the rows that have made a claim fail with the handle's error.  The claim was
 * rolled back, and its rows are no longer needed.  Return RS_PROGRESS_TRANSIENT if the worker
 * should claim again, and otherwise RS_PROGRESS_BROKEN.
 */
rs_progress
rs_isolate(ruststream_worker *worker)
{
	rs_isolation_state *state = &worker->isolation;
	rs_error error = worker->handle->error;
	int64_t now = rs_monotonic();
	rs_progress progress = RS_PROGRESS_BROKEN;
	inquiry me;
	bool done;

	if (now < state->rests_until)
		return RS_PROGRESS_BROKEN;
	if (state->began == 0)
		state->began = now;
	rs_arena_reset(&worker->arena);
	me = (inquiry){.worker = worker,
				   .session = worker->handle->session,
				   .state = state,
				   .unleased = rs_unleased_plan(worker),
				   .deadline = now + SLICE};
	done = inquire(&me, &progress);
	rs_arena_free(&me.unleased.arena);
	if (!done)
	{
		/* Keep the pass after a deadlock or a lock timeout, which says nothing about the rows. */
		if (rs_undo(worker) && worker->handle->error.kind == RS_TRANSIENT &&
			++state->doubts < MAX_DOUBTS)
			return RS_PROGRESS_TRANSIENT;
		*state = (rs_isolation_state){0};
		return RS_PROGRESS_BROKEN;
	}
	worker->handle->error = error;
	/* Do not let a long first pass hide that nothing is being delivered. */
	if (worker->is_registered && state->alike > 1 && now - state->began > LONG_PASS)
		rs_set_state(worker, /* is_broken */ true);
	return progress;
}
