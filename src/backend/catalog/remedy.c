/*-------------------------------------------------------------------------
 *
 * remedy.c
 *	  The SQL that fixes the cause of one of our errors.
 *
 * ruststream.why offers this SQL to an administrator.  A hint is text for people, and users' code
 * can raise any hint.  So the remedy stays in this process, beside the error.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"

#include "utils/memutils.h"

static char *remedy = NULL; /* in TopMemoryContext */

void
rs_remedy_set(const char *sql)
{
	rs_remedy_clear();
	remedy = MemoryContextStrdup(TopMemoryContext, sql);
}

int
rs_errremedy(const char *sql)
{
	rs_remedy_set(sql);
	return errhint("Run %s.", sql);
}

void
rs_remedy_clear(void)
{
	if (remedy != NULL)
		pfree(remedy);
	remedy = NULL;
}

char *
rs_remedy(void)
{
	return remedy != NULL ? pstrdup(remedy) : NULL;
}
