/*-------------------------------------------------------------------------
 *
 * version.c
 *	  Refuse a schema of another version, because the command line uses its internal objects.
 *
 * Twin: src/python/pg_ruststream/api/versions.py
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"

bool
is_newer_version(const char *version)
{
	const char *own = RUSTSTREAM_VERSION;

	for (;;)
	{
		char *end;
		char *own_end;
		long number = strtol(version, &end, 10);
		long own_number = strtol(own, &own_end, 10);

		if (number != own_number)
			return number > own_number;
		if (*end != '.' || *own_end != '.')
			return *end == '.';
		version = end + 1;
		own = own_end + 1;
	}
}

bool
check_version(const char *version, const char *installer, rs_error *error)
{
	const char *hint = "Run ruststream install.";

	if (strcmp(version, RUSTSTREAM_VERSION) == 0)
		return true;
	if (is_newer_version(version))
		hint = "Update the command line to the version of the database.";
	else if (strcmp(installer, "pg_tle") == 0)
		hint = "Call pgtle.install_update_path with the new ruststream.sql, and "
			   "pgtle.set_default_version. "
			   "Then run ALTER EXTENSION ruststream UPDATE.";
	else if (strcmp(installer, "extension") == 0)
		hint = "Run ALTER EXTENSION ruststream UPDATE as a superuser.";
	return rs_error_set(error, RUSTSTREAM_NOT_INSTALLED, "", hint,
						"the database has ruststream %s, but this program needs %s", version,
						RUSTSTREAM_VERSION);
}
