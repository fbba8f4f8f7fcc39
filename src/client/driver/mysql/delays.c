/*-------------------------------------------------------------------------
 *
 * delays.c
 *	  The driver for MySQL and MariaDB: pass the priorities that have only delayed rows.
 *
 * Each such priority can cost a round trip.  So a worker remembers long ranges of them, and its
 * next searches jump over these ranges.  It forgets them in these cases:
 *
 * - Their earliest row is due.  Before each jump, the worker reads the rows with new ids, so this
 *	 includes the rows that were published since.  Ranges therefore need ids that are integers.
 * - They expire.  The server reports no changes, so only this rule finds a row that an UPDATE has
 *	 made due, or that was committed after a row with a greater id.
 * - A search has found no row.  Only a full search can say that nothing is due.
 *
 * The search for the head of a partition key never jumps, so the rows of a key keep their order.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"
#include "client/driver/priority_walk.h"

#include <limits.h>

/* A worker without ranges passes this many priorities before it begins to remember them. */
#define FEW_PRIORITIES 32

/* A range lasts this many times as long as the walk that it saves, but at least SHORTEST_LIFE. */
#define RANGE_LIFE 10
#ifdef RUSTSTREAM_FAILPOINTS
#define SHORTEST_LIFE (getenv("RUSTSTREAM_KEEPS_RANGES") != NULL ? 3600 * RS_SECOND : RS_SECOND / 2)
#else
#define SHORTEST_LIFE (RS_SECOND / 2)
#endif

/* If a walk's statements take longer on average, it has probably waited for a lock. */
#define SLOWEST_STATEMENT (2 * RS_MILLISECOND)

/* The statements of RS_OP_NEW_DELAYS, and their columns. */
enum
{
	NEWEST_ID,
	NEW_ROWS
};

enum
{
	NEW_ID,
	NEW_DUE,
	NEW_COUNT
};

/* The consecutive delayed priorities that a walk has passed. */
typedef struct passed_range
{
	rs_priority_range range;
	int64_t due;      /* the earliest time of their rows */
	int count;        /* excludes those that the walk has jumped over */
	bool is_integral; /* all of them are integers */
} passed_range;

/* Read the rows that are newer than the ranges, and lower the ranges' earliest time to theirs. */
static bool
read_new_rows(rs_binding with, rs_arena *arena, rs_delayed_ranges *known)
{
	rs_rows result = {.arena = arena};
	rs_priority_range all = known->range[0];
	const rs_value *columns;

	for (int i = 1; i < known->count; i++)
	{
		all.after = MIN(all.after, known->range[i].after);
		all.last = MAX(all.last, known->range[i].last);
	}
	with.value[RS_PARAM_ID] = rs_integer(known->newest_id);
	with.value[RS_PARAM_LOWER_BOUND_PRIORITY] = rs_integer(all.after);
	with.value[RS_PARAM_PRIORITY] = rs_integer(all.last);
	if (!rs_run_one(&with, RS_OP_NEW_DELAYS, NEW_ROWS, &result))
		return false;
	columns = result.row[0];
	if (columns[NEW_ID].kind == RS_INTEGER)
		known->newest_id = columns[NEW_ID].integer;
	if (columns[NEW_COUNT].integer > 0)
		known->due = MIN(known->due, rs_peeked_time(&columns[NEW_DUE]));
	return true;
}

/* Forget the ranges if they have expired, or if one of their rows is due. */
static bool
check_ranges(rs_binding *with, rs_arena *arena, rs_delayed_ranges *known)
{
	if (rs_monotonic() >= known->expires_at)
		known->count = 0;
	if (known->count == 0)
		return true;
	if (!rs_bind_now(with) || !read_new_rows(*with, arena, known))
		return false;
	if (known->due <= with->now)
		known->count = 0;
	return true;
}

