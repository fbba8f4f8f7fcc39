/*-------------------------------------------------------------------------
 *
 * metrics.c
 *	  The metrics of an overview in OpenMetrics format.
 *
 * https://github.com/prometheus/OpenMetrics defines the format.  The samples of a metric must be
 * adjacent, so the outer loop is over metrics and the inner loop over subscriptions.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/serve/serve.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

typedef struct sample
{
	const char *key; /* in the overview */
	const char *label;
} sample;

typedef struct metric
{
	const char *name;
	const char *type;
	const char *help;
	const char *label; /* distinguishes its samples; NULL if it has only one */
	sample samples[6];
} metric;

static const metric metrics[] = {
	{"ruststream_healthy",
	 "gauge",
	 "Whether the subscription can deliver. Failing, stalled, locked and unknown are not healthy, "
	 "but paused, behind and degraded are.",
	 NULL,
	 {{"healthy", NULL}}},
	{"ruststream_behind",
	 "gauge",
	 "Whether the state is behind, because due tasks wait too long.",
	 NULL,
	 {{"behind", NULL}}},
	{"ruststream_degraded",
	 "gauge",
	 "Whether the state is degraded, because a task is dead or keeps failing.",
	 NULL,
	 {{"degraded", NULL}}},
	{"ruststream_tasks_capped",
	 "gauge",
	 "Whether there may be more tasks than ruststream_tasks counts.",
	 NULL,
	 {{"capped", NULL}}},
	{"ruststream_tasks",
	 "gauge",
	 "Tasks in the queue. Counting stops at 10000.",
	 "state",
	 {{"ready", "ready"}, {"waiting", "waiting"}, {"running", "running"}, {"dead", "dead"}}},
	{"ruststream_oldest_task_seconds",
	 "gauge",
	 "How long the oldest task has been due, or the age of the oldest unhandled change.",
	 NULL,
	 {{"oldest", NULL}}},
	{"ruststream_max_wait_seconds",
	 "gauge",
	 "How long a due task may wait: the setting max_wait, plus the rest of an idle worker.",
	 NULL,
	 {{"max_wait", NULL}}},
	{"ruststream_last_periodic_refresh_timestamp_seconds",
	 "gauge",
	 "The Unix time of the last periodic refresh of a derived table.",
	 NULL,
	 {{"last_periodic_refresh", NULL}}},
	{"ruststream_progress",
	 "gauge",
	 "The part of a backfill or refresh that is done, from 0 to 1.",
	 NULL,
	 {{"progress", NULL}}},
	{"ruststream_time_left_seconds",
	 "gauge",
	 "The estimated time until a backfill or refresh is done.",
	 NULL,
	 {{"time_left", NULL}}},
	{"ruststream_waiting_seconds",
	 "summary",
	 "How long due tasks have waited in the last minutes.",
	 "quantile",
	 {{"waiting_p50", "0.5"}, {"waiting_p95", "0.95"}, {"waiting_p99", "0.99"}}},
	{"ruststream_running_seconds",
	 "summary",
	 "How long the handler has run in the last minutes.",
	 "quantile",
	 {{"running_p50", "0.5"}, {"running_p95", "0.95"}, {"running_p99", "0.99"}}},
	{"ruststream_workers",
	 "gauge",
	 "Workers that serve the subscription now.",
	 NULL,
	 {{"workers", NULL}}},
	{"ruststream_deliveries",
	 "counter",
	 "Finished deliveries by their outcome.",
	 "outcome",
	 {{"acked", "ack"},
	  {"retried", "retry"},
	  {"delayed", "retry_after"},
	  {"discarded", "discard"},
	  {"dead_lettered", "dead_letter"}}},
	{"ruststream_failures",
	 "counter",
	 "Deliveries that ended with an error.",
	 NULL,
	 {{"failed", NULL}}},
	{"ruststream_transient_failures",
	 "counter",
	 "Deliveries that were repeated after a deadlock or a serialization failure.",
	 NULL,
	 {{"transient", NULL}}},
	{"ruststream_lost_leases",
	 "counter",
	 "Deliveries that were undone because their lease had been lost.",
	 NULL,
	 {{"lease_lost", NULL}}},
	{"ruststream_two_phase_deliveries",
	 "counter",
	 "Deliveries that were committed in two phases, because they wrote to another node of Citus.",
	 NULL,
	 {{"two_phase", NULL}}},
};

static const metric view_metrics[] = {
	{"ruststream_view_lag_seconds",
	 "gauge",
	 "The age of the oldest change that a derived table lacks.",
	 NULL,
	 {{"lag", NULL}}},
	{"ruststream_view_busy_ratio",
	 "gauge",
	 "The share of the last minute that the runs of a derived table took.",
	 NULL,
	 {{"busy", NULL}}},
	{"ruststream_view_runs", "counter", "Runs of a derived table.", NULL, {{"runs", NULL}}},
	{"ruststream_view_full_refreshes",
	 "counter",
	 "Computations of the whole view.",
	 NULL,
	 {{"full_refreshes", NULL}}},
	{"ruststream_view_changes",
	 "counter",
	 "Recorded rows that runs have read.",
	 NULL,
	 {{"changes", NULL}}},
	{"ruststream_view_rows_written",
	 "counter",
	 "Rows that runs have inserted, updated or deleted.",
	 NULL,
	 {{"rows_written", NULL}}},
	{"ruststream_view_time_seconds",
	 "counter",
	 "The elapsed time of all runs.",
	 NULL,
	 {{"total_time", NULL}}},
};

