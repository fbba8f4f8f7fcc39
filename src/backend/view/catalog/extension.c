/*-------------------------------------------------------------------------
 *
 * extension.c
 *	  Find out whether this database has the extension ruststream_derive.
 *
 * Nothing is cached, so each process notices its creation and its drop.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view/catalog/catalog.h"

#include "catalog/dependency.h"
#include "catalog/pg_class.h"
#include "catalog/pg_extension.h"
#include "commands/extension.h"
#include "storage/lmgr.h"
#include "utils/lsyscache.h"

/* Return the extension that has the views' tables, or InvalidOid. */
static Oid
find_extension(void)
{
	const RsObjects *objects = rs_objects(true);

	if (objects == NULL)
		return InvalidOid;
	return getExtensionOfObject(RelationRelationId, get_relname_relid("derived", objects->schema));
}

bool
rs_has_views(void)
{
	return OidIsValid(find_extension());
}

bool
rs_hold_views(void)
{
	Oid extension = find_extension();

	if (!OidIsValid(extension))
		return false;
	/* DROP EXTENSION takes this lock before those of the members, so we cannot deadlock on them. */
	LockDatabaseObject(ExtensionRelationId, extension, 0, AccessShareLock);
	return find_extension() == extension;
}

void
rs_require_views(void)
{
	const char *name = get_extension_name(find_extension());

	if (name == NULL)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("extension \"%s\" is not installed in this database", RS_VIEW_EXTENSION),
				errhint("Run CREATE EXTENSION %s.", RS_VIEW_EXTENSION));
	if (!rs_has_library_version(name))
		rs_refuse_other_version(name);
}
