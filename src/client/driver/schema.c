/*-------------------------------------------------------------------------
 *
 * schema.c
 *	  Check the version of our tables, create them and upgrade them.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

static bool
refuse_version(rs_session *session, int64_t version)
{
	const char *hint = version > RS_SCHEMA_VERSION ? "Use a newer version of ruststream."
												   : "Run: ruststream install URL";

	if (version == 0)
		return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
						"this database has no ruststream tables yet");
	return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
					"the ruststream tables in this database have version %lld, but this program "
					"needs version %d",
					(long long) version, RS_SCHEMA_VERSION);
}

bool
rs_check_version(rs_session *session)
{
	return session->driver->find_version(session) &&
		   (session->number == RS_SCHEMA_VERSION || refuse_version(session, session->number));
}

bool
rs_make_tables(rs_session *session, const char *const scripts[RS_SCHEMA_VERSION],
			   bool (*run)(rs_session *session, const char *script))
{
	for (int version = 0; version < RS_SCHEMA_VERSION; version++)
	{
		if (!session->driver->find_version(session) ||
			(session->number == version && !run(session, scripts[version])))
			return false;
	}
	return rs_check_version(session);
}
