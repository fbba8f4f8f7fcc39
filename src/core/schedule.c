/*-------------------------------------------------------------------------
 *
 * schedule.c
 *	  Parses cron expressions and intervals, and computes the times at which
 *	  their tasks are due.
 *
 * A time zone can shift its clocks, so a local time may exist twice or never.
 * Two rules give each schedule the times that people expect:
 *
 * - If the expression includes every hour ("0-59/5 * * * *"), it means an interval.  Each real
 *   minute is tested by its local time, so the interval stays the same when the clocks are
 *   shifted, also by 30 minutes.
 * - Otherwise ("30 2 * * *") it means times of the day.  Each local time is converted to one real
 *   time, so it occurs exactly once, however the clocks are shifted.
 *
 * Twin: src/sql/plain/catalog/schedule_time.sql
 *
 *-------------------------------------------------------------------------
 */
#include "core.h"

#include <string.h>

#define MINUTE 60
#define HOUR 3600
#define DAY 86400

/* The longest shift for daylight saving time in any zone. */
#define LONGEST_SHIFT (3 * HOUR)

#define EVERY_HOUR 0xffffffu

/*
 * February 29 falls on a given weekday at least once in this many days, even around the year 2100.
 */
#define LONGEST_WAIT (41 * 366)

/* ------------------------------------------------------------------ parsing */

#define SPACES " \t\n\r\f\v"
#define DIGITS "0123456789"

typedef struct word
{
	const char *text;
	size_t length;
} word;

typedef struct field
{
	unsigned first;
	unsigned last;
	const char *names; /* three letters each, from the first value on; NULL: none */
	const char *problem;
} field;

/* The fields of a cron expression, in their order. */
enum
{
	MINUTES,
	HOURS,
	DAYS,
	MONTHS,
	WEEKDAYS,
	FIELDS
};

/* The day that stands for the last one of any month. */
#define LAST_DAY 0

static const field fields[FIELDS] = {
	{0, 59, NULL, "A minute is a number from 0 to 59."},
	{0, 23, NULL, "An hour is a number from 0 to 23."},
	{1, 31, NULL, "A day of the month is a number from 1 to 31, or L for the last day."},
	{1, 12, "janfebmaraprmayjunjulaugsepoctnovdec",
	 "A month is a number from 1 to 12, or a name such as jan."},
	{0, 7, "sunmontuewedthufrisat",
	 "A weekday is a number from 0 to 7, where 0 and 7 are Sunday, or a name such as mon."},
};

static const char general_problem[] =
	"A schedule has five fields (minute, hour, day of the month, month, weekday), such as "
	"\"30 3 * * *\", or is an interval such as \"30 s\".";

static const char interval_problem[] =
	"An interval is a whole number of seconds, between one second and 100 years.";

static bool
refuse(rs_schedule_problem *problem, word part, const char *text)
{
	*problem = (rs_schedule_problem){.part = part.text, .length = part.length, .text = text};
	return false;
}

static char
lower(char character)
{
	return character >= 'A' && character <= 'Z' ? (char) (character - 'A' + 'a') : character;
}

static bool
is_digit(char character)
{
	return character >= '0' && character <= '9';
}

static bool
is_letter(char character)
{
	return lower(character) >= 'a' && lower(character) <= 'z';
}

static bool
is_word(word given, const char *expected)
{
	if (given.length != strlen(expected))
		return false;
	for (size_t i = 0; i < given.length; i++)
	{
		if (lower(given.text[i]) != expected[i])
			return false;
	}
	return true;
}

/* Return the next word of *text, and advance *text past it.  The word ends at any separator. */
static word
take_word(const char **text, const char *separators)
{
	word result;

	*text += strspn(*text, SPACES);
	result = (word){.text = *text, .length = strcspn(*text, separators)};
	*text += result.length;
	return result;
}

/* Parse a word as a number.  Return false if it has other characters or too many digits. */
static bool
read_number(word given, int64_t *result)
{
	*result = 0;
	for (size_t i = 0; i < given.length; i++)
	{
		if (!is_digit(given.text[i]) || i == 9)
			return false;
		*result = *result * 10 + (given.text[i] - '0');
	}
	return given.length > 0;
}

