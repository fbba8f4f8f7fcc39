/*-------------------------------------------------------------------------
 *
 * history.c
 *	  The deliveries of each subscription in the last hour, minute by minute.
 *
 * The database has only cumulative counters.  The difference between two samples is added to the
 * minute of the second sample, so the chart begins when the program starts.
 *
 * A view also has its highest sampled lag in each minute, and its busy share at the minute's end.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include <stdlib.h>
#include <string.h>

#define MINUTES 60

/* The shortest interval over which the rate is measured. */
#define RATE_SECONDS 5

/* A counter's last sample, and its increase in each recent minute. */
typedef struct growth
{
	json_int_t last;
	json_int_t minutes[MINUTES]; /* by the minute modulo MINUTES */
} growth;

typedef struct series
{
	char *name;
	time_t minute; /* of the last sample */
	growth delivered;
	growth failed;
	double lag[MINUTES]; /* in seconds, by the minute modulo MINUTES */
	double busy[MINUTES];
	time_t rate_since; /* the start of the current interval; rate_from is the count at that time */
	json_int_t rate_from;
	double rate; /* of the previous interval */
} series;

struct history
{
	series *all;
	size_t count;
	time_t since; /* the time of the first sample, or 0 */
};

history *
history_create(void)
{
	return calloc(1, sizeof(history));
}

void
history_free(history *all)
{
	if (all == NULL)
		return;
	for (size_t i = 0; i < all->count; i++)
		free(all->all[i].name);
	free(all->all);
	free(all);
}

/* Find a subscription's series, or start one with these counters.  NULL: out of memory. */
static series *
find_series(history *all, const char *name, time_t now, json_int_t delivered, json_int_t failed)
{
	series *larger;
	series *found;

	for (size_t i = 0; i < all->count; i++)
	{
		if (strcmp(all->all[i].name, name) == 0)
			return &all->all[i];
	}
	larger = realloc(all->all, (all->count + 1) * sizeof(series));
	if (larger == NULL)
		return NULL;
	all->all = larger;
	found = &larger[all->count];
	*found = (series){.name = strdup(name),
					  .minute = now / 60,
					  .delivered = {.last = delivered},
					  .failed = {.last = failed},
					  .rate_since = now,
					  .rate_from = delivered + failed};
	if (found->name == NULL)
		return NULL;
	all->count++;
	return found;
}

/* Add the counter's increase since the last sample to the current minute. */
static void
add_sample(growth *counter, time_t minute, json_int_t now)
{
	/* A counter that was reset has begun again at 0. */
	if (now < counter->last)
		counter->last = 0;
	counter->minutes[minute % MINUTES] += now - counter->last;
	counter->last = now;
}

/* Clear the minutes that have begun since the last sample. */
static void
advance(series *one, time_t minute)
{
	/* The system's clock may have been set back. */
	if (minute < one->minute || minute - one->minute > MINUTES)
		one->minute = minute - MINUTES;
	while (one->minute < minute)
	{
		one->minute++;
		one->delivered.minutes[one->minute % MINUTES] = 0;
		one->failed.minutes[one->minute % MINUTES] = 0;
		one->lag[one->minute % MINUTES] = 0;
		one->busy[one->minute % MINUTES] = 0;
	}
}

/* Compute the deliveries per second, for databases that do not report a rate. */
static double
measure_rate(series *one, time_t now)
{
	json_int_t done = one->delivered.last + one->failed.last;

	if (now - one->rate_since >= RATE_SECONDS || now < one->rate_since || done < one->rate_from)
	{
		one->rate = 0;
		if (now > one->rate_since && done > one->rate_from)
			one->rate = (double) (done - one->rate_from) / (double) (now - one->rate_since);
		one->rate_since = now;
		one->rate_from = done;
	}
	return one->rate;
}

/* Return the minutes as an array that ends with the current one. */
static json_t *
minutes_array(const growth *counter, time_t minute)
{
	json_t *result = json_array();

	for (time_t i = minute + 1; i <= minute + MINUTES; i++)
		json_array_append_new(result, json_integer(counter->minutes[i % MINUTES]));
	return result;
}

/* Record the lag and the busy share of a view, and add their history to its row. */
static void
sample_view(series *one, json_t *row)
{
	double lag = json_number_value(json_object_get(row, "lag"));
	json_t *lags = json_array();
	json_t *shares = json_array();

	if (lag > one->lag[one->minute % MINUTES])
		one->lag[one->minute % MINUTES] = lag;
	one->busy[one->minute % MINUTES] = json_number_value(json_object_get(row, "busy"));
	for (time_t i = one->minute + 1; i <= one->minute + MINUTES; i++)
	{
		json_array_append_new(lags, json_real(one->lag[i % MINUTES]));
		json_array_append_new(shares, json_real(one->busy[i % MINUTES]));
	}
	json_object_set_new(row, "lag_by_minute", lags);
	json_object_set_new(row, "busy_by_minute", shares);
}

/* Free the series of subscriptions that have not appeared for an hour. */
static void
prune(history *all, time_t minute)
{
	for (size_t i = all->count; i-- > 0;)
	{
		if (minute - all->all[i].minute <= MINUTES)
			continue;
		free(all->all[i].name);
		all->all[i] = all->all[--all->count];
	}
}

void
history_add(history *all, json_t *overview, time_t now)
{
	time_t minute = now / 60;
	size_t i;
	json_t *row;

	if (all->since == 0)
		all->since = now;
	json_object_set_new(overview, "recorded_seconds", json_integer(now - all->since));
	prune(all, minute);
	json_array_foreach(json_object_get(overview, "subscriptions"), i, row)
	{
		json_int_t delivered = json_integer_value(json_object_get(row, "delivered"));
		json_int_t failed = json_integer_value(json_object_get(row, "failed"));
		series *one = find_series(all, text_of(row, "subscription"), now, delivered, failed);
		json_t *view = find_member(json_object_get(overview, "views"), "subscription",
								   text_of(row, "subscription"));

		if (one == NULL)
			return;
		advance(one, minute);
		add_sample(&one->delivered, minute, delivered);
		add_sample(&one->failed, minute, failed);
		if (!json_is_number(json_object_get(row, "rate")))
			json_object_set_new(row, "rate", json_real(measure_rate(one, now)));
		json_object_set_new(row, "delivered_by_minute", minutes_array(&one->delivered, minute));
		json_object_set_new(row, "failed_by_minute", minutes_array(&one->failed, minute));
		if (view != NULL)
			sample_view(one, view);
	}
}