static const metric function_tasks = {
	"ruststream_function_tasks",
	"gauge",
	"Tasks of a Python function. Failing tasks are also ready, waiting or running.",
	"state",
	{{"ready", "ready"},
	 {"waiting", "waiting"},
	 {"running", "running"},
	 {"dead", "dead"},
	 {"failing", "failing"}}};

static const metric unsubscribed_tasks = {
	"ruststream_unsubscribed_tasks",
	"gauge",
	"Tasks in a queue that has no subscription. Counting stops at 10000.",
	"state",
	{{"ready", "ready"}, {"waiting", "waiting"}}};

static void
print_label(FILE *out, const char *name, const char *value)
{
	fprintf(out, "%s=\"", name);
	/* To Prometheus, an empty label is a missing one. */
	for (; value != NULL && *value != '\0'; value++)
	{
		if (*value == '\n')
			fputs("\\n", out);
		else if (*value == '\\' || *value == '"')
			fprintf(out, "\\%c", *value);
		else if ((unsigned char) *value < 0x20)
			fprintf(out, "\\\\x%02x", *value); /* some parsers also end a line at these */
		else
			fputc(*value, out);
	}
	fputc('"', out);
}

static void
print_sample(FILE *out, const metric *one, const sample *which, const json_t *row)
{
	const json_t *value = json_object_get(row, which->key);

	if (!json_is_number(value) && !json_is_boolean(value))
		return;
	fputs(one->name, out);
	if (strcmp(one->type, "counter") == 0)
		fputs("_total", out);
	fputc('{', out);
	if (strstr(one->name, "ruststream_view_") == one->name)
		print_label(out, "target", text_of(row, "target"));
	else if (one == &unsubscribed_tasks)
		print_label(out, "queue", text_of(row, "queue"));
	else
	{
		print_label(out, "subscription", text_of(row, "subscription"));
		fputc(',', out);
		print_label(out, "queue", text_of(row, "queue"));
	}
	if (one == &function_tasks)
	{
		fputc(',', out);
		print_label(out, "function", text_of(row, "function"));
	}
	if (one->label != NULL)
	{
		fputc(',', out);
		print_label(out, one->label, which->label);
	}
	if (json_is_real(value))
		fprintf(out, "} %.6f\n", json_real_value(value));
	else if (json_is_boolean(value))
		fprintf(out, "} %d\n", json_is_true(value));
	else
		fprintf(out, "} %" PRId64 "\n", (int64_t) json_integer_value(value));
}

static void
print_metric(FILE *out, const metric *one, const json_t *rows)
{
	size_t row_number;
	json_t *row;

	fprintf(out, "# TYPE %s %s\n# HELP %s %s\n", one->name, one->type, one->name, one->help);
	if (strstr(one->name, "_seconds") != NULL)
		fprintf(out, "# UNIT %s seconds\n", one->name);
	json_array_foreach(rows, row_number, row)
	{
		for (const sample *which = one->samples; which->key != NULL; which++)
			print_sample(out, one, which, row);
	}
}

/* Print a sample for each group that has due tasks but no subscription. */
static void
print_unsubscribed_groups(FILE *out, const json_t *queues)
{
	static const char name[] = "ruststream_unsubscribed_group";

	fprintf(out, "# TYPE %s gauge\n", name);
	fprintf(out, "# HELP %s A group that has due tasks, but no subscription.\n", name);
	for (size_t i = 0; i < json_array_size(queues); i++)
	{
		const json_t *queue = json_array_get(queues, i);
		const json_t *groups = json_object_get(queue, "groups");

		for (size_t j = 0; j < json_array_size(groups); j++)
		{
			fprintf(out, "%s{", name);
			print_label(out, "queue", text_of(queue, "queue"));
			fputc(',', out);
			print_label(out, "group", json_string_value(json_array_get(groups, j)));
			fputs("} 1\n", out);
		}
	}
}

/* Print a sample for each queue without a subscription whose tasks cannot be counted. */
static void
print_uncounted_queues(FILE *out, const json_t *queues)
{
	static const char name[] = "ruststream_uncounted_queue";

	fprintf(out, "# TYPE %s gauge\n", name);
	fprintf(out, "# HELP %s A queue without a subscription whose tasks cannot be counted.\n", name);
	for (size_t i = 0; i < json_array_size(queues); i++)
	{
		const json_t *queue = json_array_get(queues, i);

		/* A queue that has subscriptions is listed only for its groups, and lacks this key. */
		if (!json_is_null(json_object_get(queue, "ready")))
			continue;
		fprintf(out, "%s{", name);
		print_label(out, "queue", text_of(queue, "queue"));
		fputs("} 1\n", out);
	}
}

char *
metrics_text(const json_t *overview)
{
	char *text = NULL;
	size_t size;
	FILE *out = open_memstream(&text, &size);

	if (out == NULL)
		return NULL;
	for (size_t i = 0; i < sizeof(metrics) / sizeof(metrics[0]); i++)
		print_metric(out, &metrics[i], json_object_get(overview, "subscriptions"));
	print_metric(out, &function_tasks, json_object_get(overview, "functions"));
	print_metric(out, &unsubscribed_tasks, json_object_get(overview, "unsubscribed"));
	print_unsubscribed_groups(out, json_object_get(overview, "unsubscribed"));
	print_uncounted_queues(out, json_object_get(overview, "unsubscribed"));
	for (size_t i = 0; i < sizeof(view_metrics) / sizeof(view_metrics[0]); i++)
		print_metric(out, &view_metrics[i], json_object_get(overview, "views"));
	fputs("# EOF\n", out);
	if (fclose(out) == 0)
		return text;
	free(text);
	return NULL;
}
