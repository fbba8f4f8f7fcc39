/*-------------------------------------------------------------------------
 *
 * target.c
 *	  Create the target of a derived table, keep its columns in step with the view, and check it.
 *
 * The commands are trees that give each type and collation by its OID.  They must name the target,
 * so they first keep its name from passing to another table.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/apply/apply.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/relation.h"
#include "catalog/index.h"
#include "catalog/namespace.h"
#include "catalog/pg_namespace_d.h"
#include "catalog/pg_type_d.h"
#include "commands/defrem.h"
#include "common/hashfn.h"
#include "nodes/makefuncs.h"
#include "storage/lmgr.h"
#include "tcop/utility.h"
#include "utils/builtins.h"
#include "utils/inval.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/ruleutils.h"
#include "utils/snapmgr.h"
#include "utils/syscache.h"
#include "utils/typcache.h"

/* Return true if one of the indexes of a relation passes a test for a key. */
static bool
has_index(Oid relid, List *key, bool (*fits)(Relation table, Relation index, List *key))
{
	Relation table = relation_open(relid, AccessShareLock);
	bool is_found = false;
	ListCell *cell;

	foreach (cell, RelationGetIndexList(table))
	{
		Relation index = index_open(lfirst_oid(cell), AccessShareLock);

		is_found |= fits(table, index, key);
		index_close(index, NoLock);
	}
	relation_close(table, NoLock);
	return is_found;
}

/* ----------------------------------------------------------------- commands */

/* Run the raw tree of a utility command, and make its effects visible to the next one. */
static void
run_command(void *command)
{
	PlannedStmt *statement = makeNode(PlannedStmt);

	statement->commandType = CMD_UTILITY;
	statement->utilityStmt = command;
	statement->stmt_location = -1;
	PushActiveSnapshot(GetTransactionSnapshot());
	rs_begin_code(RS_CODE_OURS);
	ProcessUtility(statement, "", false, PROCESS_UTILITY_QUERY, NULL, NULL, None_Receiver, NULL);
	rs_end_code();
	PopActiveSnapshot();
	CommandCounterIncrement();
}

/*
 * Return a name that keeps meaning the target.  "mode" should be the lock that the command needs,
 * because upgrading a lock risks a deadlock.
 */
static RangeVar *
lock_for_command(Oid target, LOCKMODE mode)
{
	LockRelationOid(target, mode);
	return makeRangeVar(rs_hold_schema_name(get_rel_namespace(target)), get_rel_name(target), -1);
}

static ColumnDef *
column_like(Form_pg_attribute column)
{
	return makeColumnDef(NameStr(column->attname), column->atttypid, column->atttypmod,
						 column->attcollation);
}

/* Create a B-tree on columns or expressions of the target, which they read as relation 1. */
static void
create_index(Oid target, List *terms, bool is_unique)
{
	IndexStmt *create = makeNode(IndexStmt);
	ListCell *cell;

	foreach (cell, terms)
	{
		IndexElem *element = makeNode(IndexElem);

		if (IsA(lfirst(cell), Var))
			element->name = get_attname(target, lfirst_node(Var, cell)->varattno, false);
		else
			element->expr = lfirst(cell);
		create->indexParams = lappend(create->indexParams, element);
	}
	create->relation = lock_for_command(target, ShareLock);
	create->accessMethod = DEFAULT_INDEX_TYPE;
	/* The expressions are finished, so parse analysis must skip them. */
	create->transformed = true;
	create->unique = is_unique;
	run_command(create);
}

static void
alter_table(Oid target, AlterTableType kind, char *name, void *definition)
{
	AlterTableStmt *alter = makeNode(AlterTableStmt);
	AlterTableCmd *command = makeNode(AlterTableCmd);

	command->subtype = kind;
	command->name = name;
	command->def = definition;
	alter->relation = lock_for_command(target, AccessExclusiveLock);
	alter->objtype = OBJECT_TABLE;
	alter->cmds = list_make1(command);
	run_command(alter);
}

/* Without a replica identity, a publication FOR ALL TABLES would make each UPDATE fail. */
static void
replicate_whole_rows(Oid target)
{
	ReplicaIdentityStmt *identity = makeNode(ReplicaIdentityStmt);

	identity->identity_type = REPLICA_IDENTITY_FULL;
	alter_table(target, AT_ReplicaIdentity, NULL, identity);
}

