/*-------------------------------------------------------------------------
 *
 * complete.c
 *	  Mark a locked row as completed, without a statement.
 *
 * The UPDATE of an ack spends most of its time on starting the executor, on finding the row again,
 * and on compiling the predicates of the partial indexes.  This file writes the new row version and
 * its index entries itself, and keeps the compiled predicates while the subscription is loaded.  It
 * leaves the row to the statement if that would check or do anything else.
 *
 * Each change of the table's definition outdates the engine, and so does each phase of a concurrent
 * command on its indexes.  Our lock on the table makes the next phase wait for our commit.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "backend/delivery/settle/complete.h"

#include "access/genam.h"
#include "access/tableam.h"
#include "access/transam.h"
#include "access/xact.h"
#include "catalog/index.h"
#include "catalog/pg_am_d.h"
#include "catalog/pg_trigger.h"
#include "catalog/pg_type_d.h"
#include "executor/executor.h"
#include "miscadmin.h"
#include "nodes/makefuncs.h"
#include "nodes/nodeFuncs.h"
#include "utils/acl.h"
#include "utils/builtins.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"

typedef struct QueueIndex
{
	Oid relid;
	IndexInfo *info;
	ExprState *predicate; /* NULL: the index has all rows */
	bool keeps_key;       /* an ack changes none of its key columns */
} QueueIndex;

/* What the acks of a queue need.  It is in the subscription's memory. */
typedef struct RsCompletion
{
	bool needs_statement; /* if true, the other fields are not complete */
	List *indexes;        /* of QueueIndex */
	ExprContext *scope;   /* for the predicates */
	TupleTableSlot *new_row;
	Datum outcome;
} RsCompletion;

/* ------------------------------------------------------ which tables qualify */

/*
 * Return true if the condition of a row trigger begins with "NEW.processed_at IS NULL", which an
 * ack makes false.  That holds for our trigger ruststream_reopened.
 */
static bool
ignores_acks(const Trigger *trigger, AttrNumber processed_at)
{
	List *conditions = NIL;
	const NullTest *test;
	const Var *column;

	if (trigger->tgqual != NULL)
		conditions = make_ands_implicit(stringToNode(trigger->tgqual));
	if (conditions == NIL)
		return false;
	test = linitial(conditions);
	if (!IsA(test, NullTest) || test->nulltesttype != IS_NULL)
		return false;
	column = (const Var *) test->arg;
	return IsA(column, Var) && column->varno == PRS2_NEW_VARNO && column->varattno == processed_at;
}

/* Return true if an ack may fire a trigger.  Foreign keys are triggers on both of their tables. */
static bool
may_fire_trigger(const RsQueue *queue, const TriggerDesc *triggers)
{
	for (int i = 0; triggers != NULL && i < triggers->numtriggers; i++)
	{
		const Trigger *trigger = &triggers->triggers[i];

		if (TRIGGER_FOR_UPDATE(trigger->tgtype) &&
			!ignores_acks(trigger, queue->attnum[RS_ROLE_PROCESSED_AT]))
			return true;
	}
	return false;
}

/* Return true if the column of a role takes our value without a cast or a domain's check. */
static bool
has_type(const RsQueue *queue, Relation table, rs_role role, Oid type)
{
	Form_pg_attribute column = TupleDescAttr(RelationGetDescr(table), queue->attnum[role] - 1);

	return column->atttypid == type && column->atttypmod < 0;
}

/* Return true if the statement would do no more than write the row and its index entries. */
static bool
has_plain_update(const RsQueue *queue, Relation table)
{
	TupleDesc columns = RelationGetDescr(table);

	for (int i = 0; i < columns->natts; i++)
	{
		if (TupleDescAttr(columns, i)->attgenerated != '\0')
			return false;
	}
	/* If ids may repeat, the statement checks that they do not. */
	return !queue->id_may_repeat && table->rd_tableam == GetHeapamTableAmRoutine() &&
		   table->rd_rules == NULL && !table->rd_rel->relrowsecurity &&
		   !table->rd_rel->relispartition && table->rd_rel->relchecks == 0 &&
		   !may_fire_trigger(queue, table->trigdesc) &&
		   has_type(queue, table, RS_ROLE_PROCESSED_AT, TIMESTAMPTZOID) &&
		   (queue->attnum[RS_ROLE_OUTCOME] == InvalidAttrNumber ||
			has_type(queue, table, RS_ROLE_OUTCOME, TEXTOID));
}

