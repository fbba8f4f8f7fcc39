/*-------------------------------------------------------------------------
 *
 * outside_script.c
 *	  Let an update script repeat an administrator's GRANT or REVOKE.
 *
 * PostgreSQL takes the privileges that an extension's script leaves on an object for the initial
 * ones, and pg_dump writes only the differences from those.  So a grant that the script itself
 * repeated would be missing from each later dump.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/version.h"

#include "commands/extension.h"
#include "executor/spi.h"
#include "utils/builtins.h"

RS_FUNCTION_INFO(rs_sql_outside_script);
Datum
rs_sql_outside_script(PG_FUNCTION_ARGS)
{
	const char *command = text_to_cstring(PG_GETARG_TEXT_PP(0));

	if (!creating_extension)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("only the script of an extension can call outside_script"));

	creating_extension = false;
	PG_TRY();
	{
		int rc;

		SPI_connect();
		rc = SPI_execute(command, false, 0);
		if (rc < 0)
			elog(ERROR, "could not execute \"%s\": %s", command, SPI_result_code_string(rc));
		SPI_finish();
	}
	PG_FINALLY();
	{
		creating_extension = true;
	}
	PG_END_TRY();
	PG_RETURN_VOID();
}