Oid
rs_target_create(RangeVar *name, const RsView *view, List *key, bool *is_created)
{
	Oid schema = RangeVarGetCreationNamespace(name);
	uint32 hash = hash_bytes((unsigned char *) name->relname, strlen(name->relname));
	CreateStmt *create = makeNode(CreateStmt);
	Constraint *unique = makeNode(Constraint);
	Oid target;
	ListCell *cell;

	/*
	 * Wait for a call of derive that is creating a table of this name.  There is no OID to lock
	 * yet, so the name's hash serves as a sub-object of the schema.  It is never 0, which would
	 * lock the schema itself.
	 */
	LockDatabaseObject(NamespaceRelationId, schema, hash % PG_INT16_MAX + 1, ExclusiveLock);
	*is_created = !OidIsValid(get_relname_relid(name->relname, schema));
	if (!*is_created)
		return get_relname_relid(name->relname, schema);
	create->relation = makeRangeVar(rs_hold_schema_name(schema), name->relname, -1);
	foreach (cell, rs_attributes_of(view->oid))
		create->tableElts = lappend(create->tableElts, column_like(lfirst(cell)));
	/* A primary key forbids NULL, so a key that can be NULL gets UNIQUE NULLS NOT DISTINCT. */
	unique->nulls_not_distinct = key == NIL || !bms_is_empty(rs_nullable_columns(view, key));
	unique->contype = unique->nulls_not_distinct ? CONSTR_UNIQUE : CONSTR_PRIMARY;
	unique->keys = key;
	unique->location = -1;
	if (key != NIL)
		create->tableElts = lappend(create->tableElts, unique);
	run_command(create);
	target = get_relname_relid(name->relname, schema);
	/* A unique index on a constant allows only one row. */
	if (key == NIL)
		create_index(target, list_make1(makeBoolConst(true, false)), true);
	if (unique->contype != CONSTR_PRIMARY)
		replicate_whole_rows(target);
	return target;
}

void
rs_target_revoke(Oid target, Oid role, List *privileges)
{
	GrantStmt *revoke = makeNode(GrantStmt);
	RoleSpec *grantee = makeNode(RoleSpec);
	ListCell *cell;

	grantee->roletype = role == ACL_ID_PUBLIC ? ROLESPEC_PUBLIC : ROLESPEC_CSTRING;
	grantee->rolename = role == ACL_ID_PUBLIC ? NULL : GetUserNameFromId(role, false);
	grantee->location = -1;
	foreach (cell, privileges)
	{
		AccessPriv *privilege = makeNode(AccessPriv);

		privilege->priv_name = strVal(lfirst(cell));
		revoke->privileges = lappend(revoke->privileges, privilege);
	}
	revoke->targtype = ACL_TARGET_OBJECT;
	revoke->objtype = OBJECT_TABLE;
	revoke->objects = list_make1(lock_for_command(target, AccessExclusiveLock));
	revoke->grantees = list_make1(grantee);
	run_command(revoke);
}

static void
alter_column(Oid target, AlterTableType kind, ColumnDef *column)
{
	alter_table(target, kind, column->colname, column);
}

static void
rename_column(Oid target, char *from, char *to)
{
	RenameStmt *rename = makeNode(RenameStmt);

	rename->renameType = OBJECT_COLUMN;
	rename->relationType = OBJECT_TABLE;
	rename->relation = lock_for_command(target, AccessExclusiveLock);
	rename->subname = from;
	rename->newname = to;
	run_command(rename);
}

/* Return the type of a column as SQL, with its collation. */
static char *
type_of(Form_pg_attribute column)
{
	uint16 flags = column->atttypid >= FirstNormalObjectId ? FORMAT_TYPE_FORCE_QUALIFY : 0;
	char *type = format_type_extended(column->atttypid, column->atttypmod,
									  FORMAT_TYPE_TYPEMOD_GIVEN | flags);

	if (!OidIsValid(column->attcollation))
		return type;
	return psprintf("%s COLLATE %s", type, generate_collation_name(column->attcollation));
}

/*
 * Run ALTER COLUMN c TYPE t USING c::t, which also allows explicit casts.  If the old values are
 * the obstacle, tell the user how to discard them: they can be derived again.
 */