/*
 * Return true if a predicate has more than columns, constants and built-in operators.  Other
 * functions may keep state that must not outlive a transaction.
 */
static bool
is_unusual_predicate(Node *node, void *context)
{
	if (node == NULL)
		return false;
	switch (nodeTag(node))
	{
		case T_Var:
			return ((const Var *) node)->varattno <= 0;
		case T_OpExpr:
			if (((const OpExpr *) node)->opno >= FirstGenbkiObjectId)
				return true;
			break;
		case T_BoolExpr:
		case T_Const:
		case T_List:
		case T_NullTest:
		case T_RelabelType:
			break;
		default:
			return true;
	}
	return expression_tree_walker(node, is_unusual_predicate, context);
}

static bool
is_plain_index(Relation index, const IndexInfo *info)
{
	return index->rd_rel->relam == BTREE_AM_OID && index->rd_index->indisvalid &&
		   index->rd_index->indimmediate && info->ii_ExclusionOps == NULL &&
		   info->ii_Expressions == NIL && !is_unusual_predicate((Node *) info->ii_Predicate, NULL);
}

/* ----------------------------------------------------------------- preparing */

/* Describe an index of the queue.  Return NULL if its entries need the executor. */
static QueueIndex *
prepare_index(const RsQueue *queue, Oid relid)
{
	Relation relation = index_open(relid, RowExclusiveLock);
	IndexInfo *info = BuildIndexInfo(relation);
	bool is_plain = is_plain_index(relation, info);
	QueueIndex *index;

	index_close(relation, RowExclusiveLock);
	if (!is_plain)
		return NULL;
	index = palloc(sizeof(QueueIndex));
	index->relid = relid;
	index->info = info;
	index->predicate = ExecInitQual(info->ii_Predicate, NULL);
	index->keeps_key = true;
	for (int i = 0; i < info->ii_NumIndexKeyAttrs; i++)
	{
		AttrNumber column = info->ii_IndexAttrNumbers[i];

		if (column == queue->attnum[RS_ROLE_PROCESSED_AT] ||
			column == queue->attnum[RS_ROLE_OUTCOME])
			index->keeps_key = false;
	}
	return index;
}

/* Fill in a completion.  Return false if the table's acks need the statement. */
static bool
prepare_table(RsCompletion *completion, const RsQueue *queue, Relation table)
{
	ListCell *cell;

	if (!has_plain_update(queue, table))
		return false;
	foreach (cell, RelationGetIndexList(table))
	{
		QueueIndex *index = prepare_index(queue, lfirst_oid(cell));

		if (index == NULL)
			return false;
		completion->indexes = lappend(completion->indexes, index);
	}
	/* A slot would pin the table's own descriptor, which lasts only for one transaction. */
	completion->new_row =
		MakeSingleTupleTableSlot(CreateTupleDescCopy(RelationGetDescr(table)), &TTSOpsVirtual);
	completion->scope = CreateStandaloneExprContext();
	completion->scope->ecxt_scantuple = completion->new_row;
	completion->outcome = CStringGetTextDatum("completed");
	return true;
}