static bool
read_value(word given, const field *of, unsigned *result)
{
	int64_t number;

	for (size_t i = 0; of->names != NULL && given.length == 3 && of->names[i] != '\0'; i += 3)
	{
		char name[4] = {of->names[i], of->names[i + 1], of->names[i + 2], '\0'};

		if (is_word(given, name))
		{
			*result = of->first + (unsigned) (i / 3);
			return true;
		}
	}
	if (!read_number(given, &number) || number < of->first || number > of->last)
		return false;
	*result = (unsigned) number;
	return true;
}

/* Read one item of a list: a value, a range or "*", each perhaps with a step. */
static bool
read_item(word item, const field *of, uint64_t *bits, rs_schedule_problem *problem)
{
	const char *slash = memchr(item.text, '/', item.length);
	word range = {.text = item.text, .length = slash ? (size_t) (slash - item.text) : item.length};
	const char *dash = memchr(range.text, '-', range.length);
	word from = {.text = range.text, .length = dash ? (size_t) (dash - range.text) : range.length};
	unsigned first = of->first;
	unsigned last = of->last;
	int64_t step = 1;

	if (of == &fields[DAYS] && (is_word(item, "l") || is_word(item, "$")))
	{
		*bits |= UINT64_C(1) << LAST_DAY;
		return true;
	}
	if (!is_word(range, "*"))
	{
		word to = from;

		if (dash != NULL)
			to = (word){.text = dash + 1, .length = range.length - from.length - 1};
		if (!read_value(from, of, &first))
			return refuse(problem, from, of->problem);
		if (!read_value(to, of, &last))
			return refuse(problem, to, of->problem);
		/* Sunday may end a range as well as begin it. */
		if (of == &fields[WEEKDAYS] && last == 0 && first > 0)
			last = 7;
		if (last < first)
			return refuse(problem, range, "A range begins with its smaller value.");
		if (slash != NULL && dash == NULL)
			last = of->last;
	}
	if (slash != NULL)
	{
		word given = {.text = slash + 1, .length = item.length - range.length - 1};

		if (!read_number(given, &step) || step == 0)
			return refuse(problem, given, "A step is a positive number.");
	}
	for (int64_t value = first; value <= last; value += step)
		*bits |= UINT64_C(1) << value;
	return true;
}

static bool
read_field(word given, const field *of, uint64_t *bits, rs_schedule_problem *problem)
{
	const char *text = given.text;

	*bits = 0;
	for (;;)
	{
		size_t rest = given.length - (size_t) (text - given.text);
		const char *comma = memchr(text, ',', rest);
		word item = {.text = text, .length = comma ? (size_t) (comma - text) : rest};

		if (!read_item(item, of, bits, problem))
		{
			/* A message cannot show an empty part, so blame the whole field. */
			if (problem->length == 0)
				return refuse(problem, given, of->problem);
			return false;
		}
		if (comma == NULL)
			return true;
		text = comma + 1;
	}
}

/* Return the fields for a name such as "@daily", or NULL if it is not such a name. */
static const char *
find_nickname(word given)
{
	static const char *const names[][2] = {
		{"@yearly", "0 0 1 1 *"}, {"@annually", "0 0 1 1 *"}, {"@monthly", "0 0 1 * *"},
		{"@weekly", "0 0 * * 0"}, {"@daily", "0 0 * * *"},    {"@midnight", "0 0 * * *"},
		{"@hourly", "0 * * * *"},
	};

	for (size_t i = 0; i < sizeof(names) / sizeof(names[0]); i++)
	{
		if (is_word(given, names[i][0]))
			return names[i][1];
	}
	return NULL;
}

/* Return the length of a unit in milliseconds, or 0 if the word is not a unit. */
static double
length_of_unit(word given)
{
	static const struct
	{
		const char *names[6]; /* NULL ends the list */
		double length;
	} units[] = {
		{{"ms"}, 1},
		{{"s", "sec", "secs", "second", "seconds"}, 1000},
		{{"m", "min", "mins", "minute", "minutes"}, 1000 * MINUTE},
		{{"h", "hr", "hrs", "hour", "hours"}, 1000 * HOUR},
		{{"d", "day", "days"}, 1000 * DAY},
		{{"w", "week", "weeks"}, 1000 * 7 * DAY},
	};

	/* Other tools take "M" for months, so a retention of "6M" must not mean six minutes. */
	if (given.length == 1 && given.text[0] == 'M')
		return 0;
	for (size_t i = 0; i < sizeof(units) / sizeof(units[0]); i++)
	{
		for (const char *const *name = units[i].names; *name != NULL; name++)
		{
			if (is_word(given, *name))
				return units[i].length;
		}
	}
	return 0;
}