static void
convert_column(const RsDefinition *definition, Form_pg_attribute wanted)
{
	MemoryContext context = CurrentMemoryContext;
	char *label = rs_relation_label(definition->target);
	char *volatile type = type_of(wanted);
	ColumnDef *column = column_like(wanted);
	ColumnRef *value = makeNode(ColumnRef);
	TypeCast *cast = makeNode(TypeCast);

	value->fields = list_make1(makeString(column->colname));
	cast->arg = (Node *) value;
	cast->typeName = rs_copy_node(column->typeName);
	value->location = cast->location = -1;
	column->raw_default = (Node *) cast;
	PG_TRY();
	{
		alter_column(definition->target, AT_AlterColumnType, column);
	}
	PG_CATCH();
	{
		const ErrorData *error;

		if (geterrcode() != ERRCODE_CANNOT_COERCE && geterrcode() != ERRCODE_UNIQUE_VIOLATION &&
			ERRCODE_TO_CATEGORY(geterrcode()) != ERRCODE_DATA_EXCEPTION)
			PG_RE_THROW();
		MemoryContextSwitchTo(context);
		error = CopyErrorData();
		FlushErrorState();
		ereport(ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("the values in column \"%s\" of table %s cannot be converted to %s",
					   column->colname, label, type),
				errdetail("%s", error->message),
				errhint("In one transaction, run TRUNCATE %s and ALTER TABLE %s ALTER %s TYPE %s "
						"USING NULL, and repeat the call. Workers then fill the table again.",
						label, label, quote_identifier(column->colname), type));
	}
	PG_END_TRY();
}

/* ------------------------------------------------------- materialized views */

bool
rs_target_populate(Oid target)
{
	Relation view = relation_open(target, AccessShareLock);
	bool is_populated = RelationIsPopulated(view);
	RefreshMatViewStmt *refresh = makeNode(RefreshMatViewStmt);

	relation_close(view, NoLock);
	if (is_populated)
		return false;
	refresh->relation = lock_for_command(target, AccessExclusiveLock);
	run_command(refresh);
	return true;
}

/*
 * Return the terms of an index on these columns that refuses no row.  A column that can be long
 * gives its hash, or is left out if its type has none.  Set "names" to the remaining columns.
 */
static List *
index_terms(Oid target, const List *columns, List **names)
{
	List *terms = NIL;
	int used = 0;
	ListCell *cell;

	*names = NIL;
	foreach (cell, columns)
	{
		Form_pg_attribute column = rs_find_column(target, lfirst(cell));
		Node *term = (Node *) makeVar(1, column->attnum, column->atttypid, column->atttypmod,
									  column->attcollation, 0);

		if (!rs_reserve_entry(term, &used))
			term = rs_hash_of(term, column->attcollation);
		if (term == NULL || list_length(terms) == INDEX_MAX_KEYS)
			continue;
		terms = lappend(terms, term);
		*names = lappend(*names, lfirst(cell));
	}
	return terms;
}

/*
 * Return the column of a view that an index finds by its column "i", or NULL.  Lookups use the
 * default equality and the column's collation, so the index must have those too.
 *
 * "expressions" has the index's expressions from that column on, and loses the one that is used.
 */
static Form_pg_attribute
found_column(Relation view, Relation index, int i, List **expressions)
{
	AttrNumber number = index->rd_index->indkey.values[i];
	Form_pg_attribute column;

	if (number == 0)
	{
		const Var *value = (Var *) rs_hashed_value(linitial(*expressions));

		*expressions = list_delete_first(*expressions);
		if (value == NULL || !IsA(value, Var) || value->varattno <= 0)
			return NULL;
		return TupleDescAttr(RelationGetDescr(view), value->varattno - 1);
	}
	column = TupleDescAttr(RelationGetDescr(view), number - 1);
	if (index->rd_indcollation[i] != column->attcollation ||
		index->rd_opfamily[i] !=
			lookup_type_cache(column->atttypid, TYPECACHE_BTREE_OPFAMILY)->btree_opf)
		return NULL;
	return column;
}

/*
 * Return true if an index finds the rows of a key without reading many others.  Either it begins
 * with all columns of the key, in any order, or it is unique and has only columns of the key.
 */
