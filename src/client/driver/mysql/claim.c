/*-------------------------------------------------------------------------
 *
 * claim.c
 *	  The driver for MySQL and MariaDB: claims, which are several statements.
 *
 *	unordered		Read and lock due rows until enough are found.  With retry_after, each priority
 *					has its own range of due rows in the index.
 *	FIFO groups		Count the group's rows, and count them again with a read that locks them and
 *					skips locked ones.  If the counts agree and no row is leased, none is running,
 *					so take the first one (the head).
 *	partition keys	Read candidates without locks.  Lock the first candidate's key (GET_LOCK).
 *					Find the head of that key, lock it, and take it if it can still be claimed.
 *
 * The handler and the search for the head must both see the commit of the key's previous holder.
 * So their snapshots are taken after we lock the key.  At READ COMMITTED each non-locking read has
 * its own snapshot.  At other levels, we begin the transaction only after we have found the head.
 *
 * Nothing here waits for a lock.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#define MAX_CANDIDATES 16

/* Read a range of the index, until there are as many rows as wanted. */
static bool
read_range(rs_binding *with, rs_operation operation, int wanted, rs_rows *rows)
{
	if (rows->count >= wanted)
		return true;
	with->value[RS_PARAM_LIMIT] = rs_integer(wanted - rows->count);
	return rs_run_skipping(with, operation, rows);
}

/* The two statements of a search. */
typedef struct ranges
{
	rs_operation all; /* for a table without retry_after */
	rs_operation due; /* the due rows of one priority */
} ranges;

/* The statements of RS_OP_LEVEL. */
enum
{
	FIRST_PRIORITY,
	NEXT_PRIORITY
};

static const ranges of_rows = {RS_OP_CLAIM_ROW, RS_OP_CLAIM_COME_DUE};
static const ranges of_head = {RS_OP_HEAD, RS_OP_HEAD_COME_DUE};
static const ranges of_candidates = {RS_OP_CANDIDATES, RS_OP_CANDIDATES_COME_DUE};

static bool
is_number(const rs_value *value)
{
	return value->kind == RS_INTEGER || value->kind == RS_REAL || value->is_number;
}

/*
 * Read the due rows by priority.  Start with the first priority, or the next after :priority.  Once
 * a priority has had no row to take, expect more of that kind, and pass them without reading rows.
 */
static bool
read_each_priority(rs_binding *with, const ranges of, int start, int wanted, rs_rows *rows)
{
	rs_value *priority = &with->value[RS_PARAM_PRIORITY];
	rs_cursor *cursor = &with->plan->cursor;
	rs_value *first_priority = &rs_mysql_of(with->session)->first_priority;
	bool is_exact = of.due == RS_OP_HEAD_COME_DUE;
	bool passes = start == FIRST_PRIORITY && with->plan->delayed.count > 0;

	cursor->empty_priorities = 0;
	*first_priority = RS_VALUE_NULL;
	if (passes)
		*priority = RS_VALUE_NULL;
	for (int which = start; rows->count < wanted; which = NEXT_PRIORITY)
	{
		rs_rows level = {.arena = rows->arena};
		int found_before = rows->count;

		if (passes ? !rs_mysql_find_due_priority(with, is_exact, &level)
				   : !rs_run_one(with, RS_OP_LEVEL, which, &level))
			return false;
		if (level.count == 0)
			break;
		*priority = level.row[0][0];
		/* A migration has allowed NULL.  The worker then checks its table, and names the fix. */
		if (priority->kind == RS_NULL)
			return rs_refuse(with->session, "Declare the column NOT NULL.",
							 "a task has no priority");
		if (!read_range(with, of.due, wanted, rows))
			return false;
		if (rows->count == found_before)
			cursor->empty_priorities++;
		else if (which == FIRST_PRIORITY && priority->kind == RS_INTEGER && !passes)
			*first_priority = *priority;
		passes = rows->count == found_before && is_number(priority);
	}
	return true;
}

