/*-------------------------------------------------------------------------
 *
 * cursor.c
 *	  The driver for MySQL and MariaDB: where a search begins while searches are slow.
 *
 * While an old snapshot such as a dump's is open, InnoDB keeps the index entries of finished tasks.
 * They lie in front of the waiting rows, so a full search has to pass all of them.  After slow
 * searches, a worker therefore begins at a cursor: the position of the row that it claimed last.
 *
 * A row can later appear in front of the cursor.  Two rules ensure that claims do not miss it:
 *
 * - A cursor expires after CURSOR_LIFE times the duration of the search that it saves.
 * - Only a full search can say that nothing is due.
 *
 * Queues with partition keys or FIFO groups have no cursor, so it cannot affect their order.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

#define CURSOR_LIFE 10

/* A search is slow if it takes this long, in addition to the round trips that it may need. */
#ifdef RUSTSTREAM_FAILPOINTS
#define SLOW_SEARCH (getenv("RUSTSTREAM_NO_CURSOR") != NULL ? 3600 * RS_SECOND : 3 * RS_MILLISECOND)
#else
#define SLOW_SEARCH (3 * RS_MILLISECOND)
#endif
#define SEARCH_TRIPS 8

/* The round trips that find a priority and read its due rows. */
#define PRIORITY_TRIPS 2

/* A busy machine delays some searches too, so a cursor is only set after losing this much time. */
#define TOLERATED_LOSS (100 * RS_MILLISECOND)

#define PINGS 3

/* The columns of RS_OP_POSITION, as parameters of RS_OP_CLAIM_FROM. */
static const rs_parameter position_parameters[RS_POSITION_COLUMNS] = {
	RS_PARAM_PRIORITY, RS_PARAM_LOWER_BOUND_DUE, RS_PARAM_ID};

/* Return true if the next search may begin at the cursor.  If so, bind the cursor's position. */
bool
rs_mysql_bind_cursor(rs_binding *with)
{
	const rs_cursor *cursor = &with->plan->cursor;

	if (!cursor->is_set || rs_monotonic() >= cursor->renewed_at + CURSOR_LIFE * cursor->saved)
		return false;
	for (int i = 0; i < RS_POSITION_COLUMNS; i++)
	{
		with->value[position_parameters[i]] = cursor->position[i];
		with->value[position_parameters[i]].text = cursor->texts[i];
	}
	return true;
}

/* Set the cursor to a claimed row.  Unset it if the row's position is too long to keep. */
static bool
set_cursor(rs_binding *with, const rs_rows *claimed)
{
	rs_cursor *cursor = &with->plan->cursor;
	rs_rows found = {.arena = claimed->arena};

	/* The next search includes the first row, in case this claim is rolled back. */
	with->value[RS_PARAM_ID] = claimed->row[0][RS_CLAIMED_ID];
	if (!rs_run(with, RS_OP_POSITION, &found))
		return false;
	cursor->is_set = false;
	if (found.count == 0)
		return true;
	for (int i = 0; i < RS_POSITION_COLUMNS; i++)
	{
		const rs_value *value = &found.row[0][i];

		if (value->length >= sizeof(cursor->texts[i]))
			return true;
		if (value->length > 0)
			memcpy(cursor->texts[i], value->text, value->length);
		cursor->texts[i][value->length] = '\0';
		cursor->position[i] = *value;
		cursor->position[i].text = NULL;
	}
	cursor->is_set = true;
	return true;
}

/*
 * Return the last search's duration, less the time that it may need for priorities with only
 * delayed tasks.  Each of them needs a search of its own, even if there are no finished tasks.
 */
static int64_t
without_empty_priorities(const rs_cursor *cursor, int64_t duration)
{
	int64_t per_priority = SLOW_SEARCH + PRIORITY_TRIPS * cursor->round_trip;

	return duration - cursor->empty_priorities * per_priority;
}

static bool
is_slow(const rs_cursor *cursor, int64_t duration)
{
	return duration >= SLOW_SEARCH + SEARCH_TRIPS * cursor->round_trip;
}

/*
 * Return the part of a search's duration that counts.  A search may have waited for a lock on the
 * table, and urgent tasks must not wait ten times as long.  Finished tasks slow down each search,
 * so a few searches suffice to learn their cost.
 */
static int64_t
counted_part(const rs_cursor *cursor, int64_t duration)
{
	return MIN(duration, cursor->lost + 2 * TOLERATED_LOSS);
}

/* Move the cursor, after a search that began there has claimed rows. */
bool
rs_mysql_advance_cursor(rs_binding *with, const rs_rows *claimed, int64_t duration)
{
	rs_cursor *cursor = &with->plan->cursor;
	int64_t priority = cursor->position[0].integer;

	if (!set_cursor(with, claimed))
		return false;
	duration = without_empty_priorities(cursor, duration);
	/*
	 * Each priority has its own finished tasks, so the cursor may now save a longer search.  Do not
	 * add up these searches, because with many priorities the cursor would never expire.
	 */
	if (cursor->position[0].integer != priority && is_slow(cursor, duration))
		cursor->saved = MAX(cursor->saved, counted_part(cursor, duration));
	return true;
}

/* Measure the distance of the server, which must not make searches count as slow. */
static bool
measure_round_trip(rs_session *base, rs_cursor *cursor)
{
	int64_t shortest = INT64_MAX;

	for (int i = 0; i < PINGS; i++)
	{
		int64_t began = rs_monotonic();
		int64_t duration;

		if (mysql_ping(rs_mysql_of(base)->db) != 0)
			return rs_mysql_fail(base, NULL);
		duration = rs_monotonic() - began;
		shortest = MIN(shortest, duration);
	}
	cursor->round_trip = shortest;
	return true;
}

/* Return true if the last search was slow for another reason than the server's distance. */
bool
rs_mysql_has_slow_searches(rs_session *base, rs_cursor *cursor)
{
	if (cursor->is_set)
		return true;
	/* If this fails, the next statement reports the lost connection. */
	if (is_slow(cursor, cursor->latest) && cursor->round_trip == 0)
		(void) measure_round_trip(base, cursor);
	return is_slow(cursor, cursor->latest);
}

/* Decide after a full search whether the next searches begin at a cursor, and for how long. */
bool
rs_mysql_renew_cursor(rs_binding *with, const rs_rows *claimed, int64_t duration)
{
	rs_cursor *cursor = &with->plan->cursor;
	int64_t lost = cursor->lost;

	if (lost >= TOLERATED_LOSS && cursor->round_trip == 0 &&
		!measure_round_trip(with->session, cursor))
		return false;
	duration = cursor->latest = without_empty_priorities(cursor, duration);
	if (!is_slow(cursor, duration))
	{
		/* Forget gradually, because a search that finds an urgent task is fast during a dump. */
		cursor->lost = MAX(lost - (1 + cursor->empty_priorities) * SLOW_SEARCH, 0);
		cursor->is_set = false;
		return true;
	}
	cursor->lost = MIN(lost, TOLERATED_LOSS) + counted_part(cursor, duration);
	if (lost < TOLERATED_LOSS)
		return true;
	/* Do not trust a single long search. */
	cursor->saved = MIN(duration, lost);
	cursor->renewed_at = rs_monotonic();
	return claimed->count == 0 || set_cursor(with, claimed);
}
