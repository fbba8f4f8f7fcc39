/*-------------------------------------------------------------------------
 *
 * work_postgres.c
 *	  ruststream work postgres://..: a worker for the extension or the plain SQL edition.
 *
 * If the handler is an SQL function, the worker only keeps calling ruststream.work or drain.  If
 * it is a program, the worker calls claim, extend, settle, release and wait.  requests_postgres.c
 * does that for a URL.
 *
 * An error that does not concern a single task closes the session, because a failed CALL may leave
 * settings and locks behind.  work.c then starts the worker again.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/requests_postgres.h"
#include "cli/task_postgres.h"

#include <unistd.h>

/* Keep each CALL short, because a worker can stop cleanly only between calls. */
#define CALL_TIME (RS_SECOND / 4)
#define MAX_CALL_DELIVERIES 1024

/* -------------------------------------------------------------- functions */

/* Drain a subscription in short calls, until nothing is due or the worker is stopped. */
static bool
drain(worker *me, const char *name)
{
	int64_t counted = -1;
	int limit = 1;

	/* Each further CALL would try the rows in their backoff again, and wait for them again. */
	me->has_left_rows = false;
	while (stage == STAGE_RUNNING && !me->has_left_rows)
	{
		int64_t started = rs_monotonic();
		char number[16];

		if (!run_sql(me,
					 "SELECT pg_catalog.sum(deliveries OPERATOR(pg_catalog.-) retried"
					 " OPERATOR(pg_catalog.-) delayed)"
					 " FROM ruststream.stat_subscription"
					 " WHERE subscription OPERATOR(pg_catalog.=) " LISTED_NAME,
					 PARAMETERS(name)))
			return false;
		/*
		 * If the last CALL counted no progress, finish with an unlimited drain.  Rows may remain
		 * because the server keeps no counters, or because each CALL begins with the same rows,
		 * which keep coming back.
		 */
		if (atoll(PQgetvalue(me->result, 0, 0)) == counted)
			return run_sql(me, "CALL ruststream.drain($1)", PARAMETERS(name));
		counted = atoll(PQgetvalue(me->result, 0, 0));
		(void) snprintf(number, sizeof(number), "%d", limit);
		if (!run_sql(me, "CALL ruststream.drain($1, $2)", PARAMETERS(name, number)))
			return false;
		if (rs_monotonic() - started > CALL_TIME)
			limit = (limit + 1) / 2;
		else if (limit < MAX_CALL_DELIVERIES)
			limit *= 2;
	}
	return true;
}

/*
 * Wait until a schedule exists, because work would poll ten times as often in the plain SQL
 * edition.  Also return on a demoted server, so that the error of work ends the session.
 */
static bool
await_schedule(worker *me)
{
	while (stage == STAGE_RUNNING)
	{
		if (!run_sql(me,
					 "SELECT WHERE pg_catalog.current_setting('transaction_read_only')::boolean"
					 " OR EXISTS (SELECT FROM ruststream.subscriptions"
					 " WHERE kind OPERATOR(pg_catalog.=) 'schedule')",
					 NULL))
			return false;
		if (PQntuples(me->result) > 0)
			break;
		me->thread->problem[0] = '\0';
		(void) sleep(1);
	}
	return true;
}

/*
 * Deliver for one subscription, or if name is NULL for all queues or all schedules.  Repeated calls
 * of drain would not do, because each one tries the failing rows again, whatever their backoff.
 */
static bool
serve_functions(worker *me, const char *name)
{
	const char *call;

	if (name != NULL)
		call = "CALL ruststream.work('1 s', $1)";
	else if (me->thread->serves_schedules)
		call = "CALL ruststream.work('1 s', schedules => true)";
	else
		call = "CALL ruststream.work('1 s', schedules => false)";
	if (me->thread->serves_schedules && !await_schedule(me))
		return false;
	while (stage == STAGE_RUNNING)
	{
		json_decref(me->problems[1]);
		me->problems[1] = me->problems[0];
		me->problems[0] = json_object();
		if (!run_sql(me, call, PARAMETERS(name)))
			return false;
		me->thread->problem[0] = '\0';
	}
	return true;
}