/* Do the same.  If that jumps over priorities (delays.c) and finds no row, read them too. */
static bool
read_priorities(rs_binding *with, const ranges of, int start, int wanted, rs_rows *rows)
{
	rs_delayed_ranges *delayed = &with->plan->delayed;
	rs_value after = with->value[RS_PARAM_PRIORITY];
	int found_before = rows->count;

	delayed->has_jumped = false;
	if (!read_each_priority(with, of, start, wanted, rows))
		return false;
	if (!delayed->has_jumped || rows->count > found_before)
		return true;
	delayed->count = 0;
	with->value[RS_PARAM_PRIORITY] = after;
	return read_each_priority(with, of, start, wanted, rows);
}

/* Read the range of each priority in claim order, so that rows due later are never read. */
static bool
read_ranges(rs_binding *with, const ranges of, int limit, rs_rows *rows)
{
	int wanted = rows->count + limit;

	if (with->plan->queue.retry_after_column == NULL)
		return read_range(with, of.all, wanted, rows);
	if (with->plan->queue.priority_column == NULL)
		return read_range(with, of.due, wanted, rows);
	return read_priorities(with, of, FIRST_PRIORITY, wanted, rows);
}

/* ------------------------------------------------------- unordered queues */

/* Return true if plain reads take locks, so that a claim must not search for priorities. */
static bool
locks_all_reads(const rs_plan *plan)
{
	return plan->form == RS_FORM_ROW_LOCK && plan->table.isolation == RS_ISOLATION_SERIALIZABLE;
}

/* If the session has the clock of the previous task, make the next statement read it again. */
static void
forget_lagging_clock(rs_binding *with)
{
	rs_mysql_session *session = rs_mysql_of(with->session);

	if (!session->clock_lags)
		return;
	session->has_clock = session->clock_lags = false;
	with->value[RS_PARAM_NOW] = RS_VALUE_NULL;
}

static bool
claim_from_start(rs_binding *with, int limit, rs_rows *rows)
{
	if (locks_all_reads(with->plan))
		return read_range(with, RS_OP_CLAIM_ROW, limit, rows);
	return read_ranges(with, of_rows, limit, rows);
}

/*
 * Try to claim one row in one round trip, with the clock and the priority of the previous task.
 * That clock can hide only the newest rows of this priority, which would come last anyway.
 */
static bool
claim_like_previous(rs_binding *with, rs_rows *rows)
{
	const ruststream_queue *queue = &with->plan->queue;

	if (queue->retry_after_column == NULL)
		return claim_from_start(with, 1, rows);
	with->value[RS_PARAM_PRIORITY] = rs_mysql_of(with->session)->first_priority;
	if (queue->priority_column != NULL &&
		(with->value[RS_PARAM_PRIORITY].kind == RS_NULL || locks_all_reads(with->plan)))
		return true;
	if (rs_skipped(with->session, 0) != NULL || with->value[RS_PARAM_LOWER_BOUND].kind != RS_NULL)
		return true;
	with->plan->cursor.empty_priorities = 0;
	return rs_run(with, RS_OP_CLAIM_FIRST, rows);
}

static bool
claim_from_cursor(rs_binding *with, int limit, rs_rows *rows)
{
	const ruststream_queue *queue = &with->plan->queue;

	if (!read_range(with, RS_OP_CLAIM_FROM, limit, rows))
		return false;
	if (queue->retry_after_column == NULL || queue->priority_column == NULL ||
		locks_all_reads(with->plan))
		return true;
	return read_priorities(with, of_rows, NEXT_PRIORITY, limit, rows);
}

