/*-------------------------------------------------------------------------
 *
 * connection.c
 *	  Handles: choose the driver for a URL, connect, and keep the last error.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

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
rs_in_handler(const ruststream *handle)
{
	return handle->session != NULL && handle->session->in_handler;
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
	handle->notices = (rs_listener){callback, arg};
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
	handle->session = rs_session_open(handle, handle->is_brief, &handle->error);
	return handle->session != NULL;
}

ruststream_code
ruststream_on_connect(ruststream *handle, ruststream_connect_callback callback, void *arg)
{
	/* The worker's thread reads the callback without a lock. */
	if (handle->driver == NULL || handle->worker != NULL)
		return rs_leave(
			handle, NULL,
			rs_error_set(
				&handle->error, RUSTSTREAM_MISUSE, "",
				"Call ruststream_on_connect between ruststream_open and ruststream_worker_open.",
				"the handle is not open, or already has a worker"));
	handle->preparer = (rs_preparer){callback, arg};
	return rs_leave(handle, NULL, rs_connect(handle));
}

static bool
open_handle(ruststream *handle, const char *text)
{
	rs_url *url = &handle->url;

	if (!rs_read_url(text, &handle->arena, url, &handle->error))
		return false;
	handle->driver = drivers[url->dialect];
	if (handle->driver == NULL)
		return rs_error_set(&handle->error, RUSTSTREAM_UNAVAILABLE, "",
							"Build with the development files of its client library installed.",
							"this build of ruststream does not support %s; it supports: %s",
							url->display, ruststream_drivers());
	return rs_connect(handle);
}

ruststream_code
rs_open(const char *url, bool is_brief, ruststream **handle)
{
	*handle = calloc(1, sizeof(ruststream));
	if (*handle == NULL)
		return RUSTSTREAM_NO_MEMORY;
	(*handle)->is_brief = is_brief;
	return rs_leave(*handle, NULL, open_handle(*handle, url));
}

ruststream_code
ruststream_open(const char *url, ruststream **handle)
{
	return rs_open(url, false, handle);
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
	if (handle->session == NULL)
		return NULL;
	return rs_expose_connection(handle->session);
}
