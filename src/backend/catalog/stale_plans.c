/*-------------------------------------------------------------------------
 *
 * stale_plans.c
 *	  Discard the plans of users' functions that PostgreSQL keeps after a migration.
 *
 * A user's code must have the effect that it has in a new session.  But the server does not know
 * all dependencies of a plan:
 *
 * - A plan of PL/pgSQL that reads or assigns a field of a row has the field's type.  After that
 *   type has changed, the plan fails, or rounds to the old type.
 * - A plan has the results of immutable functions with constant arguments.  It does not depend on
 *   the functions that those have called.
 *
 * Each change of a function changes rs_catalog_generation.  So does each change of a column,
 * through the event trigger in src/sql/extension/follow_types.sql.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/stale_plans.h"

#include "utils/plancache.h"

void
rs_discard_stale_plans(void)
{
	/* The first call discards them too, because the library may be younger than the session. */
	static uint64 discarded_at = PG_UINT64_MAX;

	if (discarded_at == rs_catalog_generation())
		return;
	discarded_at = rs_catalog_generation();
	ResetPlanCache();
}
