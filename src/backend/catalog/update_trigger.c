/*-------------------------------------------------------------------------
 *
 * update_trigger.c
 *	  Let an update script create a trigger on a user's table, without running that user's code.
 *
 * The script runs as a superuser.  CREATE TRIGGER would simplify the expressions in the partition
 * keys, and so call their immutable functions.  A check in SQL would not do, because the user could
 * swap the table's name after it.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/version.h"

#include "access/xact.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_partitioned_table.h"
#include "commands/extension.h"
#include "commands/trigger.h"
#include "storage/lmgr.h"
#include "tcop/tcopprot.h"
#include "utils/builtins.h"
#include "utils/syscache.h"

static bool
has_partition_expression(Oid relid)
{
	HeapTuple tuple = SearchSysCache1(PARTRELID, ObjectIdGetDatum(relid));
	bool isnull;

	if (!HeapTupleIsValid(tuple))
		return false;
	(void) SysCacheGetAttr(PARTRELID, tuple, Anum_pg_partitioned_table_partexprs, &isnull);
	ReleaseSysCache(tuple);
	return !isnull;
}

/* ruststream_internal.create_trigger_in_update(relation, command) */
RS_FUNCTION_INFO(rs_sql_create_trigger_in_update);
Datum
rs_sql_create_trigger_in_update(PG_FUNCTION_ARGS)
{
	Oid relid = PG_GETARG_OID(0);
	const char *command = text_to_cstring(PG_GETARG_TEXT_PP(1));
	List *statements;
	Node *statement;
	ListCell *cell;

	if (!creating_extension)
		ereport(ERROR, errcode(ERRCODE_FEATURE_NOT_SUPPORTED),
				errmsg("only the script of an extension can call create_trigger_in_update"));
	statements = pg_parse_query(command);
	statement = list_length(statements) == 1 ? linitial_node(RawStmt, statements)->stmt : NULL;
	if (statement == NULL || !IsA(statement, CreateTrigStmt))
		elog(ERROR, "\"%s\" does not create a trigger", command);

	/* These locks keep the owner from adding a partition after the check. */
	LockRelationOid(relid, ShareRowExclusiveLock);
	foreach (cell, find_all_inheritors(relid, ShareRowExclusiveLock, NULL))
	{
		if (has_partition_expression(lfirst_oid(cell)))
			PG_RETURN_BOOL(false);
	}
	(void) CreateTrigger((CreateTrigStmt *) statement, command, relid, InvalidOid, InvalidOid,
						 InvalidOid, InvalidOid, InvalidOid, NULL, false, false);
	CommandCounterIncrement();
	PG_RETURN_BOOL(true);
}