/* Search from the cursor, if there is one (cursor.c).  If that finds no row, search all rows. */
static bool
claim_unordered(rs_binding *with, int limit, rs_rows *rows)
{
	int64_t began = rs_monotonic();

	assert(rows->count == 0);
	if (rs_mysql_of(with->session)->clock_lags && limit == 1 && !with->plan->cursor.is_set)
	{
		if (!claim_like_previous(with, rows))
			return false;
		if (rows->count > 0)
			return rs_mysql_renew_cursor(with, rows, rs_monotonic() - began);
		began = rs_monotonic();
	}
	forget_lagging_clock(with);
	if (rs_mysql_bind_cursor(with))
	{
		if (!claim_from_cursor(with, limit, rows))
			return false;
		if (rows->count > 0)
			return rs_mysql_advance_cursor(with, rows, rs_monotonic() - began);
		began = rs_monotonic();
	}
	if (!claim_from_start(with, limit, rows))
		return false;
	return rs_mysql_renew_cursor(with, rows, rs_monotonic() - began);
}

/* --------------------------------------------------------- partition keys */

bool
rs_mysql_find_head(rs_binding *with, rs_rows *head)
{
	return read_ranges(with, of_head, 1, head);
}

/* Return true if the non-locking reads of a claim must run before its transaction begins. */
static bool
reads_before_begin(const rs_plan *plan)
{
	return plan->form == RS_FORM_ROW_LOCK && plan->table.isolation != RS_ISOLATION_READ_COMMITTED;
}

/* Lock the first row of the candidate's key, whose lock this session holds. */
static bool
take_head(rs_binding *with, const rs_value *candidate, rs_rows *rows)
{
	rs_session *base = with->session;
	rs_rows head = {.arena = rows->arena};

	assert(rs_mysql_of(base)->group_lock != NULL);
	with->value[RS_PARAM_ID] = candidate[RS_CANDIDATE_ID];
	with->value[RS_PARAM_KEY] = rs_text(candidate[RS_CANDIDATE_KEY].text);
	/* A zero byte ends the name of the lock, but the row must match the whole key. */
	with->value[RS_PARAM_KEY].length = candidate[RS_CANDIDATE_KEY].length;
	/* With coalescing, all due rows of the key run together, so we need not find the head. */
	if (candidate[RS_CANDIDATE_PARTITION_KEY].kind != RS_NULL && !with->plan->table.coalescing)
	{
		if (!rs_mysql_find_head(with, &head))
			return false;
		if (head.count == 0 || rs_is_skipped(base, &head.row[0][0]))
			return true;
		with->value[RS_PARAM_ID] = head.row[0][0];
	}
	if (reads_before_begin(with->plan) &&
		!base->driver->begin(base, RS_FOR_DELIVERY, &with->plan->table))
		return false;
	return rs_run(with, RS_OP_LOCK_CANDIDATE, rows);
}

/* Lock the candidate's key until the transaction ends, and claim a row with that key. */
static bool
try_candidate(rs_binding *with, const rs_value *candidate, rs_rows *rows)
{
	rs_session *base = with->session;
	char *group_lock = strdup(candidate[RS_CANDIDATE_KEY].text);
	bool locked = false;
	bool done;

	if (group_lock == NULL)
		return rs_out_of_memory(base->error);
	done = base->driver->lock_key(base, group_lock, &locked);
	if (!locked)
	{
		free(group_lock);
		return done;
	}
	rs_mysql_of(base)->group_lock = group_lock;
	if (!take_head(with, candidate, rows))
		return false;
	if (rows->count == 0 && reads_before_begin(with->plan))
		return base->driver->commit(base);
	if (rows->count == 0)
		rs_mysql_release_group_lock(base);
	return true;
}

/* Return true if one of the first count candidates has this key. */
static bool
has_key(const rs_rows *candidates, int count, const rs_value *key)
{
	for (int i = 0; i < count; i++)
	{
		if (rs_value_equal(&candidates->row[i][RS_CANDIDATE_KEY], key))
			return true;
	}
	return false;
}

