/*-------------------------------------------------------------------------
 *
 * renew_function.c
 *	  Give a function a new version of its row in pg_proc, so that all sessions compile it again.
 *
 * sql/extension/follow_types.sql does that as a superuser.  The command ALTER ROUTINE would fire
 * the users' event triggers with that role, and Citus would send it to its nodes.  So we call the
 * function that implements the command.  It writes the row even if there is nothing to change.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/catalog/version.h"

#include "access/htup_details.h"
#include "catalog/pg_proc.h"
#include "commands/defrem.h"
#include "nodes/makefuncs.h"
#include "parser/parse_node.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/* Return the name and the argument types of a function, or NULL if it was dropped. */
static ObjectWithArgs *
signature_of(Oid function)
{
	HeapTuple tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));
	ObjectWithArgs *signature;
	Form_pg_proc row;
	char *schema;

	if (!HeapTupleIsValid(tuple))
		return NULL;
	row = (Form_pg_proc) GETSTRUCT(tuple);
	schema = get_namespace_name(row->pronamespace);
	if (schema == NULL)
		return NULL;
	signature = makeNode(ObjectWithArgs);
	signature->objname = list_make2(makeString(schema), makeString(NameStr(row->proname)));
	for (int i = 0; i < row->pronargs; i++)
		signature->objargs =
			lappend(signature->objargs, makeTypeNameFromOid(row->proargtypes.values[i], -1));
	return signature;
}

/* ruststream_internal.rewrite_function(function) */
RS_FUNCTION_INFO(rs_sql_rewrite_function);
Datum
rs_sql_rewrite_function(PG_FUNCTION_ARGS)
{
	Oid function = PG_GETARG_OID(0);
	AlterFunctionStmt *alter = makeNode(AlterFunctionStmt);
	ObjectAddress altered;

	/* An earlier try may have waited for another transaction's version of the row. */
	AcceptInvalidationMessages();
	alter->objtype = OBJECT_ROUTINE;
	alter->func = signature_of(function);
	if (alter->func == NULL)
		PG_RETURN_VOID();
	altered = AlterFunction(make_parsestate(NULL), alter);
	rs_require_same(altered.objectId == function, strVal(llast(alter->func->objname)));
	PG_RETURN_VOID();
}
