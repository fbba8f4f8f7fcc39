/*-------------------------------------------------------------------------
 *
 * connection.c
 *	  Handles and their errors.
 *
 *-------------------------------------------------------------------------
 */
#include "client/catalog/catalog.h"

#include <stdarg.h>
#include <sys/random.h>
#include <time.h>

static const rs_driver *const drivers[RS_DIALECT_COUNT] = {
	[RS_DIALECT_POSTGRESQL] = NULL,
#ifdef RS_WITH_SQLITE
	[RS_DIALECT_SQLITE] = &rs_sqlite_driver,
#endif
#ifdef RS_WITH_MYSQL
	[RS_DIALECT_MYSQL] = &rs_mysql_driver,
#endif
};

const char *
ruststream_version(void)
{
	return RUSTSTREAM_VERSION;
}

const char *
ruststream_drivers(void)
{
	return RS_DRIVERS;
}

/* ----------------------------------------------------------------- errors */

bool
rs_error_set(rs_error *error, ruststream_code code, const char *state, const char *hint,
			 const char *format, ...)
{
	rs_error made = {.code = code, .kind = RS_FAILED};
	va_list arguments;

	(void) snprintf(made.state, sizeof(made.state), "%s", state != NULL ? state : "");
	(void) snprintf(made.hint, sizeof(made.hint), "%s", hint != NULL ? hint : "");
	va_start(arguments, format);
	(void) vsnprintf(made.message, sizeof(made.message), format, arguments);
	va_end(arguments);
	/* These texts are stored.  They may have been truncated, or come from a program. */
	rs_make_utf8(made.message);
	rs_make_utf8(made.hint);
	*error = made;
	return false;
}

bool
rs_in_handler(const ruststream *handle)
{
	return handle->session != NULL && handle->session->handles;
}

bool
rs_enter(ruststream *handle, int needs)
{
	if (handle->session == NULL)
		return rs_error_set(&handle->error, RUSTSTREAM_UNAVAILABLE, "", NULL,
							"the database is not open");
	if ((needs & RS_NEEDS_NO_HANDLER) != 0 && rs_in_handler(handle))
		return rs_error_set(&handle->error, RUSTSTREAM_MISUSE, "", "Use another handle.",
							"a handler can use its delivery's handle only to publish");
	return (needs & RS_NEEDS_TABLES) == 0 || rs_check_version(handle->session);
}

ruststream_code
rs_leave(ruststream *handle, rs_arena *arena, bool succeeded)
{
	if (arena != NULL)
		rs_arena_free(arena);
	if (succeeded)
		handle->error = (rs_error){.code = RUSTSTREAM_OK};
	return handle->error.code;
}

void
rs_notice(ruststream *handle, const char *format, ...)
{
	va_list arguments;
	char text[2560];

	if (handle->notice == NULL)
		return;
	va_start(arguments, format);
	(void) vsnprintf(text, sizeof(text), format, arguments);
	va_end(arguments);
	handle->notice(handle->notice_arg, text);
}

ruststream_code
ruststream_error(const ruststream *handle)
{
	return handle->error.code;
}

const char *
ruststream_message(const ruststream *handle)
{
	return handle->error.message;
}

const char *
ruststream_hint(const ruststream *handle)
{
	return handle->error.hint;
}

const char *
ruststream_state(const ruststream *handle)
{
	return handle->error.state;
}

void
ruststream_on_notice(ruststream *handle, ruststream_notice_callback callback, void *arg)
{
	handle->notice = callback;
	handle->notice_arg = arg;
}

void
ruststream_on_trace(ruststream *handle, ruststream_notice_callback callback, void *arg)
{
	handle->trace = callback;
	handle->trace_arg = arg;
}

/* ------------------------------------------------------------ connections */

bool
rs_connect(ruststream *handle)
{
	rs_session_close(handle->session);
	handle->session = rs_session_open(handle->driver, &handle->url, false, &handle->error);
	return handle->session != NULL;
}

static bool
open_handle(ruststream *handle, const char *text)
{
	rs_url *url = &handle->url;

	if (!rs_url_parse(text, &handle->arena, url, &handle->error))
		return false;
	if (url->password == NULL && url->dialect != RS_DIALECT_SQLITE)
		url->password = rs_copy(&handle->arena, getenv("RUSTSTREAM_PASSWORD"));
	if (handle->arena.is_exhausted)
		return rs_out_of_memory(&handle->error);
	handle->driver = drivers[url->dialect];
	if (handle->driver == NULL)
		return rs_error_set(&handle->error, RUSTSTREAM_UNAVAILABLE, "",
							"Build with the development files of its client library installed.",
							"this build of ruststream does not support %s; it supports: %s",
							url->display, ruststream_drivers());
	return rs_connect(handle);
}

ruststream_code
ruststream_open(const char *url, ruststream **handle)
{
	*handle = calloc(1, sizeof(ruststream));
	return *handle != NULL ? rs_leave(*handle, NULL, open_handle(*handle, url))
						   : RUSTSTREAM_NO_MEMORY;
}

void
ruststream_close(ruststream *handle)
{
	if (handle == NULL || rs_in_handler(handle))
		return;
	rs_session_close(handle->session);
	rs_arena_free(&handle->arena);
	free(handle);
}

void *
ruststream_connection(ruststream *handle)
{
	return handle->session != NULL ? handle->session->native : NULL;
}

/* ----------------------------------------------------------------- clocks */

int64_t
rs_monotonic(void)
{
	struct timespec now;

	(void) clock_gettime(CLOCK_MONOTONIC, &now);
	return (int64_t) now.tv_sec * RS_SECOND + now.tv_nsec / 1000;
}

int64_t
rs_microseconds(int64_t milliseconds)
{
	if (milliseconds > RS_MAX_MILLISECONDS)
		milliseconds = RS_MAX_MILLISECONDS;
	return milliseconds > 0 ? milliseconds * RS_MILLISECOND : 0;
}

/* Only jitter uses these numbers, so the clock is sufficient if there is no entropy yet. */
uint32_t
rs_random(void)
{
	uint32_t random;

	if (getrandom(&random, sizeof(random), GRND_NONBLOCK) != (ssize_t) sizeof(random))
		random = (uint32_t) rs_monotonic() * UINT32_C(2654435761);
	return random;
}
