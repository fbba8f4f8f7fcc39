/*-------------------------------------------------------------------------
 *
 * schedule.h
 *	  Times as text, the calendar, and schedules.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CORE_SCHEDULE_H
#define RUSTSTREAM_CORE_SCHEDULE_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* ------------------------------------------------------------------- time.c */

/*
 * Times are microseconds since 1970-01-01 00:00 UTC. In SQLite they are text,
 * "YYYY-MM-DDTHH:MM:SS+00:00" or "YYYY-MM-DDTHH:MM:SS.fff+00:00", so that their order as text is
 * their order in time.  They are rounded down to milliseconds, and have no fraction if it is
 * zero.
 */
#define RS_TIME_SIZE 30

/*
 * Write a time as NUL-terminated text.  Times outside the years 0 to 9999 are clamped to that
 * range.
 */
extern void rs_time_format(int64_t time, char buffer[RS_TIME_SIZE]);

/*
 * Parse a time in the format above.  The fraction may have up to nine digits, but digits beyond
 * microseconds are ignored.  Any offset or "Z" is accepted, and a missing offset means UTC.  A
 * space may replace the "T".  Return false without changing *result for any other text.
 */
extern bool rs_time_parse(const char *text, size_t length, int64_t *result);

/* A day of the proleptic Gregorian calendar. */
typedef struct rs_date
{
	int64_t year;
	int64_t month; /* 1 to 12 */
	int64_t day;   /* 1 to 31 */
} rs_date;

/* Convert a number of days since 1970-01-01 to a date. */
extern rs_date rs_date_of_days(int64_t days);
extern int64_t rs_days_in_month(int64_t year, int64_t month);

/* --------------------------------------------------------------- schedule.c */

/*
 * The times at which a task comes due: a cron expression or an interval.  Each cron field is a bit
 * mask, in which bit n is set if the value n matches.  All times are seconds since 1970-01-01
 * 00:00, either in UTC or in the local time of a zone.
 */
typedef struct rs_schedule
{
	int64_t interval; /* seconds; 0: the fields below apply */
	uint64_t minutes;
	uint32_t hours;
	uint32_t days; /* bit 0: the last day of the month */
	uint32_t months;
	uint32_t weekdays; /* Sunday is 0 */
	bool either_day;   /* true: "days" or "weekdays" must match; false: both must match */
} rs_schedule;

/* The invalid part of a schedule's text, and a sentence that describes the valid values. */
typedef struct rs_schedule_problem
{
	const char *part;
	size_t length;
	const char *text;
} rs_schedule_problem;

/* Parse a duration such as "5m", "1.5 h" or "1h30min", for a schedule or for an option. */
extern bool rs_duration_parse(const char *text, double *milliseconds, rs_schedule_problem *problem);

/* Parse a schedule.  Return false and set *problem if it is invalid or never comes due. */
extern bool rs_schedule_parse(const char *text, rs_schedule *schedule,
							  rs_schedule_problem *problem);

/*
 * A time zone of the database.  If the clocks skip a local time, to_utc moves it forward by the
 * length of the gap.  If a local time occurs twice, to_utc returns the later time.
 */
typedef struct rs_zone
{
	int64_t (*to_local)(const struct rs_zone *zone, int64_t time);
	int64_t (*to_utc)(const struct rs_zone *zone, int64_t local);
} rs_zone;

/* Return the schedule's first time after a given time.  Both times are UTC. */
extern int64_t rs_schedule_next(const rs_schedule *schedule, const rs_zone *zone, int64_t after);

#endif /* RUSTSTREAM_CORE_SCHEDULE_H */
