/*-------------------------------------------------------------------------
 *
 * extension.c
 *	  Find the extension ruststream_derive, and call its SQL functions.
 *
 * Nothing is cached, so each process notices its creation and its drop.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/catalog/catalog.h"
#include "derive/catalog/entrance.h"

#include "catalog/namespace.h"
#include "commands/extension.h"
#include "storage/lmgr.h"
#include "utils/lsyscache.h"

/* Return the extension, or InvalidOid.  It may lack its tables while it is created or dropped. */
static Oid
find_extension(void)
{
	Oid schema = get_namespace_oid(RS_INTERNAL_SCHEMA, true);

	if (!OidIsValid(get_relname_relid("derived", schema)))
		return InvalidOid;
	return get_extension_oid(RS_DERIVE_EXTENSION, true);
}

bool
rs_has_derive(void)
{
	return OidIsValid(find_extension());
}

bool
rs_hold_derive(void)
{
	Oid extension = find_extension();

	if (!OidIsValid(extension))
		return false;
	/* DROP EXTENSION takes this lock before those of the members, in change/reconcile.c. */
	LockRelationOid(rs_objects()->subscription, AccessShareLock);
	return find_extension() == extension;
}

static void
require_any_version(void)
{
	if (!rs_has_derive())
		rs_refuse_missing_derive();
}

void
rs_require_derive(void)
{
	require_any_version();
	rs_require_served_version(RS_DERIVE_EXTENSION);
}

NullableDatum
rs_derive_call(const char *name, int count, const NullableDatum *arguments)
{
	require_any_version();
	return rs_call_member(RS_DERIVE_EXTENSION, name, count, arguments);
}

NullableDatum
rs_derive_call_as_extension(const char *name, int count, const NullableDatum *arguments)
{
	NullableDatum result;

	require_any_version();
	rs_begin_code(RS_CODE_OURS);
	result = rs_call_member_as_owner(RS_DERIVE_EXTENSION, name, count, arguments);
	rs_end_code();
	return result;
}