static bool
finds_key(Relation view, Relation index, List *key)
{
	List *expressions = RelationGetIndexExpressions(index);
	List *names = NIL;

	for (int i = 0; i < index->rd_index->indnkeyatts; i++)
	{
		Form_pg_attribute column = found_column(view, index, i, &expressions);

		if (column == NULL || !list_member(key, makeString(NameStr(column->attname))))
			break;
		names = lappend(names, makeString(NameStr(column->attname)));
	}
	return index->rd_index->indisvalid && RelationGetIndexPredicate(index) == NIL &&
		   (list_difference(key, names) == NIL ||
			(index->rd_index->indisunique && list_length(names) == index->rd_index->indnkeyatts));
}

/* Even the owner needs this privilege, and the server's error does not mention the index. */
static void
check_may_index(Oid target, List *terms)
{
	List *context = deparse_context_for(get_rel_name(target), target);
	Oid schema = get_rel_namespace(target);
	char *label = rs_relation_label(target);
	char *role = GetUserNameFromId(GetUserId(), false);

	if (rs_namespace_aclcheck(schema, GetUserId(), ACL_CREATE) != ACLCHECK_OK)
		ereport(ERROR, errcode(ERRCODE_INSUFFICIENT_PRIVILEGE),
				errmsg("role \"%s\" may not create an index on materialized view %s", role, label),
				errdetail("Runs need an index to find its rows by their key."),
				errhint("Let a superuser run CREATE INDEX CONCURRENTLY ON %s (%s), or GRANT "
						"CREATE ON SCHEMA %s TO %s.",
						label, deparse_expression((Node *) terms, context, false, false),
						quote_identifier(get_namespace_name(schema)), quote_identifier(role)));
}

/* Return index_terms for the key.  Runs search by the run key, so its columns come first. */
static List *
key_terms(const RsDefinition *definition, List **columns)
{
	return index_terms(definition->target, list_union(definition->run_key, definition->key),
					   columns);
}

bool
rs_target_needs_index(const RsDefinition *definition)
{
	Oid target = definition->target;
	List *searched;
	List *columns;
	List *terms = key_terms(definition, &columns);

	(void) index_terms(target, definition->run_key, &searched);
	if (terms == NIL || has_index(target, definition->run_key, finds_key) ||
		has_index(target, searched, finds_key))
		return false;
	check_may_index(target, terms);
	return true;
}

List *
rs_target_index(const RsDefinition *definition)
{
	List *columns;

	if (!rs_target_needs_index(definition))
		return NIL;
	/* A unique index could make a REFRESH or a restore fail. */
	create_index(definition->target, key_terms(definition, &columns), false);
	return columns;
}

/* ------------------------------------------------------------------ fitting */

/*
 * Return true if the target has a column that stores the view's values unchanged.  One without a
 * typmod accepts them all.  The collation matters only in the key, because the other columns are
 * compared by their bytes.
 */
static bool
has_type_of_view(const RsDefinition *definition, String *name)
{
	Form_pg_attribute wanted = rs_find_column(definition->view, name);
	Form_pg_attribute present = rs_find_column(definition->target, name);

	return present != NULL && present->atttypid == wanted->atttypid &&
		   (present->atttypmod == wanted->atttypmod || present->atttypmod == -1) &&
		   (present->attcollation == wanted->attcollation || !list_member(definition->key, name));
}

bool
rs_target_fits(const RsDefinition *old, const RsDefinition *new)
{
	ListCell *cell;

	foreach (cell, new->columns)
	{
		if (!has_type_of_view(new, lfirst(cell)))
			return false;
	}
	return old != NULL && equal(old->columns, new->columns);
}

/* The columns of a view keep their positions, so another name in one position is a rename. */
static void
follow_renames(const RsDefinition *old, const RsDefinition *new)
{
	ListCell *was;
	ListCell *now;

	forboth(was, old->columns, now, new->columns)
	{
		if (rs_find_column(new->target, lfirst(was)) != NULL &&
			rs_find_column(new->target, lfirst(now)) == NULL)
			rename_column(new->target, strVal(lfirst(was)), strVal(lfirst(now)));
	}
}