/* Try one candidate per key.  If no row can be claimed, search again without these keys. */
static bool
claim_by_partition_key(rs_binding *with, rs_rows *rows)
{
	rs_session *base = with->session;
	rs_rows found = {.arena = rows->arena};
	bool has_more = true;

	if (reads_before_begin(with->plan) && !base->driver->commit(base))
		return false;
	while (has_more && rows->count == 0)
	{
		int tried = found.count;

		base->passed = found;
		if (!read_ranges(with, of_candidates, MAX_CANDIDATES, &found))
			return false;
		has_more = found.count - tried == MAX_CANDIDATES;
		for (int n = tried; n < found.count && rows->count == 0; n++)
		{
			if (has_key(&found, tried, &found.row[n][RS_CANDIDATE_KEY]))
				continue;
			if (!try_candidate(with, found.row[n], rows))
				return false;
			found.row[tried++] = found.row[n];
		}
		found.count = tried;
		has_more &= tried > base->passed.count && tried < RS_MAX_PASSED;
	}
	return true;
}

/* ------------------------------------------------------------ FIFO groups */

/* The number of repetitions of the two counts, in case rows are inserted in between. */
#define MAX_COUNTS 5

/* How many times a worker tries a claim that collides.  Must be below TRANSIENT_LIMIT. */
#define MAX_MISSES 8

/* The columns of the second count. */
enum
{
	UNLOCKED_ROWS,
	LIVE_LEASES,
	ALL_LEASES
};

/*
 * Handle a claim that found a row locked, by a delivery or by another claim that is counting.  If
 * two claims collide, neither takes a row.  So the worker repeats the claim a few times, after a
 * short random wait outside the transaction.
 */
static bool
report_collision(rs_mysql_session *session)
{
	session->fifo_misses = (session->fifo_misses + 1) % MAX_MISSES;
	if (session->fifo_misses == 0)
		return true;
	rs_raise(&session->base, RUSTSTREAM_BUSY, "", NULL,
			 "a row of the group is running or being claimed");
	return rs_fail_as(&session->base, RS_TRANSIENT);
}

static bool
claim_fifo_head(rs_binding *with, rs_rows *rows)
{
	rs_session *base = with->session;
	rs_rows counts = {.arena = rows->arena};
	const rs_value *counted;
	int64_t all;

	/* If the second count is lower, a row is locked.  If it is higher, a row was inserted. */
	do
	{
		if (!rs_run_one(with, RS_OP_COUNT_GROUP, 0, NULL))
			return false;
		all = base->number;
		if (all == 0)
			return true;
		if (!rs_run_one(with, RS_OP_COUNT_GROUP, 1, &counts))
			return false;
	} while (base->number > all && counts.count < MAX_COUNTS);
	if (base->number != all)
		return report_collision(rs_mysql_of(base));
	rs_mysql_of(base)->fifo_misses = 0;
	counted = counts.row[counts.count - 1];
	if (counted[LIVE_LEASES].integer > 0)
		return true;
	if (!rs_run(with, RS_OP_CLAIM_ROW, rows))
		return false;
	if (rows->count == 0)
		return true;
	/* If the head is not due, or if this worker skips it, the rows behind it wait. */
	if (rows->row[0][RS_CLAIMED_IS_DUE].integer == 0 ||
		rs_is_skipped(base, &rows->row[0][RS_CLAIMED_ID]))
		rows->count = 0;
	/* This usually spares the claim another scan of the group, for expired leases. */
	base->saw_no_lease = counted[ALL_LEASES].integer == 0;
	return true;
}

/* ------------------------------------------------------------- all tables */

bool
rs_mysql_search(rs_binding *with, int limit, rs_rows *rows)
{
	const rs_plan *plan = with->plan;

	if (plan->form != RS_FORM_ADVISORY_LOCK && rs_table_ordering(&plan->table) == RS_ORDERING_NONE)
		return claim_unordered(with, limit, rows);
	forget_lagging_clock(with);
	if (plan->form == RS_FORM_ADVISORY_LOCK)
		return read_ranges(with, of_candidates, limit, rows);
	if (plan->table.fifo)
		return claim_fifo_head(with, rows);
	return claim_by_partition_key(with, rows);
}
