/*-------------------------------------------------------------------------
 *
 * distrust.c
 *	  Keep a caller's session from influencing code that runs there as another role.
 *
 * A function of a policy or a constraint may name a table without its schema, or read a setting.
 * It must get the same result as in a worker.  Otherwise our answer is wrong, or the caller can
 * supply a view, and so run its own code as the other role.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/catalog.h"
#include "backend/catalog/distrust.h"
#include "backend/compat.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "access/transam.h"
#include "catalog/namespace.h"
#include "catalog/pg_cast.h"
#include "catalog/pg_db_role_setting.h"
#include "catalog/pg_type.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/fmgroids.h"
#include "utils/guc_tables.h"
#include "utils/lsyscache.h"
#include "utils/plancache.h"
#include "utils/rel.h"
#include "utils/typcache.h"

/* Our flag in the security context, which rs_become_again and each abort restore. */
#define DISTRUSTS_CALLER 0x10000

/* The beginning of each message that refuses a caller. */
#define REFUSAL "code of another role cannot"

/* Change a setting if possible, unless it belongs to the caller's connection or transaction. */
static void
set(const char *name, const char *value)
{
	if ((GetConfigOptionFlags(name, true) & GUC_NO_RESET_ALL) == 0 &&
		strstr(name, "_timeout") == NULL && strcmp(name, "client_encoding") != 0)
		(void) set_config_option(name, value, PGC_USERSET, PGC_S_SESSION, GUC_ACTION_SAVE, true,
								 DEBUG5, false);
}

static const char *
built_in_value(struct config_generic *setting)
{
	const char *text;

	switch (setting->vartype)
	{
		case PGC_BOOL:
			return rs_boot_value(setting, bool) ? "on" : "off";
		case PGC_INT:
			return psprintf("%d", rs_boot_value(setting, int));
		case PGC_REAL:
			return psprintf("%g", rs_boot_value(setting, real));
		case PGC_ENUM:
			return rs_enum_word(setting, rs_boot_value(setting, enum));
		case PGC_STRING:
			break;
	}
	text = rs_boot_value(setting, string);
	return text != NULL ? text : "";
}

/*
 * Undo the settings that the caller has chosen.  If the session has begun with such a setting, it
 * does not know the server's value, so use the built-in one.
 */
static void
undo_callers_settings(void)
{
	int count;
	struct config_generic **settings = rs_guc_variables(&count);

	for (int i = 0; i < count; i++)
	{
		struct config_generic *setting = settings[i];

		if (setting->context == PGC_USERSET && setting->source >= PGC_S_USER &&
			setting->source != PGC_S_OVERRIDE)
			set(setting->name, setting->reset_source < PGC_S_USER ? NULL : built_in_value(setting));
	}
}

