/*-------------------------------------------------------------------------
 *
 * compat.h
 *	  Hide the differences between PostgreSQL 15, 16, 17 and 18.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_COMPAT_H
#define RUSTSTREAM_COMPAT_H

#include "miscadmin.h"
#include "pgstat.h"
#include "utils/acl.h"
#include "utils/wait_event.h"

#if PG_VERSION_NUM < 150000
#error "ruststream needs PostgreSQL 15 or later"
#endif

/* PostgreSQL 16 replaced the permission checks for each catalog by two functions. */
#if PG_VERSION_NUM < 160000
#define rs_class_ownercheck(relid, roleid) pg_class_ownercheck(relid, roleid)
#define rs_proc_aclcheck(procid, roleid, mode) pg_proc_aclcheck(procid, roleid, mode)
#define rs_database_aclcheck(dbid, roleid, mode) pg_database_aclcheck(dbid, roleid, mode)
#define rs_database_ownercheck(dbid, roleid) pg_database_ownercheck(dbid, roleid)
#define rs_namespace_aclcheck(nspid, roleid, mode) pg_namespace_aclcheck(nspid, roleid, mode)
#define rs_extension_ownercheck(extid, roleid) pg_extension_ownercheck(extid, roleid)
#else
#include "catalog/pg_class_d.h"
#include "catalog/pg_database_d.h"
#include "catalog/pg_extension_d.h"
#include "catalog/pg_namespace_d.h"
#include "catalog/pg_proc_d.h"
#include "varatt.h"

#define rs_class_ownercheck(relid, roleid) object_ownercheck(RelationRelationId, relid, roleid)
#define rs_proc_aclcheck(procid, roleid, mode)                                                     \
	object_aclcheck(ProcedureRelationId, procid, roleid, mode)
#define rs_database_aclcheck(dbid, roleid, mode)                                                   \
	object_aclcheck(DatabaseRelationId, dbid, roleid, mode)
#define rs_database_ownercheck(dbid, roleid) object_ownercheck(DatabaseRelationId, dbid, roleid)
#define rs_namespace_aclcheck(nspid, roleid, mode)                                                 \
	object_aclcheck(NamespaceRelationId, nspid, roleid, mode)
#define rs_extension_ownercheck(extid, roleid) object_ownercheck(ExtensionRelationId, extid, roleid)
#endif

/* Return all settings of this session, and their number. */
#if PG_VERSION_NUM < 160000
#define rs_guc_variables(count) (*(count) = GetNumConfigOptions(), get_guc_variables())
#else
#define rs_guc_variables(count) get_guc_variables(count)
#endif

/* From PostgreSQL 17 on, LockHeldByMe can also check for stronger modes. */
#if PG_VERSION_NUM < 170000
#define rs_lock_held_by_me(tag, mode) LockHeldByMe(tag, mode)
#else
#define rs_lock_held_by_me(tag, mode) LockHeldByMe(tag, mode, false)
#endif

/*
 * Iterate over this backend's locks in a partition of the lock table, in the order in which it took
 * them.
 */
#if PG_VERSION_NUM < 160000
#define rs_next_own_lock(partition, entry)                                                         \
	((PROCLOCK *) SHMQueueNext(&MyProc->myProcLocks[partition], &(entry)->procLink,                \
							   offsetof(PROCLOCK, procLink)))
#define rs_first_own_lock(partition)                                                               \
	((PROCLOCK *) SHMQueueNext(&MyProc->myProcLocks[partition], &MyProc->myProcLocks[partition],   \
							   offsetof(PROCLOCK, procLink)))
#else
#define rs_next_own_lock(partition, entry)                                                         \
	(dlist_has_next(&MyProc->myProcLocks[partition], &(entry)->procLink)                           \
		 ? dlist_container(PROCLOCK, procLink,                                                     \
						   dlist_next_node(&MyProc->myProcLocks[partition], &(entry)->procLink))   \
		 : NULL)
#define rs_first_own_lock(partition)                                                               \
	(dlist_is_empty(&MyProc->myProcLocks[partition])                                               \
		 ? NULL                                                                                    \
		 : dlist_head_element(PROCLOCK, procLink, &MyProc->myProcLocks[partition]))
#endif

/* From PostgreSQL 18 on, this function has another argument, for statistics. */
#if PG_VERSION_NUM < 180000
#define rs_index_beginscan(relation, index, snapshot, keys)                                        \
	index_beginscan(relation, index, snapshot, keys, 0)
#else
#define rs_index_beginscan(relation, index, snapshot, keys)                                        \
	index_beginscan(relation, index, snapshot, NULL, keys, 0)
#endif

/*
 * PostgreSQL 18 hides grouping expressions behind a range table entry, and has virtual generated
 * columns and NOT NULL constraints that are not validated.
 */
#if PG_VERSION_NUM < 180000
#define rs_flatten_grouping(query) ((void) 0)
#define rs_virtual_column(relation, number) NULL
#define rs_column_is_not_null(relation, number)                                                    \
	(TupleDescAttr((relation)->rd_att, (number) -1)->attnotnull)
#else
#include "optimizer/optimizer.h"
#include "rewrite/rewriteHandler.h"

static inline void
rs_flatten_grouping(Query *query)
{
	if (!query->hasGroupRTE)
		return;
	query->targetList = (List *) flatten_group_exprs(NULL, query, (Node *) query->targetList);
	query->havingQual = flatten_group_exprs(NULL, query, query->havingQual);
}

#define rs_virtual_column(relation, number)                                                        \
	(TupleDescAttr((relation)->rd_att, (number) -1)->attgenerated == ATTRIBUTE_GENERATED_VIRTUAL   \
		 ? build_generation_expression(relation, number)                                           \
		 : NULL)
#define rs_column_is_not_null(relation, number)                                                    \
	(TupleDescCompactAttr((relation)->rd_att, (number) -1)->attnullability == ATTNULLABLE_VALID)
#endif

#endif /* RUSTSTREAM_COMPAT_H */