/* Multiply a unit by a number such as "1.5".  Divide last, so that a whole result is exact. */
static double
multiply(word number, double unit)
{
	double digits = 0;
	double divisor = 1;
	bool is_fraction = false;

	for (size_t i = 0; i < number.length; i++)
	{
		if (number.text[i] == '.')
			is_fraction = true;
		else
		{
			digits = digits * 10 + (number.text[i] - '0');
			divisor *= is_fraction ? 10 : 1;
		}
	}
	return digits * unit / divisor;
}

/* Return the number at the beginning of a text, such as "5", "1.5" or ".5".  It may be empty. */
static word
first_number(const char *text)
{
	size_t length = strspn(text, DIGITS);

	if (text[length] == '.' && is_digit(text[length + 1]))
		length += 1 + strspn(text + length + 1, DIGITS);
	return (word){.text = text, .length = length};
}

bool
rs_duration_parse(const char *text, double *milliseconds, rs_schedule_problem *problem)
{
	*milliseconds = 0;
	do
	{
		word number = first_number(text + strspn(text, SPACES));
		word unit;

		text = number.text + number.length;
		if (number.length == 0)
			return refuse(problem, take_word(&text, SPACES), general_problem);
		unit = take_word(&text, SPACES DIGITS);
		if (length_of_unit(unit) == 0)
			return refuse(problem, unit.length > 0 ? unit : number,
						  "The units of an interval are s, min, h, day and week.");
		*milliseconds += multiply(number, length_of_unit(unit));
	} while (text[strspn(text, SPACES)] != '\0');
	return true;
}

static bool
parse_interval(word whole, rs_schedule *schedule, rs_schedule_problem *problem)
{
	double milliseconds;

	if (!rs_duration_parse(whole.text, &milliseconds, problem))
		return false;
	if (milliseconds >= 1000 && milliseconds <= 36500.0 * DAY * 1000)
		schedule->interval = (int64_t) (milliseconds / 1000);
	if (schedule->interval == 0 || (double) schedule->interval * 1000 != milliseconds)
		return refuse(problem, whole, interval_problem);
	return true;
}

/*
 * Return true if the text begins with a number and a letter.  A cron expression never does,
 * because its first two fields have no letters.
 */
static bool
is_interval(const char *text)
{
	word number = first_number(text + strspn(text, SPACES));

	text = number.text + number.length;
	return number.length > 0 && is_letter(text[strspn(text, SPACES)]);
}

static bool find_match(const rs_schedule *schedule, int64_t after, int64_t *result);

bool
rs_schedule_parse(const char *text, rs_schedule *schedule, rs_schedule_problem *problem)
{
	word whole = {.text = text, .length = strlen(text)};
	const char *rest = text;
	word first = take_word(&rest, SPACES);
	word given[FIELDS];
	uint64_t bits[FIELDS];
	bool is_star[FIELDS];
	int64_t ignored;

	*schedule = (rs_schedule){0};
	if (is_interval(text))
		return parse_interval(whole, schedule, problem);
	if (first.length > 0 && first.text[0] == '@')
	{
		const char *meaning = find_nickname(first);

		if (meaning == NULL || rest[strspn(rest, SPACES)] != '\0')
			return refuse(problem, whole,
						  "The names are @yearly, @monthly, @weekly, @daily and @hourly.");
		text = meaning;
	}

	for (int i = 0; i < FIELDS; i++)
	{
		given[i] = take_word(&text, SPACES);
		if (given[i].length == 0)
			return refuse(problem, whole, general_problem);
		is_star[i] = given[i].text[0] == '*';
	}
	if (text[strspn(text, SPACES)] != '\0')
		return refuse(problem, whole, general_problem);
	for (int i = 0; i < FIELDS; i++)
	{
		if (!read_field(given[i], &fields[i], &bits[i], problem))
			return false;
	}

	schedule->minutes = bits[MINUTES];
	schedule->hours = (uint32_t) bits[HOURS];
	schedule->days = (uint32_t) bits[DAYS];
	schedule->months = (uint32_t) bits[MONTHS];
	/* Both 0 and 7 mean Sunday. */
	schedule->weekdays = (uint32_t) (bits[WEEKDAYS] | bits[WEEKDAYS] >> 7);
	/* As in Vixie cron, only the first character counts, even if a step follows the star. */
	schedule->either_day = !is_star[DAYS] && !is_star[WEEKDAYS];
	if (!find_match(schedule, 0, &ignored))
		return refuse(problem, whole, "No month has such a day.");
	return true;
}

