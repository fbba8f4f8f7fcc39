/*-------------------------------------------------------------------------
 *
 * reset.c
 *	  Clean the session of a worker outside the server after a task.
 *
 * Workers call reset_session once per task.  In PL/pgSQL, it would take a fifth of the
 * server's time.  It does only what its caller could do with SQL commands.
 *
 * Twin: src/sql/plain/delivery/base/restore_settings.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/utility.h"

#include "access/xact.h"
#include "catalog/namespace.h"
#include "catalog/pg_type_d.h"
#include "commands/async.h"
#include "commands/prepare.h"
#include "commands/sequence.h"
#include "executor/spi.h"
#include "miscadmin.h"
#include "storage/lock.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/portal.h"

RS_FUNCTION_INFO(rs_sql_reset_session);
RS_FUNCTION_INFO(rs_sql_restore_settings);

/* False if no PREPARE has run since deallocate_prepared. */
static bool may_have_prepared = true;

/* Reset all settings, and then set these pairs of a name and a value, in their order. */
static void
restore_settings(ArrayType *saved)
{
	int commit_level = synchronous_commit;
	Datum *texts;
	bool *nulls;
	int count;

	if (ARR_NDIM(saved) != 2 || ARR_DIMS(saved)[1] != 2)
		ereport(ERROR, errcode(ERRCODE_INVALID_PARAMETER_VALUE),
				errmsg("saved settings must be pairs of a name and a value"),
				errhint("Pass a result of ruststream_internal.save_settings()."));
	deconstruct_array(saved, TEXTOID, -1, false, TYPALIGN_INT, &texts, &nulls, &count);
	ResetAllOptions();
	for (int i = 0; i < count; i += 2)
	{
		const char *name;
		const char *value;
		const char *current;

		if (nulls[i] || nulls[i + 1])
			continue;
		name = TextDatumGetCString(texts[i]);
		value = TextDatumGetCString(texts[i + 1]);
		current = GetConfigOptionByName(name, NULL, /* missing_ok */ true);
		/* Leave a default alone, so that it still follows the configuration file. */
		if (strcmp(value, current != NULL ? current : "") != 0)
			SetConfigOption(name, value, superuser() ? PGC_SUSET : PGC_USERSET, PGC_S_SESSION);
	}
	rs_raise_commit_level(commit_level);
}

static void
note_prepare(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	if (IsA(command, PrepareStmt))
		may_have_prepared = true;
	rs_utility_continue(call);
}

/* Remove the statements of PREPARE.  Those that the driver has prepared must stay. */
static void
deallocate_prepared(void)
{
	int rc;

	rs_utility_wrap(note_prepare);
	SPI_connect();
	rc = SPI_execute("SELECT p.name FROM pg_catalog.pg_prepared_statement() AS p WHERE p.from_sql",
					 /* read_only */ true, 0);
	if (rc != SPI_OK_SELECT)
		elog(ERROR, "could not list the prepared statements: %s", SPI_result_code_string(rc));
	for (uint64 i = 0; i < SPI_processed; i++)
		DropPreparedStatement(SPI_getvalue(SPI_tuptable->vals[i], SPI_tuptable->tupdesc, 1), false);
	SPI_finish();
	may_have_prepared = false;
}

Datum
rs_sql_reset_session(PG_FUNCTION_ARGS)
{
	/* Refuse the call where the server would refuse CLOSE, DISCARD or RESET. */
	PreventCommandIfParallelMode("reset_session");
	if (InSecurityRestrictedOperation())
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("cannot execute reset_session within security-restricted operation"),
				errhint("Call it in a statement of its own."));

	if (may_have_prepared)
		deallocate_prepared();
	PortalHashTableDeleteAll();
	Async_UnlistenAll();
	ResetSequenceCaches();
	ResetTempTableNamespace();
	LockReleaseSession(USER_LOCKMETHOD);
	restore_settings(PG_GETARG_ARRAYTYPE_P(0));
	PG_RETURN_VOID();
}

/* Only version 0.4 declares this function.  pg_upgrade needs the symbol for that declaration. */
Datum
rs_sql_restore_settings(PG_FUNCTION_ARGS)
{
	elog(ERROR, "restore_settings was removed in version 0.5");
}
