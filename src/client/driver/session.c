/*-------------------------------------------------------------------------
 *
 * session.c
 *	  The parts of a session that all drivers share: prepared statements, results, transactions.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

_Thread_local const rs_listener *rs_wait_listener;

/* ---------------------------------------------------------------- opening */

static bool
matches_rule(const rs_url_rule *rule, const char *value)
{
	char *end;
	long number = strtol(value, &end, 10);

	if (rule->words != NULL)
		return rs_is_among(value, rule->words);
	return rule->most == 0 ||
		   (end != value && *end == '\0' && number >= rule->least && number <= rule->most);
}

static bool
check_parameter(const rs_driver *driver, const char *name, const char *value, rs_error *error)
{
	for (int i = 0; i < RS_COUNT_OF(driver->url_rules) && driver->url_rules[i].name != NULL; i++)
	{
		if (strcmp(name, driver->url_rules[i].name) != 0)
			continue;
		if (matches_rule(&driver->url_rules[i], value))
			return true;
		return rs_error_set(error, RUSTSTREAM_MISUSE, "", driver->url_hint,
							"invalid value for the URL's parameter \"%s\": \"%.100s\"", name,
							value);
	}
	return rs_error_set(error, RUSTSTREAM_MISUSE, "", driver->url_hint,
						"the URL has an unknown parameter \"%s\"", name);
}

rs_session *
rs_session_open(const ruststream *handle, bool is_brief, rs_error *error)
{
	const rs_driver *driver = handle->driver;
	const rs_url *url = &handle->url;
	rs_session *session;

	assert(driver->session_size >= sizeof(rs_session));
	for (int i = 0; i < url->parameter_count; i++)
	{
		const char *name = url->parameter_names[i];

		if (!check_parameter(driver, name, url->parameter_values[i], error))
			return NULL;
		/* Otherwise tls=off&tls=verify would silently connect without encryption. */
		if (strcmp(rs_url_parameter(url, name, ""), url->parameter_values[i]) != 0)
		{
			rs_error_set(error, RUSTSTREAM_MISUSE, "", "Remove one of them.",
						 "the URL has two different values for the parameter \"%s\"", name);
			return NULL;
		}
	}
	session = calloc(1, driver->session_size);
	if (session == NULL)
	{
		(void) rs_out_of_memory(error);
		return NULL;
	}
	*session =
		(rs_session){.driver = driver, .url = url, .preparer = handle->preparer, .error = error};
	if (driver->open(session, is_brief))
		return session;
	if (error->code != RUSTSTREAM_MISUSE && error->code != RUSTSTREAM_NO_MEMORY)
		rs_error_set(error, RUSTSTREAM_UNAVAILABLE, error->state, error->hint, "%s: %s",
					 url->display, error->message);
	rs_session_close(session);
	return NULL;
}

void *
rs_expose_connection(rs_session *session)
{
	if (session->driver->expose != NULL)
		session->driver->expose(session);
	session->is_exposed = true;
	return session->native;
}

bool
rs_prepare_connection(rs_session *session)
{
	const rs_preparer *preparer = &session->preparer;

	if (preparer->callback == NULL ||
		preparer->callback(preparer->arg, rs_expose_connection(session)))
		return true;
	return rs_raise(session, RUSTSTREAM_UNAVAILABLE, "",
					"Check the callback of ruststream_on_connect.",
					"the application could not prepare the connection");
}

void
rs_session_close(rs_session *session)
{
	if (session == NULL)
		return;
	rs_forget_statements(session);
	session->driver->close(session);
	free(session);
}

bool
rs_require_primary(rs_session **session)
{
	const rs_driver *driver = (*session)->driver;

	if (driver->check_primary == NULL || driver->check_primary(*session))
		return true;
	rs_session_close(*session);
	*session = NULL;
	return false;
}

/* ------------------------------------------------------------- statements */

static void
drop_statement(const rs_session *session, rs_kept *kept)
{
	if (kept->prepared != NULL)
		session->driver->drop(kept->prepared);
	free(kept->text);
	*kept = (rs_kept){0};
}

void
rs_forget_statements(rs_session *session)
{
	if (session->driver->forget_handler != NULL)
		session->driver->forget_handler(session);
	for (int i = 0; i < RS_MAX_KEPT; i++)
		drop_statement(session, &session->kept[i]);
	session->next_kept = 0;
}

/* Find or add a statement's cache entry, evicting the oldest.  Return NULL if out of memory. */
static rs_kept *
find_kept(rs_session *session, const char *text)
{
	size_t length = strlen(text);
	rs_kept *kept;

	assert(length > 0); /* an empty text would match an unused entry */
	for (kept = session->kept; kept < session->kept + RS_MAX_KEPT; kept++)
	{
		if (kept->length == length && memcmp(kept->text, text, length) == 0)
			return kept;
	}
	kept = &session->kept[session->next_kept];
	session->next_kept = (session->next_kept + 1) % RS_MAX_KEPT;
	drop_statement(session, kept);
	kept->text = strdup(text);
	if (kept->text == NULL)
		return NULL;
	kept->length = length;
	return kept;
}

