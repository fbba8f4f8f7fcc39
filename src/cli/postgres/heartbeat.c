/*-------------------------------------------------------------------------
 *
 * heartbeat.c
 *	  Report the process of "ruststream work" to ruststream.external_workers.
 *
 * With --exec or --url, one thread reports all workers.  It connects for each heartbeat, because
 * their sessions can stay in a transaction as long as a program runs.  It never holds a mutex while
 * it waits for the server, so a heartbeat that fails or hangs delays no task.  The poller of SQL
 * handlers sends its heartbeats itself.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/postgres/session.h"

#include <time.h>
#include <unistd.h>

#define SIGN_OFF_SECONDS 1

/* Guards the two flags. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t flag_changed;
static bool must_end;
static bool has_ended;

static pthread_t reporter;
static bool is_started;
static _Atomic time_t started_at;

static void
set_flag(bool *flag)
{
	pthread_mutex_lock(&mutex);
	*flag = true;
	pthread_cond_broadcast(&flag_changed);
	pthread_mutex_unlock(&mutex);
}

/* Wait until a flag is set.  Return false if the time has passed first. */
static bool
await_flag(const bool *flag, int seconds)
{
	struct timespec until;
	int error = 0;
	bool is_set;

	(void) clock_gettime(CLOCK_MONOTONIC, &until);
	until.tv_sec += seconds;
	pthread_mutex_lock(&mutex);
	while (!*flag && error == 0)
		error = pthread_cond_timedwait(&flag_changed, &mutex, &until);
	is_set = *flag;
	pthread_mutex_unlock(&mutex);
	return is_set;
}

/* Describe the threads that serve a subscription.  Without any, return null, which signs off. */
static json_t *
describe(const work_thread *threads, const char *name)
{
	json_t *tasks = json_array();
	int slots = 0;
	int free_slots = 0;

	pthread_mutex_lock(&running_tasks_mutex);
	for (const work_thread *one = threads; one != NULL; one = one->next)
	{
		if (!one->is_serving || strcmp(one->name, name) != 0)
			continue;
		slots += one->slots;
		free_slots += MAX(one->slots - one->task_count, 0);
		for (int i = 0; i < one->task_count; i++)
			(void) json_array_append_new(tasks, json_string(one->tasks[i]->id));
	}
	pthread_mutex_unlock(&running_tasks_mutex);
	if (slots > 0)
		return json_pack("{sisiso}", "slots", slots, "free_slots", free_slots, "tasks", tasks);
	json_decref(tasks);
	return json_null();
}

/*
 * Report this process with the given subscriptions, and free them.  The caller reports a missing
 * answer.  The workers report an unreachable server, and the server logs its errors.
 */
void
send_heartbeat(worker *me, json_t *subscriptions)
{
	char host[256] = "";
	char pid[24];
	char start[24];
	char *report = json_dumps(subscriptions, JSON_COMPACT);

	(void) gethostname(host, sizeof(host) - 1);
	(void) snprintf(pid, sizeof(pid), "%d", (int) getpid());
	(void) snprintf(start, sizeof(start), "%lld", (long long) started_at);
	if (report != NULL &&
		run_sql(me,
				"BEGIN ISOLATION LEVEL READ COMMITTED;"
				" SET LOCAL synchronous_commit = off; SET LOCAL lock_timeout = 50",
				NULL))
		(void) run_sql(me, "SELECT ruststream.heartbeat($1, $2, pg_catalog.to_timestamp($3), $4)",
					   PARAMETERS(host, pid, start, report));
	(void) run_sql(me, "COMMIT", NULL);
	free(report);
	json_decref(subscriptions);
}

static void
report_threads(work_thread *threads)
{
	const request *asked = threads->asked;
	worker me = {.thread = threads, .defers_cancel = true};
	json_t *subscriptions = json_object();

	reconnect_session(&me);
	for (int i = 0; i < asked->word_count; i++)
		(void) json_object_set_new(subscriptions, asked->words[i],
								   describe(threads, asked->words[i]));
	send_heartbeat(&me, subscriptions);
	if (me.is_unanswered)
		(void) report_error(&me, (char[PROBLEM_SIZE]){0});
	close_session(&me);
}

static void *
run_reporter(void *threads)
{
	if (!await_flag(&must_end, FIRST_HEARTBEAT_SECONDS))
	{
		do
			report_threads(threads);
		while (!await_flag(&must_end, HEARTBEAT_SECONDS));
		/* All workers have ended, so this heartbeat signs off. */
		report_threads(threads);
	}
	set_flag(&has_ended);
	return NULL;
}

void
start_heartbeats(work_thread *threads)
{
	const request *asked = threads->asked;

	started_at = time(NULL);
	if (!is_postgres(asked) || option_program(asked) == NULL)
		return;
	init_condition(&flag_changed);
	is_started = pthread_create(&reporter, NULL, run_reporter, threads) == 0;
}

void
end_heartbeats(void)
{
	if (!is_started)
		return;
	set_flag(&must_end);
	/* If the server does not answer, the thread ends with the process, and its rows expire. */
	if (await_flag(&has_ended, SIGN_OFF_SECONDS))
		pthread_join(reporter, NULL);
}
