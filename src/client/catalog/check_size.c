/*-------------------------------------------------------------------------
 *
 * check_size.c
 *	  Refuse new input that exceeds a limit of core/limit.h.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/check_size.h"

#define STRING_TOO_LONG "22001"
#define PROGRAM_LIMIT_EXCEEDED "54000"
#define MARIADB_CHECK_FAILED "(error 4025)"

/* MariaDB's JSON_VALID is false for a document with more levels. */
#define MARIADB_MAX_LEVELS 31

static bool
check_size(rs_session *session, const rs_limit *limit, size_t size)
{
	if (size <= limit->most)
		return true;
	return rs_raise(session, RUSTSTREAM_REFUSED, PROGRAM_LIMIT_EXCEEDED, limit->hint,
					RS_LIMIT_MESSAGE(limit));
}

/* Check the size of a value, which may be NULL. */
static bool
check_bytes(rs_session *session, const rs_limit *limit, const char *value)
{
	return value == NULL || check_size(session, limit, strlen(value));
}

bool
rs_check_utf8(rs_session *session, const char *what, const char *text)
{
	if (text == NULL || rs_is_utf8(text, strlen(text)))
		return true;
	return rs_raise(session, RUSTSTREAM_REFUSED, RS_INVALID_TEXT, "Save the file as UTF-8.",
					"%s is not UTF-8", what);
}

static bool
check_text(rs_session *session, const rs_limit *limit, const char *text)
{
	return check_bytes(session, limit, text) && rs_check_utf8(session, limit->what, text);
}

bool
rs_check_task_size(rs_session *session, const ruststream_task *task)
{
	if (task->payload != NULL && !check_size(session, &rs_payload_limit, task->payload_length))
		return false;
	return check_bytes(session, &rs_headers_limit, task->headers) &&
		   check_bytes(session, &rs_group_limit, task->group_name) &&
		   check_bytes(session, &rs_partition_key_limit, task->partition_key) &&
		   check_bytes(session, &rs_unique_key_limit, task->unique_key);
}

bool
rs_check_subscription_size(rs_session *session, const ruststream_subscription *given)
{
	const rs_limit *handler_limit =
		session->driver->dialect == RS_DIALECT_MYSQL ? &rs_mysql_handler_limit : &rs_handler_limit;

	return check_size(session, &rs_name_limit, rs_count_characters(given->name)) &&
		   rs_check_utf8(session, rs_name_limit.what, given->name) &&
		   check_text(session, &rs_group_limit, given->group_name) &&
		   check_text(session, &rs_group_limit, given->dead_letter) &&
		   check_text(session, &rs_schedule_limit, given->schedule) &&
		   check_text(session, handler_limit, given->handler) &&
		   check_text(session, handler_limit, given->program) &&
		   check_text(session, &rs_http_headers_limit, given->http_headers);
}

bool
rs_check_lock_key_size(rs_session *session, const char *lock_key)
{
	const char *cursor = lock_key;
	const char *start;
	size_t length;
	size_t columns = 0;

	if (!check_text(session, &rs_lock_key_limit, lock_key))
		return false;
	/* The check of the queue's description reports a malformed template. */
	if (lock_key == NULL || rs_key_check(lock_key).code != RS_OK)
		return true;
	while (rs_key_next_column(&cursor, &start, &length))
		columns++;
	return check_size(session, &rs_lock_key_columns_limit, columns);
}

/* Return true if the arrays and objects of a JSON text have more than this number of levels. */
static bool
is_deeper_than(const char *text, size_t length, int most)
{
	int levels = 0;
	bool in_string = false;

	for (size_t i = 0; i < length && levels >= 0 && levels <= most; i++)
	{
		if (in_string && text[i] == '\\')
			i++;
		else if (text[i] == '"')
			in_string = !in_string;
		else if (!in_string && (text[i] == '[' || text[i] == '{'))
			levels++;
		else if (!in_string && (text[i] == ']' || text[i] == '}'))
			levels--;
	}
	return levels > most;
}

void
rs_name_mysql_limit(rs_session *session, const ruststream_task *task)
{
	rs_error *error = session->error;
	size_t ignored;

	if (session->driver->dialect != RS_DIALECT_MYSQL)
		return;
	if (strcmp(error->state, STRING_TOO_LONG) == 0)
		(void) snprintf(error->hint, sizeof(error->hint), "%s",
						"Shorten the value, or enlarge its column. "
						"create-queue gives groups and keys 255 characters.");
	/* MariaDB reports only that the CHECK of a JSON column has failed.  MySQL names its limit. */
	else if (strstr(error->message, MARIADB_CHECK_FAILED) != NULL && task->payload != NULL &&
			 is_deeper_than(task->payload, task->payload_length, MARIADB_MAX_LEVELS))
		(void) rs_raise(session, RUSTSTREAM_REFUSED, PROGRAM_LIMIT_EXCEEDED,
						"Flatten the payload, or create the queue with --payload-type LONGTEXT.",
						"on MariaDB, a JSON payload must not exceed %d levels", MARIADB_MAX_LEVELS);
	else if (strstr(error->message, MARIADB_CHECK_FAILED) != NULL && task->payload != NULL &&
			 !rs_is_json(task->payload, task->payload_length, &ignored))
		(void) snprintf(error->hint, sizeof(error->hint), "%s",
						"If the payload's column has the type JSON, publish valid JSON. "
						"A string needs double quotes.");
}