bool
rs_execute_sql(rs_session *session, rs_rows *rows, rs_sql sql, const rs_value *values, int count)
{
	rs_kept once = {0};
	rs_kept *kept = NULL;
	bool done;

	if (sql.stays_prepared)
		kept = find_kept(session, sql.text);
	if (kept == NULL)
		kept = &once;
	session->found = session->number = 0;
	done = session->driver->execute(session, &kept->prepared, sql, values, count, rows);
	drop_statement(session, &once);
	return done;
}

bool
rs_query(rs_session *session, rs_rows *rows, const char *text, const rs_value *values, int count)
{
	return rs_execute_sql(session, rows, (rs_sql){.text = text}, values, count);
}

bool
rs_execute(rs_session *session, rs_rows *rows, const char *text, const rs_value *values, int count)
{
	rs_sql sql = {.text = text, .stays_prepared = true};

	return rs_execute_sql(session, rows, sql, values, count);
}

bool
rs_put(rs_session *session, const char *update, const char *insert, const rs_value *values,
	   int count)
{
	if (!rs_query(session, NULL, update, values, count))
		return false;
	if (session->found > 0)
		return true;
	return rs_query(session, NULL, insert, values, count);
}

bool
rs_find_argument(rs_session *session, const char *name, size_t length, rs_argument *argument)
{
	*argument = rs_argument_find(name, length);
	if (*argument != RS_ARGUMENT_COUNT)
		return true;
	return rs_refuse(session, "Use :id, :payload, :attempt or :headers.",
					 "the handler has an unknown parameter \"%.*s\"", (int) length, name);
}

/* The description is one line without comments, so that it fits into the log. */
void
rs_note_failed_statement(rs_session *session, int number, const char *text)
{
	static const char dots[] = "...";
	char *line = session->failed_statement;
	size_t room = sizeof(session->failed_statement) - sizeof(dots);
	size_t length = (size_t) snprintf(line, room, "statement %d of the handler:", number);
	const char *previous_end = NULL;
	rs_token token;

	do
		token = rs_scan(session->driver->dialect, &text);
	while (*token.start == ';');
	while (token.kind != RS_TOKEN_END && *token.start != ';' && length <= room)
	{
		if (token.start != previous_end)
			line[length++] = ' ';
		for (const char *at = token.start; at < text && length <= room; at++)
			line[length++] = (unsigned char) *at < ' ' ? ' ' : *at;
		previous_end = text;
		token = rs_scan(session->driver->dialect, &text);
	}
	line[length] = '\0';
	if (length > room)
	{
		length = room;
		while (((unsigned char) line[length] & 0xC0) == 0x80)
			length--;
		memcpy(&line[length], dots, sizeof(dots));
	}
	rs_make_utf8(line);
}

bool
rs_has_handler_transaction(const rs_plan *plan)
{
	return plan->policy.transactional || plan->form == RS_FORM_ROW_LOCK;
}

const char *
rs_transaction_hint(rs_form form)
{
	if (form == RS_FORM_ROW_LOCK)
		return "Remove each statement that ends a transaction or cannot run in one. Or create the "
			   "queue with --form lease, and subscribe with --transactional off. Row locks always "
			   "need a transaction.";
	return "Remove each statement that ends a transaction or cannot run in one, or subscribe with "
		   "--transactional off.";
}

bool
rs_refuse_in_transaction(rs_session *session, const rs_plan *plan, rs_token first)
{
	return rs_raise(session, RUSTSTREAM_REFUSED, "2D000", rs_transaction_hint(plan->form),
					"the handler's %.*s statement cannot run in its delivery's transaction",
					(int) first.length, first.start);
}

bool
rs_check_parameter(rs_session *session, const rs_plan *plan, rs_token parameter)
{
	const char *hint = NULL;
	rs_argument argument;

	if (!rs_find_argument(session, parameter.start, parameter.length, &argument))
		return false;
	if (plan->subscription.batch_size > 0)
	{
		if (argument != RS_ARGUMENT_PAYLOAD)
			hint = "Read the value from :payload, which is a JSON array of the batch's rows.";
	}
	else if (argument == RS_ARGUMENT_HEADERS && plan->subscription.schedule != NULL)
		hint = "Remove the parameter, because a schedule has no headers.";
	else if (argument == RS_ARGUMENT_HEADERS && plan->queue.headers_column == NULL)
		hint = "Attach the queue with --headers COLUMN.";
	else if (argument == RS_ARGUMENT_PAYLOAD && plan->queue.payload_column == NULL)
		hint = "Attach the queue with --payload COLUMN, or select from the task's row by :id.";
	if (hint == NULL)
		return true;
	return rs_refuse(session, hint, "the handler's parameter \"%.*s\" has no value",
					 (int) parameter.length, parameter.start);
}