/* Move the walk to the end of the range that it has entered, if any. */
static void
jump_over_range(rs_priority_walk *walk, rs_delayed_ranges *known)
{
	for (int i = 0; i < known->count && walk->priority.kind == RS_INTEGER; i++)
	{
		const rs_priority_range *range = &known->range[i];

		if (range->after <= walk->priority.integer && walk->priority.integer < range->last)
		{
			rs_walk_after(walk, rs_integer(range->last));
			known->has_jumped = true;
		}
	}
}

/* Walk to the next priority with a due row, but pass at most "most" others.  known may be NULL. */
static bool
pass_priorities(rs_binding *with, rs_priority_walk *walk, rs_delayed_ranges *known, int most,
				passed_range *passed)
{
	bool has_start = walk->priority.kind == RS_INTEGER;

	*passed = (passed_range){
		.range.after = walk->priority.integer, .due = INT64_MAX, .is_integral = true};
	while (passed->count < most)
	{
		if (known != NULL)
			jump_over_range(walk, known);
		if (!rs_next_priority(with, walk) || !rs_bind_now(with))
			return false;
		if (walk->is_over || walk->priority.kind == RS_NULL || walk->due <= with->now)
			break;
		if (!has_start)
			passed->range.after = walk->priority.integer;
		has_start = true;
		passed->range.last = walk->priority.integer;
		passed->is_integral &= walk->priority.kind == RS_INTEGER;
		passed->due = MIN(passed->due, walk->due);
		passed->count++;
	}
	return true;
}

static void
remember_range(rs_delayed_ranges *known, const passed_range *passed, int64_t duration)
{
	if (passed->count < FEW_PRIORITIES / 2 || !passed->is_integral ||
		known->count == RS_COUNT_OF(known->range))
		return;
	if (known->count == 0)
	{
		known->due = INT64_MAX;
		known->expires_at = rs_monotonic() + SHORTEST_LIFE;
	}
	known->range[known->count++] = passed->range;
	known->due = MIN(known->due, passed->due);
	known->expires_at = MAX(known->expires_at, rs_monotonic() + RANGE_LIFE * duration);
}

/* Walk to the next priority with a due row.  Use the known ranges, and add a new one. */
static bool
walk_with_ranges(rs_binding *with, rs_priority_walk *walk, rs_arena *arena)
{
	rs_delayed_ranges *known = &with->plan->delayed;
	int64_t began = rs_monotonic();
	passed_range passed;

	if (!check_ranges(with, arena, known))
		return false;
	if (known->count == 0)
	{
		rs_rows newest = {.arena = arena};

		if (!pass_priorities(with, walk, NULL, FEW_PRIORITIES, &passed))
			return false;
		if (passed.count < FEW_PRIORITIES)
			return true;
		if (!rs_run_one(with, RS_OP_NEW_DELAYS, NEWEST_ID, &newest))
			return false;
		if (!passed.is_integral || newest.row[0][NEW_ID].kind != RS_INTEGER)
			return pass_priorities(with, walk, NULL, INT_MAX, &passed);
		/* The walk must see all rows up to that id, so begin again. */
		known->newest_id = newest.row[0][NEW_ID].integer;
		rs_walk_after(walk, rs_integer(passed.range.after));
	}
	if (!pass_priorities(with, walk, known, INT_MAX, &passed))
		return false;
	remember_range(known, &passed,
				   MIN(rs_monotonic() - began, walk->statements * SLOWEST_STATEMENT));
	return true;
}

/*
 * Append the first priority after :priority that has a due row, if there is one.  If :priority is
 * NULL, begin with the first one.  An exact search does not jump.
 */
bool
rs_mysql_find_due_priority(rs_binding *with, bool is_exact, rs_rows *found)
{
	rs_priority_walk walk = {.priority = with->value[RS_PARAM_PRIORITY]};
	passed_range passed;
	bool done;

	if (is_exact)
		done = pass_priorities(with, &walk, NULL, INT_MAX, &passed);
	else
		done = walk_with_ranges(with, &walk, found->arena);
	if (done && !walk.is_over)
		done = rs_receive_row(with->session, found, &walk.priority, 1);
	with->plan->cursor.empty_priorities += MAX(walk.statements - 1, 0);
	rs_end_walk(&walk);
	return done;
}
