/*-------------------------------------------------------------------------
 *
 * schema.c
 *	  Check the version of our tables, create them and upgrade them.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/driver.h"

/* Return the version of our tables that this library uses. */
static int
needed_version(const rs_session *session)
{
	int version = 0;

	while (session->driver->scripts[version] != NULL)
		version++;
	return version;
}

static bool
refuse_version(rs_session *session, int64_t version)
{
	const char *hint = "Run: ruststream install URL";

	if (version > needed_version(session))
		hint = "Use a newer version of ruststream.";
	if (version == 0)
		return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
						"this database has no ruststream tables yet");
	return rs_raise(session, RUSTSTREAM_NOT_INSTALLED, "", hint,
					"the ruststream tables in this database have version %lld, but this program "
					"needs version %d",
					(long long) version, needed_version(session));
}

bool
rs_check_version(rs_session *session)
{
	if (!session->driver->find_version(session))
		return false;
	if (session->number != needed_version(session))
		return refuse_version(session, session->number);
	return true;
}

bool
rs_make_tables(rs_session *session, bool (*run)(rs_session *session, const char *script))
{
	for (int version = 0; version < needed_version(session); version++)
	{
		if (!session->driver->find_version(session))
			return false;
		if (session->number == version && !run(session, session->driver->scripts[version]))
			return false;
	}
	return rs_check_version(session);
}
