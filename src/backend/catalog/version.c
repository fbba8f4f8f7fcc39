/*-------------------------------------------------------------------------
 *
 * version.c
 *	  Refuse an extension that has another version than the library.
 *
 * Between the restart with a new library and ALTER EXTENSION .. UPDATE, the old declarations would
 * call our functions with the old arguments.  The server asks for a function's calling convention
 * before its first call in a session, and again if its declaration has changed.  So the macro
 * RS_FUNCTION_INFO checks the version there, which costs later calls nothing.  The server remembers
 * no refusal, so the same session can call the function after the update.
 *
 * An application must not fail meanwhile.  So publish, the triggers and the functions that follow
 * DDL accept an older version (RS_ANY_VERSION_FUNCTION_INFO).  The supervisor starts no workers.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/version.h"
#include "backend/derive_methods.h"
#include "backend/shmem/shmem.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/pg_extension.h"
#include "commands/dbcommands.h"
#include "commands/extension.h"
#include "miscadmin.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"

RS_ANY_VERSION_FUNCTION_INFO(rs_sql_check_library);

/* Return the version of an extension in this database, or NULL if it is not installed. */
static char *
installed_version(const char *extension)
{
	Relation relation = table_open(ExtensionRelationId, AccessShareLock);
	char *version = NULL;
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;
	bool isnull;

	ScanKeyInit(&key, Anum_pg_extension_extname, BTEqualStrategyNumber, F_NAMEEQ,
				CStringGetDatum(extension));
	scan = systable_beginscan(relation, ExtensionNameIndexId, true, NULL, 1, &key);
	if (HeapTupleIsValid(tuple = systable_getnext(scan)))
		version = TextDatumGetCString(
			heap_getattr(tuple, Anum_pg_extension_extversion, RelationGetDescr(relation), &isnull));
	systable_endscan(scan);
	table_close(relation, AccessShareLock);
	return version;
}

/* Compare two versions by their numbers.  A missing number counts as 0. */
static int
compare_versions(const char *left, const char *right)
{
	for (int i = 0; i < 3; i++)
	{
		char *left_end;
		char *right_end;
		long a = strtol(left, &left_end, 10);
		long b = strtol(right, &right_end, 10);

		if (a != b)
			return a < b ? -1 : 1;
		left = *left_end == '.' ? left_end + 1 : left_end;
		right = *right_end == '.' ? right_end + 1 : right_end;
	}
	return 0;
}

static bool
is_newer_than_library(const char *version)
{
	return version != NULL && compare_versions(version, RUSTSTREAM_VERSION) > 0;
}

bool
rs_has_other_version(const char *extension)
{
	const char *version = installed_version(extension);

	return version != NULL && strcmp(version, RUSTSTREAM_VERSION) != 0;
}

void
rs_report_version(int level, const char *extension)
{
	const char *version = installed_version(extension);

	ereport(level, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
			level < ERROR
				? errmsg("workers wait, because extension \"%s\" in database \"%s\" does not match "
						 "the version of its library",
						 extension, get_database_name(MyDatabaseId))
				: errmsg("extension \"%s\" in this database does not match the version of its "
						 "library",
						 extension),
			errdetail("The extension has version %s. The library has version %s.",
					  version != NULL ? version : "none", RUSTSTREAM_VERSION),
			is_newer_than_library(version)
				? errhint("Install version %s of the library, and restart the server.", version)
				: errhint("Run ALTER EXTENSION %s UPDATE.", extension));
}

/*
 * CREATE FUNCTION also asks for the calling convention.  So accept another version while pg_upgrade
 * restores it, or while the extension's own script runs, which further scripts may follow.
 */
void
rs_require_served_version(const char *extension)
{
	if (IsBinaryUpgrade ||
		(creating_extension && CurrentExtensionObject == get_extension_oid(extension, true)))
		return;
	if (rs_has_other_version(extension))
		rs_report_version(ERROR, extension);
}

void
rs_refuse_newer_version(const char *extension)
{
	if (is_newer_than_library(installed_version(extension)))
		rs_report_version(ERROR, extension);
}

const Pg_finfo_record *
rs_function_info(void)
{
	static const Pg_finfo_record version_1 = {1};

	rs_require_served_version("ruststream");
	return &version_1;
}

/*
 * Begin an update script.  pg_extension already has the script's target version, so this refuses an
 * update beyond the library.  The supervisor starts the waiting workers after the commit.
 */
Datum
rs_sql_check_library(PG_FUNCTION_ARGS)
{
	const char *extension = NameStr(*PG_GETARG_NAME(0));

	rs_refuse_newer_version(extension);
	if (strcmp(extension, RS_DERIVE_EXTENSION) == 0)
		rs_require_served_version("ruststream");
	rs_wake_supervisor_at_commit();
	PG_RETURN_VOID();
}
