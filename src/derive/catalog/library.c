/*-------------------------------------------------------------------------
 *
 * library.c
 *	  Decide whether the library ruststream_derive may work.
 *
 * This library calls the queue's functions and shares its structures, so both must come from one
 * build.  If they do not, the server must still start.  So this library then loads without an error
 * (see RS_EXPORT), registers nothing, and refuses each of its SQL functions.  One of these is the
 * trigger of the sources, so a write fails instead of being lost.
 *
 * Some hooks must be in every session, such as those that guard partial aggregates.  So a server
 * with workers must preload this library too, or else no view has a run.  Writers still load the
 * library and record their changes, and the views catch up after a restart.  A server that preloads
 * neither library has no workers, and serves for tests.  There, a session may do runs itself.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive_methods.h"
#include "derive/catalog/library.h"

#include "miscadmin.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_is_preloaded);

static bool is_preloaded = false;

static bool
matches_queue(void)
{
	return strcmp(rs_queue_build, RUSTSTREAM_BUILD) == 0;
}

bool
rs_library_init(void)
{
	/* The dynamic linker has mapped the queue's library, but only the server calls its _PG_init. */
	load_file("ruststream", /* restricted */ false);
	is_preloaded = process_shared_preload_libraries_in_progress && !IsBinaryUpgrade;
	return matches_queue();
}

bool
rs_derive_preloaded(void)
{
	return is_preloaded;
}

void
rs_require_preloaded(void)
{
	if (rs_preloaded() && !is_preloaded)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("the server does not preload library \"%s\"", RS_DERIVE_EXTENSION),
				errhint("Add it to postgresql.conf, as in shared_preload_libraries = "
						"'ruststream, ruststream_derive', and restart the server."));
}

const Pg_finfo_record *
rs_derive_function_info(bool checks_version)
{
	static const Pg_finfo_record version_1 = {1};

	if (!matches_queue())
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("library \"%s\" does not match library \"ruststream\"", RS_DERIVE_EXTENSION),
				errdetail("It comes from build %s, and ruststream comes from build %s.",
						  RUSTSTREAM_BUILD, rs_queue_build),
				errhint("Install both libraries from the same build, and restart the server."));
	if (checks_version)
	{
		rs_require_served_version("ruststream");
		rs_require_served_version(RS_DERIVE_EXTENSION);
	}
	return &version_1;
}

/* ruststream_internal.is_preloaded() */
Datum
rs_sql_is_preloaded(PG_FUNCTION_ARGS)
{
	PG_RETURN_BOOL(is_preloaded);
}