/* -------------------------------------------------------------------- times */

static int64_t
floor_to(int64_t time, int64_t unit)
{
	int64_t rest = time % unit;

	return time - (rest < 0 ? rest + unit : rest);
}

static bool
has_bit(uint64_t bits, int64_t number)
{
	return (bits >> number & 1) != 0;
}

static bool
matches_day(const rs_schedule *schedule, int64_t day)
{
	rs_date date = rs_date_of_days(day);
	bool is_last = date.day == rs_days_in_month(date.year, date.month);
	bool fits_month =
		has_bit(schedule->days, date.day) || (is_last && has_bit(schedule->days, LAST_DAY));
	/* 1970-01-01 was a Thursday. */
	bool fits_week = has_bit(schedule->weekdays, ((day + 4) % 7 + 7) % 7);

	if (!has_bit(schedule->months, date.month))
		return false;
	if (schedule->either_day)
		return fits_month || fits_week;
	return fits_month && fits_week;
}

static bool
matches_minute(const rs_schedule *schedule, int64_t second_of_day)
{
	return has_bit(schedule->hours, second_of_day / HOUR) &&
		   has_bit(schedule->minutes, second_of_day % HOUR / MINUTE);
}

/* Find the first matching local time after a given one.  Return false if there is none. */
static bool
find_match(const rs_schedule *schedule, int64_t after, int64_t *result)
{
	int64_t time = floor_to(after, MINUTE) + MINUTE;

	for (int i = 0; i < LONGEST_WAIT; i++)
	{
		int64_t day = floor_to(time, DAY);

		for (; time < day + DAY && matches_day(schedule, day / DAY); time += MINUTE)
		{
			if (matches_minute(schedule, time - day))
			{
				*result = time;
				return true;
			}
		}
		time = day + DAY;
	}
	return false;
}

/* The same for a schedule that has been parsed, and so has a match. */
static int64_t
next_match(const rs_schedule *schedule, int64_t after)
{
	int64_t result = after;

	(void) find_match(schedule, after, &result);
	return result;
}

/* Test the local time of each real minute. */
static int64_t
next_of_every_hour(const rs_schedule *schedule, const rs_zone *zone, int64_t after)
{
	int64_t time = floor_to(after, MINUTE) + MINUTE;

	for (;;)
	{
		int64_t day_begins;

		for (int64_t end = time + LONGEST_SHIFT; time < end; time += MINUTE)
		{
			int64_t local = zone->to_local(zone, time);
			int64_t day = floor_to(local, DAY);

			if (matches_minute(schedule, local - day) && matches_day(schedule, day / DAY))
				return time;
		}
		/*
		 * No minute matched, although the schedule includes every hour.  So this day does not
		 * match.  Continue shortly before the next matching day.
		 */
		day_begins = zone->to_utc(zone, next_match(schedule, zone->to_local(zone, time)));
		if (time < day_begins - LONGEST_SHIFT)
			time = day_begins - LONGEST_SHIFT;
	}
}

/*
 * Convert the matching local times, and return the first result after the given time.
 *
 * Near a shift, local times can have a different order than real times.  So the search starts
 * before the given time and continues as long as a later local time may be an earlier real time.
 */
static int64_t
next_of_some_hours(const rs_schedule *schedule, const rs_zone *zone, int64_t after)
{
	int64_t before = zone->to_local(zone, after - LONGEST_SHIFT);
	int64_t behind = zone->to_local(zone, after + LONGEST_SHIFT);
	bool is_shifted = behind - before != 2 * LONGEST_SHIFT;
	int64_t local = is_shifted ? before : before + LONGEST_SHIFT;
	int64_t result = after;

	do
	{
		int64_t time;

		local = next_match(schedule, local);
		time = zone->to_utc(zone, local);
		if (time > after && (result == after || time < result))
			result = time;
	} while (result == after || local < zone->to_local(zone, result));
	return result;
}

int64_t
rs_schedule_next(const rs_schedule *schedule, const rs_zone *zone, int64_t after)
{
	if (schedule->interval > 0)
		return floor_to(after, schedule->interval) + schedule->interval;
	if (schedule->hours == EVERY_HOUR)
		return next_of_every_hour(schedule, zone, after);
	return next_of_some_hours(schedule, zone, after);
}