/* A column that the view has lost is not dropped, because the user may still need its values. */
static void
report_former_columns(const RsDefinition *old, const RsDefinition *new)
{
	ListCell *cell;

	foreach (cell, rs_attributes_of(new->target))
	{
		Form_pg_attribute column = lfirst(cell);
		String *name = makeString(NameStr(column->attname));

		if (!list_member(new->columns, name) &&
			(list_member(old->columns, name) || list_member_int(old->numbers, column->attnum)))
			ereport(NOTICE,
					errmsg("column \"%s\" of table %s is no longer derived", name->sval,
						   rs_relation_label(new->target)),
					errdetail("It keeps its values."), errhint("Drop it if you do not need it."));
	}
}

void
rs_target_fit(const RsDefinition *old, const RsDefinition *new, bool is_call)
{
	ListCell *cell;

	/* Positions say nothing about the columns of another view. */
	if (old != NULL && old->view == new->view)
		follow_renames(old, new);
	foreach (cell, new->columns)
	{
		Form_pg_attribute wanted = rs_find_column(new->view, lfirst(cell));

		if (has_type_of_view(new, lfirst(cell)))
			continue;
		/* Convert only a column that was derived before.  Any other holds the user's own data. */
		if (rs_find_column(new->target, lfirst(cell)) == NULL)
			alter_column(new->target, AT_AddColumn, column_like(wanted));
		else if (is_call && old != NULL && list_member(old->columns, lfirst(cell)))
			convert_column(new, wanted);
		else
			ereport(
				ERROR, errcode(ERRCODE_DATATYPE_MISMATCH),
				errmsg("column \"%s\" of table %s does not have the type that it has in view %s",
					   strVal(lfirst(cell)), rs_relation_label(new->target),
					   rs_relation_label(new->view)),
				errhint("Run ALTER TABLE %s ALTER %s TYPE %s USING %s::%s, or cast the column in "
						"the view.",
						rs_relation_label(new->target), quote_identifier(strVal(lfirst(cell))),
						type_of(wanted), quote_identifier(strVal(lfirst(cell))), type_of(wanted)));
	}
	if (old != NULL)
		report_former_columns(old, new);
}

/* ------------------------------------------------------------------- checks */

void
rs_target_check_names(const RsDefinition *stored)
{
	List *columns = rs_column_names(stored->view);
	ListCell *cell;

	foreach (cell, rs_attributes_of(stored->target))
	{
		Form_pg_attribute column = lfirst(cell);
		String *name = makeString(NameStr(column->attname));

		/* A rename keeps the number.  It is harmless if the view has the new name too. */
		if (list_member_int(stored->numbers, column->attnum) && !list_member(columns, name) &&
			!list_member(stored->columns, name))
			ereport(ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
					errmsg("column \"%s\" of table %s was derived under another name", name->sval,
						   rs_relation_label(stored->target)),
					errhint("Give the column that name in view %s too. To keep its values as they "
							"are, repeat the call of ruststream.derive.",
							rs_relation_label(stored->view)));
	}
}

/* Return true if an index makes the key unique by the default equality of its types. */
static bool
is_index_of_key(Relation table, Relation index, List *key)
{
	/* The key without columns needs an index on a constant. */
	List *expressions = RelationGetIndexExpressions(index);
	bool is_constant = expressions != NIL && IsA(linitial(expressions), Const);
	List *names = NIL;

	for (int i = 0; i < index->rd_index->indnkeyatts && index->rd_index->indkey.values[i] > 0; i++)
	{
		Form_pg_attribute column =
			TupleDescAttr(RelationGetDescr(table), index->rd_index->indkey.values[i] - 1);

		/* An ordinary unique index allows many rows with NULL, but for us NULL is one key. */
		if ((column->attnotnull || index->rd_index->indnullsnotdistinct) &&
			index->rd_opfamily[i] ==
				lookup_type_cache(column->atttypid, TYPECACHE_BTREE_OPFAMILY)->btree_opf)
			names = lappend(names, makeString(NameStr(column->attname)));
	}
	return index->rd_index->indisunique && index->rd_index->indisvalid &&
		   RelationGetIndexPredicate(index) == NIL &&
		   index->rd_index->indnkeyatts == list_length(key) + is_constant &&
		   list_difference(key, names) == NIL;
}

