/*
 * C functions for the tests in test/t: handlers, and functions that change or end the process
 * in which a handler runs.
 */
#include "postgres.h"

#include <signal.h>
#include <unistd.h>

#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "executor/spi.h"
#include "fmgr.h"
#include "utils/builtins.h"
#include "utils/memutils.h"

PG_MODULE_MAGIC;

PG_FUNCTION_INFO_V1(note_payload);
PG_FUNCTION_INFO_V1(fail_on_row);
PG_FUNCTION_INFO_V1(leak);
PG_FUNCTION_INFO_V1(use_message_context);
PG_FUNCTION_INFO_V1(ignore_signal);
PG_FUNCTION_INFO_V1(reset_signal);
PG_FUNCTION_INFO_V1(end_process);

/* note_payload(text) returns void: stores the payload. */
Datum
note_payload(PG_FUNCTION_ARGS)
{
	Oid types[] = {TEXTOID};
	Datum values[] = {PG_GETARG_DATUM(0)};

	SPI_connect();
	if (SPI_execute_with_args("INSERT INTO noted VALUES ($1)", 1, types, values, NULL, false, 0) !=
		SPI_OK_INSERT)
		elog(ERROR, "could not keep the payload");
	SPI_finish();
	PG_RETURN_VOID();
}

/* fail_on_row(job) returns void: writes, leaves SPI connected, and fails. */
Datum
fail_on_row(PG_FUNCTION_ARGS)
{
	bool isnull;
	Datum id = GetAttributeByName(PG_GETARG_HEAPTUPLEHEADER(0), "id", &isnull);

	SPI_connect();
	if (SPI_execute("INSERT INTO noted VALUES ('not kept')", false, 0) != SPI_OK_INSERT)
		elog(ERROR, "could not write");
	ereport(ERROR, errcode(ERRCODE_CHECK_VIOLATION),
			errmsg("row " INT64_FORMAT " is not wanted", DatumGetInt64(id)));
	PG_RETURN_VOID();
}

/* leak(text) returns void: loses 32 MB, which come from palloc or malloc. */
Datum
leak(PG_FUNCTION_ARGS)
{
	const size_t size = 32 * 1024 * 1024;
	bool uses_malloc = strcmp(text_to_cstring(PG_GETARG_TEXT_PP(0)), "malloc") == 0;

	memset(uses_malloc ? malloc(size) : MemoryContextAlloc(TopMemoryContext, size), 1, size);
	PG_RETURN_VOID();
}

/* use_message_context() returns boolean: allocates there, and returns true if it was empty. */
Datum
use_message_context(PG_FUNCTION_ARGS)
{
	bool was_empty;

	if (MessageContext == NULL)
		PG_RETURN_NULL();
	was_empty = MemoryContextIsEmpty(MessageContext);
	(void) MemoryContextAlloc(MessageContext, 1);
	PG_RETURN_BOOL(was_empty);
}

/* ignore_signal(integer) returns void: the process ignores this signal from now on. */
Datum
ignore_signal(PG_FUNCTION_ARGS)
{
	signal(PG_GETARG_INT32(0), SIG_IGN);
	PG_RETURN_VOID();
}

/* reset_signal(integer) returns void: this signal has its default action from now on. */
Datum
reset_signal(PG_FUNCTION_ARGS)
{
	signal(PG_GETARG_INT32(0), SIG_DFL);
	PG_RETURN_VOID();
}

/* end_process(text) returns void: ends the process by kill, abort, exit, _exit or an error of level
 * FATAL. */
Datum
end_process(PG_FUNCTION_ARGS)
{
	char *how = text_to_cstring(PG_GETARG_TEXT_PP(0));

	if (strcmp(how, "kill") == 0)
		kill(getpid(), SIGKILL);
	else if (strcmp(how, "abort") == 0)
		abort();
	else if (strcmp(how, "exit") == 0)
		exit(0);
	else if (strcmp(how, "_exit") == 0)
		_exit(1);
	ereport(FATAL, errmsg("the process ends by \"%s\"", how));
	PG_RETURN_VOID();
}