bool
rs_fail_as(rs_session *session, rs_failure kind)
{
	session->error->kind = kind;
	return false;
}

bool
rs_check_found(rs_session *session, const char *what, const char *name)
{
	if (session->found > 0)
		return true;
	return rs_raise(session, RUSTSTREAM_NOT_FOUND, "", NULL, "there is no %s \"%s\"", what, name);
}

bool
rs_check_key(rs_session *session, const rs_value *key)
{
	if (key->text == NULL || strlen(key->text) == key->length)
		return true;
	return rs_raise(session, RUSTSTREAM_DATABASE, "22021", "Correct the columns of the lock key.",
					"the lock key contains a zero byte");
}

bool
rs_fail_skipped_lease(rs_session *session)
{
	return rs_raise(
		session, RUSTSTREAM_DATABASE, "55000",
		"Change the trigger that raises IGNORE, or the constraint with ON CONFLICT IGNORE.",
		"the table has ignored the update of the claim");
}

bool
rs_check_memory(rs_session *session, const rs_arena *arena)
{
	if (!arena->is_exhausted)
		return true;
	return rs_out_of_memory(session->error);
}

const char *
rs_time_for_programs(const rs_session *session, rs_arena *arena, const char *text)
{
	char formatted[RS_TIME_SIZE];
	int64_t time;

	if (session->driver->dialect != RS_DIALECT_SQLITE || text == NULL ||
		!rs_time_parse(text, strlen(text), &time))
		return text;
	rs_time_format(time, formatted);
	return rs_copy(arena, formatted);
}

bool
rs_receive_row(rs_session *session, rs_rows *rows, const rs_value *values, int count)
{
	rs_value **all;
	rs_value *copy;

	if (session->found++ == 0)
		session->number = values[0].integer;
	if (rows == NULL)
		return true;
	assert(rows->arena != NULL);
	all = rs_grow(rows->arena, rows->row, rows->count, &rows->room, sizeof(rs_value *));
	copy = rs_alloc(rows->arena, sizeof(rs_value) * (size_t) count);
	for (int i = 0; i < count && copy != NULL; i++)
		copy[i] = rs_copy_value(rows->arena, &values[i]);
	if (!rs_check_memory(session, rows->arena))
		return false;
	rows->row = all;
	rows->row[rows->count++] = copy;
	return true;
}

/* ----------------------------------------------------------- transactions */

bool
rs_roll_back(rs_session *session)
{
	rs_error kept = *session->error;
	bool is_usable = session->driver->rollback(session);

	*session->error = kept;
	return is_usable;
}

bool
rs_transact(rs_session *session, int tries, bool (*apply)(rs_session *session, void *arg),
			void *arg)
{
	do
	{
		bool is_applied = session->driver->begin(session, RS_FOR_US, NULL) && apply(session, arg);

		session->is_in_doubt = false;
		if (is_applied && session->driver->commit(session))
			return true;
		session->is_in_doubt = is_applied && session->error->kind == RS_LOST;
		(void) rs_roll_back(session);
	} while (--tries > 0 && session->error->kind == RS_TRANSIENT);
	return false;
}

/* ----------------------------------------------------------- skipped rows */

const rs_value *
rs_skipped(const rs_session *session, int n)
{
	int listed = session->skipped != NULL ? session->skipped->listed.count : 0;
	int held_back = session->skipped != NULL ? session->skipped->held_back_count : 0;

	if (n < 0 || n >= listed + held_back + session->passed.count)
		return NULL;
	if (n < listed)
		return &session->skipped->listed.row[n].id;
	if (n < listed + held_back)
		return &session->skipped->held_back[n - listed];
	return &session->passed.row[n - listed - held_back][RS_CANDIDATE_ID];
}

bool
rs_is_skipped(const rs_session *session, const rs_value *id)
{
	int at;

	if (session->skipped != NULL && rs_find_returned(&session->skipped->listed, id, &at))
		return true;
	for (int n = 0; session->skipped != NULL && n < session->skipped->held_back_count; n++)
	{
		if (rs_value_equal(id, &session->skipped->held_back[n]))
			return true;
	}
	for (int n = 0; n < session->passed.count; n++)
	{
		if (rs_value_equal(id, &session->passed.row[n][0]))
			return true;
	}
	return false;
}

bool
rs_find_returned(const rs_returned_rows *rows, const rs_value *id, int *at)
{
	*at = 0;
	for (int end = rows->count; *at < end;)
	{
		int middle = (*at + end) / 2;

		if (rs_value_compare(&rows->row[middle].id, id) < 0)
			*at = middle + 1;
		else
			end = middle;
	}
	return *at < rows->count && rs_value_equal(&rows->row[*at].id, id);
}