static RsCompletion *
prepare(const RsSubscription *subscription, Relation table)
{
	/* Until the end, this memory belongs to the transaction, so that an error frees it. */
	MemoryContext context =
		AllocSetContextCreate(CurTransactionContext, "ruststream completion", ALLOCSET_SMALL_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	RsCompletion *completion = palloc0(sizeof(RsCompletion));

	completion->needs_statement = !prepare_table(completion, &subscription->queue, table);
	MemoryContextSwitchTo(save);
	MemoryContextSetParent(context, subscription->context);
	return completion;
}

/* ------------------------------------------------------------------- writing */

/* The statement reads and writes columns.  It also accepts privileges on only those. */
static bool
may_update(Relation table)
{
	AclMode needed = ACL_SELECT | ACL_UPDATE;

	return !XactReadOnly &&
		   pg_class_aclmask(RelationGetRelid(table), GetUserId(), needed, ACLMASK_ALL) == needed;
}

static void
set_role(TupleTableSlot *row, const RsQueue *queue, rs_role role, Datum value)
{
	if (queue->attnum[role] == InvalidAttrNumber)
		return;
	row->tts_values[queue->attnum[role] - 1] = value;
	row->tts_isnull[queue->attnum[role] - 1] = false;
}

/*
 * Compute the new row version, whose values point into the old one.  Return false if the old one
 * has a NULL that a constraint with NOT VALID has accepted, because the statement refuses that.
 */
static bool
form_new_row(const RsCompletion *completion, const RsQueue *queue, TupleTableSlot *old_row)
{
	TupleTableSlot *row = ExecClearTuple(completion->new_row);
	TupleDesc columns = old_row->tts_tupleDescriptor;

	slot_getallattrs(old_row);
	for (int i = 0; i < columns->natts; i++)
	{
		Form_pg_attribute column = TupleDescAttr(columns, i);

		if (column->attnotnull && old_row->tts_isnull[i])
			return false;
		row->tts_values[i] = old_row->tts_values[i];
		row->tts_isnull[i] = old_row->tts_isnull[i] || column->attisdropped;
	}
	set_role(row, queue, RS_ROLE_PROCESSED_AT, TimestampTzGetDatum(GetCurrentTimestamp()));
	set_role(row, queue, RS_ROLE_OUTCOME, completion->outcome);
	ExecStoreVirtualTuple(row);
	return true;
}

static void
insert_index_entries(const RsCompletion *completion, Relation table)
{
	TupleTableSlot *row = completion->new_row;
	ListCell *cell;

	ResetExprContext(completion->scope);
	foreach (cell, completion->indexes)
	{
		const QueueIndex *index = lfirst(cell);
		Datum values[INDEX_MAX_KEYS];
		bool isnull[INDEX_MAX_KEYS];
		Relation relation;

		if (!ExecQual(index->predicate, completion->scope))
			continue;
		relation = index_open(index->relid, RowExclusiveLock);
		FormIndexDatum(index->info, row, NULL, values, isnull);
		/* With an unchanged key, a B-tree removes old versions before it splits a page. */
		(void) index_insert(relation, values, isnull, &row->tts_tid, table,
							index->info->ii_Unique ? UNIQUE_CHECK_YES : UNIQUE_CHECK_NO,
							index->keeps_key, index->info);
		index_close(relation, NoLock);
	}
}

static void
write_new_row(const RsCompletion *completion, Relation table, ItemPointer tid)
{
	RsIndexesToUpdate indexes;

	CheckCmdReplicaIdentity(table, CMD_UPDATE);
	/* Values in the TOAST table need a snapshot. */
	PushActiveSnapshot(GetTransactionSnapshot());
	simple_table_tuple_update(table, tid, completion->new_row, GetActiveSnapshot(), &indexes);
	/* No B-tree summarizes, so either all indexes need an entry, or none. */
	if (indexes != RS_NO_INDEXES)
		insert_index_entries(completion, table);
	PopActiveSnapshot();
}

bool
rs_complete_in_place(const RsDelivery *delivery, Relation table)
{
	const RsEngine *engine = delivery->engine;
	RsSubscription *subscription = engine->subscription;
	ItemPointerData tid = delivery->row.tid;
	TupleTableSlot *old_row;
	bool completes;

	if (subscription->kind != RS_FOR_QUEUE || engine->table != &subscription->queue)
		return false;
	if (subscription->completion == NULL)
	{
		subscription->completion = prepare(subscription, table);
		/* Locking the indexes may have revealed a change. */
		if (rs_engine_is_outdated(engine))
			return false;
	}
	if (subscription->completion->needs_statement || !may_update(table))
		return false;

	/* If the handler has changed or deleted its row, this version is no longer visible. */
	old_row = table_slot_create(table, NULL);
	completes = table_tuple_fetch_row_version(table, &tid, SnapshotSelf, old_row) &&
				form_new_row(subscription->completion, &subscription->queue, old_row);
	if (completes)
	{
		rs_trace_step(engine, RS_STEP_SETTLE, rs_outcome_word(RS_OUTCOME_ACK));
		write_new_row(subscription->completion, table, &tid);
	}
	ExecDropSingleTupleTableSlot(old_row);
	return completes;
}
