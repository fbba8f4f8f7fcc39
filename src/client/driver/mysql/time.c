/*-------------------------------------------------------------------------
 *
 * time.c
 *	  The driver for MySQL and MariaDB: the clock and time zones.
 *
 * A session keeps the server's time zone, because handlers, triggers and defaults write the
 * application's times.  Our parameters are in UTC, and so is a DATETIME column that has a role.
 *
 * The server compares and writes a TIMESTAMP as a local time, which is ambiguous in the hour that
 * repeats.  So a statement on such a column runs with the zone's current offset in place of the
 * zone.  Each time then has one spelling, and CURRENT_TIMESTAMP is still the local time.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/mysql/internal.h"

/* For how long our own clock may advance a reading of the server's clock. */
#define CLOCK_LIFETIME RS_SECOND

/* Write "YYYY-MM-DD HH:MM:SS.ffffff".  A token is rounded up, so that no lease gets shorter. */
rs_time_text
rs_mysql_format_time(int64_t time, bool is_token)
{
	const size_t length = strlen("YYYY-MM-DD HH:MM:SS");
	int64_t fraction = (time % RS_SECOND + RS_SECOND) % RS_SECOND;
	rs_time_text result;

	if (is_token)
		time += RS_SECOND - 1;
	rs_time_format(time, result.text);
	result.text[strlen("YYYY-MM-DD")] = ' ';
	result.text[length] = '\0';
	if (!is_token)
		(void) snprintf(result.text + length, sizeof(result.text) - length, ".%06d",
						(int) fraction);
	return result;
}

/* Return true if the columns of RS_MYSQL_CLOCK differ too much to trust the first. */
static bool
is_stopped(int64_t running, int64_t of_statement)
{
	return llabs(running - of_statement) > RS_SECOND;
}

/*
 * Keep the columns of RS_MYSQL_CLOCK, which another query has returned as text.  They save the next
 * rs_mysql_now a round trip.  That time lags by the latency of the answer, so a later claim could
 * miss a new task.  Therefore a commit or rollback discards the reading.  If a reset revives it,
 * clock_lags makes the claim search again before it gives up (claim.c).
 */
void
rs_mysql_note_clock(rs_session *base, const rs_value *columns)
{
	rs_mysql_session *session = rs_mysql_of(base);

	session->has_clock = session->clock_lags = false;
	if (columns[0].kind == RS_NULL)
		return;
	session->clock = strtoll(columns[0].text, NULL, 10);
	session->clock_read_at = rs_monotonic();
	session->has_clock = !is_stopped(session->clock, strtoll(columns[1].text, NULL, 10));
}

/*
 * Read the running clock.  A handler can stop UTC_TIMESTAMP and NOW by setting "timestamp".
 * SYSDATE keeps running, but it is a local time.  So trust it only for a small correction.
 */
static bool
read_clock(rs_session *base, int64_t *result)
{
	static const char corrected[] = "SELECT " RS_MYSQL_CLOCK " LIMIT 1";
	rs_arena arena = {0};
	rs_rows times = {.arena = &arena};
	bool done = rs_execute(base, &times, corrected, NULL, 0);

	*result = base->number;
	if (done && is_stopped(*result, times.row[0][1].integer))
	{
		done = rs_mysql_run(base, "SET timestamp = DEFAULT") &&
			   rs_execute(base, &times, corrected, NULL, 0);
		if (done)
			*result = times.row[1][1].integer;
	}
	rs_arena_free(&arena);
	return done;
}

bool
rs_mysql_now(rs_session *base, int64_t *result)
{
	rs_mysql_session *session = rs_mysql_of(base);
	int64_t age = rs_monotonic() - session->clock_read_at;

	if (!session->has_clock || age > CLOCK_LIFETIME)
		return read_clock(base, result);
	session->has_clock = false;
	*result = session->clock + age;
	return true;
}

/* The result has whole seconds, like the time of a schedule's run. */
bool
rs_mysql_to_local_time(rs_session *base, rs_arena *arena, rs_value *time)
{
	static const char query[] =
		"SELECT CONVERT_TZ(CAST(? AS DATETIME), '+00:00', @@time_zone) LIMIT 1";
	rs_rows local = {.arena = arena};

	if (!rs_query(base, &local, query, time, 1))
		return false;
	*time = local.row[0][0];
	return true;
}

/* Execute a statement, with a fixed offset from UTC if it needs one. */
bool
rs_mysql_execute_in_zone(rs_session *base, void **prepared, rs_sql sql, const rs_value *values,
						 int count, rs_rows *rows)
{
	static const char fix_offset[] = "SET @ruststream_zone = @@time_zone,"
									 " time_zone = CONCAT(IF(NOW() < UTC_TIMESTAMP(), '', '+'),"
									 " TIME_FORMAT(TIMEDIFF(NOW(), UTC_TIMESTAMP()), '%H:%i'))";
	bool done;

	if (rs_mysql_of(base)->has_fixed_offset || !sql.uses_session_offset)
		return rs_mysql_execute(base, prepared, sql.text, values, count, rows);
	if (!rs_mysql_defer(base, fix_offset))
		return false;
	done = rs_mysql_execute(base, prepared, sql.text, values, count, rows);
	if (rs_mysql_defer(base, "SET time_zone = @ruststream_zone"))
		return done;
	rs_mysql_of(base)->needs_set_up = true;
	return false;
}
