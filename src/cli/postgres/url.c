/*-------------------------------------------------------------------------
 *
 * url.c
 *	  Compare two URLs of PostgreSQL, for url_file.c.
 *
 *-------------------------------------------------------------------------
 */
#include "cli/cli.h"
#include "client/base/base.h"

#include <libpq-fe.h>

bool
has_same_postgres_target(const char *old_url, const char *new_url)
{
	PQconninfoOption *old = PQconninfoParse(old_url, NULL);
	PQconninfoOption *new = PQconninfoParse(new_url, NULL);
	bool is_same = old != NULL && new != NULL;
	bool names_database = false;
	bool has_same_user = false;

	/* libpq lists all options, always in the same order. */
	for (int i = 0; is_same && old[i].keyword != NULL; i++)
	{
		if (strcmp(old[i].keyword, "dbname") == 0)
			names_database = old[i].val != NULL && old[i].val[0] != '\0';
		if (strcmp(old[i].keyword, "user") == 0)
			has_same_user = rs_same_text(old[i].val, new[i].val);
		else if (strcmp(old[i].keyword, "password") != 0)
			is_same = rs_same_text(old[i].val, new[i].val);
	}
	PQconninfoFree(old);
	PQconninfoFree(new);
	/* By default, the database has the name of the user. */
	return is_same && (names_database || has_same_user);
}