static bool
drain_all(worker *me)
{
	PGresult *names;
	bool is_done = true;

	/* In the plain SQL edition, the owner's members deliver too, and drain refuses other roles. */
	if (!run_sql(me,
				 "SET LOCAL jit = off;" /* compiling these views can take seconds */
				 " SELECT s.name FROM ruststream.subscriptions AS s"
				 " JOIN ruststream.status AS t ON t.subscription OPERATOR(pg_catalog.=) s.name"
				 " WHERE (s.handler IS NOT NULL OR s.queue IS NULL)"
				 " AND (s.owner OPERATOR(pg_catalog.=) CURRENT_USER"
				 " OR pg_catalog.to_regclass('ruststream_internal.memo') IS NOT NULL)"
				 " AND t.state OPERATOR(pg_catalog.<>) 'paused' ORDER BY s.name",
				 NULL))
		return false;
	names = keep_result(me);
	for (int i = 0; i < PQntuples(names) && is_done; i++)
		is_done = drain(me, PQgetvalue(names, i, 0));
	PQclear(names);
	return is_done;
}

/* --------------------------------------------------------------- programs */

/* Extend the leases of tasks[first] and later tasks if needed.  A settlement reports a loss. */
static void
extend_leases(worker *me, int first)
{
	assert(first < me->count);
	/* Extend four times per lease period, so that one or two failures do no harm. */
	if (!is_leased(&me->tasks[first]) || rs_monotonic() - me->extended_at < me->lease / 4)
		return;
	for (task *one = &me->tasks[first]; one < &me->tasks[me->count]; one++)
	{
		/* Do not wait long for a locked row, because this thread also watches the handler. */
		if (run_for_task(me, one,
						 "SELECT ruststream.extend($1, $2, $3)"
						 " FROM pg_catalog.set_config('lock_timeout', '1s', true)",
						 PARAMETERS(me->thread->name, one->delivery.id, one->lease)))
			(void) snprintf(one->lease, sizeof(one->lease), "%s", PQgetvalue(me->result, 0, 0));
		else if (me->error.code == RUSTSTREAM_UNAVAILABLE)
			break;
	}
	me->extended_at = rs_monotonic();
}

/* Return true if a program has run too long. */
static bool
is_timed_out(const worker *me)
{
	return me->timeout > 0 && rs_monotonic() - me->claimed_at >= me->timeout;
}

/* Extend the leases while a handler runs.  Return true if the handler must be cancelled. */
static bool
watch_handler(void *arg)
{
	extend_leases(arg, 0);
	return stage == STAGE_INTERRUPTED || is_timed_out(arg);
}

/* Call the handler, and give each task its answer.  Return false if the session cannot continue. */
static bool
call_handler(worker *me)
{
	rs_call call = {
		.program = me->program,
		.tasks = rs_alloc(&me->arena, (size_t) me->count * sizeof(void *)),
		.answers = rs_alloc(&me->arena, (size_t) me->count * sizeof(void *)),
		.is_batch = me->batch_size > 0,
		.has_json = true,
		.is_cancelled = watch_handler,
		.arg = me,
	};
	rs_error error;

	if (me->arena.is_exhausted)
		return rs_out_of_memory(&me->error);
	for (int i = 0; i < me->count; i++)
	{
		bool is_decoded = decode_task(me, &me->tasks[i]);

		/* Do not blame a task for a lost connection. */
		if (PQstatus(me->connection) != CONNECTION_OK)
			return false;
		if (!is_decoded)
			continue;
		call.tasks[call.count] = &me->tasks[i].delivery;
		call.answers[call.count++] = &me->tasks[i].answer;
	}
	if (call.count == 0)
		return true;
	set_running_tasks(me->thread, call.tasks, call.count);
	if (!rs_program_run(&call, &error))
	{
		if (is_timed_out(me))
			rs_error_set(&error, RUSTSTREAM_DATABASE, "", NULL,
						 "the handler was cancelled after its timeout of %lld ms",
						 (long long) (me->timeout / RS_MILLISECOND));
		for (int i = 0; i < call.count; i++)
		{
			call.answers[i]->failed = true;
			call.answers[i]->is_cancelled = stage == STAGE_INTERRUPTED;
			memcpy(call.answers[i]->reason, error.message, sizeof(call.answers[i]->reason));
		}
	}
	set_running_tasks(me->thread, NULL, 0);
	return true;
}

/* Run the handler for the claimed tasks, and settle them. */
static bool
deliver(worker *me)
{
	bool must_undo = false; /* only the row lock form uses it */

	assert(me->count > 0);
	if (!call_handler(me))
		return false;
	for (int i = 0; i < me->count; i++)
	{
		task *one = &me->tasks[i];

		extend_leases(me, i);
		must_undo |= one->answer.is_cancelled;
		if (one->answer.is_cancelled)
			release_task(me, one);
		else if (!conclude_task(me, one, write_answer(me, one)))
			return false;
	}
	if (is_leased(&me->tasks[0]))
		return true;
	if (must_undo)
		return run_sql(me, "ROLLBACK", NULL);
	return run_sql(me, "COMMIT", NULL);
}