/* Apply the settings of ALTER ROLE and ALTER DATABASE.  InvalidOid means all of them. */
static void
apply_stored_settings(Oid database, Oid role)
{
	Relation catalog = table_open(DbRoleSettingRelationId, AccessShareLock);
	ScanKeyData keys[2];
	SysScanDesc scan;
	HeapTuple tuple;
	Datum array = 0;
	Datum *items = NULL;
	bool isnull = true;
	int count = 0;

	ScanKeyInit(&keys[0], Anum_pg_db_role_setting_setdatabase, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(database));
	ScanKeyInit(&keys[1], Anum_pg_db_role_setting_setrole, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(role));
	scan = systable_beginscan(catalog, DbRoleSettingDatidRolidIndexId, true, NULL, 2, keys);
	tuple = systable_getnext(scan);
	if (HeapTupleIsValid(tuple))
		array = heap_getattr(tuple, Anum_pg_db_role_setting_setconfig, RelationGetDescr(catalog),
							 &isnull);
	if (!isnull)
		deconstruct_array(DatumGetArrayTypeP(array), TEXTOID, -1, false, TYPALIGN_INT, &items, NULL,
						  &count);
	for (int i = 0; i < count; i++)
	{
		char *name;
		char *value;

		ParseLongOption(TextDatumGetCString(items[i]), &name, &value);
		set(name, value);
#if PG_VERSION_NUM < 160000
		free(name);
		free(value);
#endif
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
}

/* Return true if a cast leads from or to a type, or its array type. */
static bool
has_cast(Form_pg_type type)
{
	Relation catalog = table_open(CastRelationId, AccessShareLock);
	SysScanDesc scan = systable_beginscan(catalog, InvalidOid, false, NULL, 0, NULL);
	HeapTuple tuple;
	bool found = false;

	while (!found && HeapTupleIsValid(tuple = systable_getnext(scan)))
	{
		Form_pg_cast cast = (Form_pg_cast) GETSTRUCT(tuple);

		found = cast->castsource == type->oid || cast->castsource == type->typarray ||
				cast->casttarget == type->oid || cast->casttarget == type->typarray;
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
	return found;
}

/* Return true if a column of the temporary row has a user's type that the hidden row lacks. */
static bool
adds_type(Oid temporary, Oid hidden)
{
	TupleDesc columns = lookup_rowtype_tupdesc_copy(temporary, -1);
	TupleDesc known = lookup_rowtype_tupdesc_copy(hidden, -1);

	for (int i = 0; i < columns->natts; i++)
	{
		Oid type = TupleDescAttr(columns, i)->atttypid;
		bool is_known = type < FirstNormalObjectId;

		for (int j = 0; j < known->natts && !is_known; j++)
			is_known = TupleDescAttr(known, j)->atttypid == type;
		if (!is_known)
			return true;
	}
	return false;
}

/*
 * Return true if a temporary type can stand in for a permanent one without running the caller's
 * code.  Programs commonly make temporary copies of tables, so allow such row types.
 */
static bool
is_harmless(Form_pg_type temporary, Form_pg_type hidden)
{
	/* Their element types decide. */
	if (IsTrueArrayType(temporary) && IsTrueArrayType(hidden))
		return true;
	return temporary->typtype == TYPTYPE_COMPOSITE && hidden->typtype == TYPTYPE_COMPOSITE &&
		   !adds_type(temporary->oid, hidden->oid) && !has_cast(temporary);
}

/* Return true if a temporary type has the name of a permanent one, and is not harmless. */
static bool
hides_type(Relation catalog, Form_pg_type temporary)
{
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;
	bool hides = false;

	ScanKeyInit(&key, Anum_pg_type_typname, BTEqualStrategyNumber, F_NAMEEQ,
				NameGetDatum(&temporary->typname));
	scan = systable_beginscan(catalog, TypeNameNspIndexId, true, NULL, 1, &key);
	while (!hides && HeapTupleIsValid(tuple = systable_getnext(scan)))
	{
		Form_pg_type other = (Form_pg_type) GETSTRUCT(tuple);

		hides = !isAnyTempNamespace(other->typnamespace) && !is_harmless(temporary, other);
	}
	systable_endscan(scan);
	return hides;
}

/*
 * Refuse a caller whose temporary types hide others.  A function with a search_path of its own
 * finds them first, and a domain's constraint or a cast would then run the caller's code.
 */
static void
refuse_callers_types(Oid schema)
{
	Relation catalog = table_open(TypeRelationId, AccessShareLock);
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;

	ScanKeyInit(&key, Anum_pg_type_typnamespace, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(schema));
	scan = systable_beginscan(catalog, InvalidOid, false, NULL, 1, &key);
	while (HeapTupleIsValid(tuple = systable_getnext(scan)))
	{
		Form_pg_type type = (Form_pg_type) GETSTRUCT(tuple);

		if (type->typowner != GetUserId() && hides_type(catalog, type))
			ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
					errmsg(REFUSAL " run beside the temporary type \"%s\"", NameStr(type->typname)),
					errdetail("The type hides a permanent type with the same name."),
					errhint("Rename or drop the temporary type or table."));
	}
	systable_endscan(scan);
	table_close(catalog, AccessShareLock);
}

void
rs_distrust_caller(const char *search_path)
{
	Oid role;
	int context;
	Oid temporary;
	Oid toast;

	GetUserIdAndSecContext(&role, &context);
	SetUserIdAndSecContext(role, context | DISTRUSTS_CALLER);
	undo_callers_settings();
	apply_stored_settings(MyDatabaseId, InvalidOid);
	apply_stored_settings(InvalidOid, role);
	apply_stored_settings(MyDatabaseId, role);
	/* If it is off, we could not find the task.  A worker reports that, with a remedy. */
	set("row_security", "on");

	/* The temporary schema cannot be left out.  It comes first, unless the path names it. */
	if (search_path == NULL)
		search_path = namespace_search_path;
	set("search_path", psprintf("%s, pg_temp", search_path[0] != '\0' ? search_path : "\"\""));
	GetTempNamespaceState(&temporary, &toast);
	if (!OidIsValid(temporary))
		return;
	refuse_callers_types(temporary);
	/* The caller may have run the same functions, and so left plans that use its views. */
	ResetPlanCache();
}

bool
rs_distrusts_caller(void)
{
	Oid role;
	int context;

	GetUserIdAndSecContext(&role, &context);
	return (context & DISTRUSTS_CALLER) != 0;
}

void
rs_refuse_callers_table(Oid relid)
{
	if (isTempNamespace(get_rel_namespace(relid)) && rs_relation_owner(relid) != GetUserId())
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg(REFUSAL " use the temporary relation \"%s\"", get_rel_name(relid)),
				errhint("Rename or drop the relation, or write the table's schema in that code."));
}

bool
rs_error_refuses_caller(const ErrorData *error)
{
	return error->message_id != NULL && strncmp(error->message_id, REFUSAL, strlen(REFUSAL)) == 0;
}