static void
check_key(Relation table, List *key)
{
	bool is_found = has_index(RelationGetRelid(table), key, is_index_of_key);

	if (!is_found && key == NIL)
		ereport(ERROR, errcode(ERRCODE_INVALID_TABLE_DEFINITION),
				errmsg("table %s is not limited to one row",
					   rs_relation_label(RelationGetRelid(table))),
				errhint("Run CREATE UNIQUE INDEX ON %s ((true)).",
						rs_relation_label(RelationGetRelid(table))));
	if (!is_found)
		ereport(
			ERROR, errcode(ERRCODE_INVALID_TABLE_DEFINITION),
			errmsg("table %s has no primary key on (%s)",
				   rs_relation_label(RelationGetRelid(table)), rs_quoted_names(key)),
			errhint("Add that primary key. If the key can be NULL, add UNIQUE NULLS NOT "
					"DISTINCT on these columns. Drop the constraint or index of a former key."));
}

void
rs_target_check_nulls(const RsDefinition *definition, const Bitmapset *nulls)
{
	for (int i = -1; (i = bms_next_member(nulls, i)) >= 0;)
	{
		const String *name = list_nth(definition->key, i);
		Form_pg_attribute column = rs_find_column(definition->target, name);

		if (column != NULL && column->attnotnull)
			ereport(ERROR, errcode(ERRCODE_NOT_NULL_VIOLATION),
					errmsg("column \"%s\" of the key is NULL in view %s, but NOT NULL in table %s",
						   name->sval, rs_relation_label(definition->view),
						   rs_relation_label(definition->target)),
					errhint("Leave such rows out of the view. Or replace the primary key by UNIQUE "
							"NULLS NOT DISTINCT (%s), and drop NOT NULL. A published table then "
							"needs REPLICA IDENTITY FULL.",
							rs_quoted_names(definition->key)));
	}
}

static void
refuse_writing(Oid target, int sqlstate, const char *reason)
{
	ereport(
		ERROR, errcode(sqlstate),
		errmsg("runs cannot write table %s: %s", rs_relation_label(target), reason),
		errhint("Use a table without rules, in which the columns of the view are not generated. "
				"Its owner must be allowed to read, insert, update and delete."));
}

/*
 * Runs give a value to each column of the view, so none of those may be generated.  Their INSERT
 * omits the extra columns, so each of those needs a default, or must allow NULL.
 */
static void
check_column(const RsDefinition *definition, Form_pg_attribute column)
{
	char *name = NameStr(column->attname);

	if (list_member(definition->columns, makeString(name)))
	{
		if (column->attgenerated != '\0' || column->attidentity == ATTRIBUTE_IDENTITY_ALWAYS)
			refuse_writing(definition->target, ERRCODE_GENERATED_ALWAYS,
						   psprintf("column \"%s\" is generated", name));
	}
	else if (column->attnotnull && !column->atthasdef && column->attidentity == '\0' &&
			 get_typdefault(column->atttypid) == NULL)
		ereport(ERROR, errcode(ERRCODE_INVALID_TABLE_DEFINITION),
				errmsg("column \"%s\" of table %s is NOT NULL, but has no default", name,
					   rs_relation_label(definition->target)),
				errdetail("The view has no value for it."),
				errhint("Give the column a default, or allow NULL."));
}

void
rs_target_check(const RsDefinition *definition, Oid owner)
{
	const AclMode rights = ACL_SELECT | ACL_INSERT | ACL_UPDATE | ACL_DELETE;
	Relation table = relation_open(definition->target, AccessShareLock);
	ListCell *cell;

	check_key(table, definition->key);
	foreach (cell, definition->reset)
	{
		if (list_member(definition->columns, lfirst(cell)) ||
			rs_find_column(definition->target, lfirst(cell)) == NULL)
			ereport(
				ERROR, errcode(ERRCODE_UNDEFINED_COLUMN),
				errmsg("\"%s\" in reset is not an extra column of table %s", strVal(lfirst(cell)),
					   rs_relation_label(definition->target)),
				errhint("Name columns that the table has, and the view has not. Create the table "
						"first, or add the column and repeat the call."));
	}
	foreach (cell, rs_attributes_of(definition->target))
		check_column(definition, lfirst(cell));
	if (table->rd_rules != NULL)
		refuse_writing(definition->target, ERRCODE_FEATURE_NOT_SUPPORTED, "it has rules");
	if (pg_class_aclmask(definition->target, owner, rights, ACLMASK_ALL) != rights)
		refuse_writing(definition->target, ERRCODE_INSUFFICIENT_PRIVILEGE, "permission denied");
	relation_close(table, NoLock);
}