static bool
serve_program(worker *me, const char *name)
{
	while (stage == STAGE_RUNNING && !rs_delay_cycle_found(&me->delays))
	{
		bool is_done;

		rs_log_omitted(me->log_limit, &notices);
		if (rs_monotonic() - me->loaded_at > RS_SECOND && !load_settings(me, name))
			return false;
		if (!claim_tasks(me, (int) MAX(me->batch_size, 1)))
			return false;
		me->thread->is_serving = true;
		if (me->count > 0)
			is_done = deliver(me);
		else if (me->drains && !is_throttled(me))
			break;
		else
			is_done = await_task(me, name);
		if (!is_done)
			return false;
		me->thread->problem[0] = '\0';
	}
	return true;
}

/* --------------------------------------------------------------- a worker */

void
check_postgres_url(const request *asked)
{
	PQconninfoOption *parsed = PQconninfoParse(asked->url, NULL);
	bool is_valid = parsed != NULL;

	/* Check the URL here, because libpq's error messages could show all or part of a password. */
	for (const PQconninfoOption *one = parsed; is_valid && one->keyword != NULL; one++)
	{
		if (strcmp(one->keyword, "host") == 0 && one->val != NULL &&
			strchr("/@", one->val[0]) == NULL)
			is_valid = strchr(one->val, '@') == NULL;
	}
	PQconninfoFree(parsed);
	if (!is_valid)
		complain(
			asked,
			"invalid database URL: check its parameters, and write special characters as %%XX");
}

static void
read_options(worker *me, const request *asked)
{
	check_postgres_url(asked);
	me->program = option_program(asked);
	me->http_headers = option_value(asked, "http-headers");
	me->batch_size = option_number(asked, "batch-size", 1, 10000, 0);
	me->timeout = option_duration(asked, "timeout", 1, 0) * RS_MILLISECOND;
	if (me->program != NULL && asked->word_count == 0)
		complain(asked, "--exec and --url need the name of a subscription");
	if (me->program == NULL && (me->batch_size > 0 || me->timeout > 0))
		complain(asked, "--batch-size and --timeout need --exec or --url");
	if (rs_is_http(me->program) && me->batch_size > 0)
		complain(asked, "--url takes no batches: use --concurrency for parallel requests");
	if (rs_is_http(me->program))
		me->thread->slots = (int) option_number(asked, "concurrency", 1, RS_MAX_CONCURRENCY,
												RS_DEFAULT_CONCURRENCY);
	else if (option_flag(asked, "concurrency"))
		complain(asked, "--concurrency needs --url: use --workers for other handlers");
	else
		me->thread->slots = 1;
}

/* Deliver for a subscription, or for all if name is NULL, as the options say. */
static bool
serve(worker *me, const char *name)
{
	if (me->program != NULL)
	{
		assert(name != NULL); /* read_options requires it */
		me->log_limit = rs_log_limit_open(me->thread->asked->url, name);
		if (me->log_limit == NULL)
			return rs_out_of_memory(&me->error);
		if (rs_is_http(me->program))
			return serve_url(me);
		return serve_program(me, name);
	}
	if (!me->drains)
		return serve_functions(me, name);
	if (name != NULL)
		return drain(me, name);
	return drain_all(me);
}

int
work_postgres(work_thread *thread, bool only_checks)
{
	worker me = {.thread = thread, .drains = option_flag(thread->asked, "drain")};
	const char *name = thread->asked->word_count > 0 ? thread->name : NULL;
	int result = EXIT_DONE;
	bool is_done;

	read_options(&me, thread->asked);
	is_done = open_session(&me);
	if (is_done && name != NULL)
		is_done = load_settings(&me, name);
	if (is_done && !only_checks)
		is_done = serve(&me, name);
	thread->is_serving = false;
	if (!is_done && !(stage == STAGE_INTERRUPTED && has_state(&me, QUERY_CANCELED)))
	{
		/* Replace the server's hint, because this command always claims at READ COMMITTED. */
		if (me.program != NULL && has_state(&me, INVALID_TRANSACTION_STATE))
			strcpy(me.error.hint, "Use leases, or attach the queue without an isolation.");
		result = exit_code(me.error.code);
		if (is_new_problem(thread, me.error.message))
			print_error(thread->asked, result, me.error.message, me.error.hint, me.error.state);
	}
	rs_log_limit_close(me.log_limit, &notices);
	json_decref(me.problems[0]);
	json_decref(me.problems[1]);
	rs_arena_free(&me.arena);
	PQclear(me.settings);
	PQclear(me.result);
	PQfinish(me.connection);
	return result;
}
