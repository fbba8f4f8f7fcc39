/*-------------------------------------------------------------------------
 *
 * buffer.c
 *	  Collect recorded rows in memory, and write them to the log as entries.
 *
 * A buffer belongs to one source and one subtransaction.  It is written when it is full, and just
 * before its subtransaction commits or prepares.  An abort drops it.  So a savepoint undoes exactly
 * its own entries.
 *
 * Nothing here reads the log, because serializable writers of unrelated rows would then conflict.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/change/change.h"
#include "backend/compat.h"
#include "backend/shmem/shmem.h"

#include "access/htup_details.h"
#include "access/relation.h"
#include "access/xact.h"
#include "catalog/indexing.h"
#include "catalog/pg_type.h"
#include "common/hashfn.h"
#include "nodes/execnodes.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/memutils.h"
#include "utils/rel.h"
#include "utils/snapmgr.h"
#include "utils/timestamp.h"
#include "utils/xid8.h"

PG_FUNCTION_INFO_V1(rs_sql_flush_changes);

/* A buffer is full at this many rows or bytes. */
#define FULL_ROWS 1000
#define FULL_BYTES (256 * 1024)

#define REMEMBERED_ROWS 128

/* The columns of ruststream_internal.change. */
enum
{
	LOG_SUBSCRIPTION_ID,
	LOG_LANE,
	LOG_SLICE,
	LOG_DUE,
	LOG_WRITER,
	LOG_CAUSE,
	LOG_ATTEMPT,
	LOG_SOURCE_ID,
	LOG_PART,
	LOG_TOTAL,
	LOG_ROWS,
	LOG_VALS,
	LOG_HAS_OLD,
	LOG_NATTS
};

static const Oid log_types[LOG_NATTS] = {INT4OID, TEXTOID,      INT4OID, TIMESTAMPTZOID, XID8OID,
										 XID8OID, INT4OID,      INT4OID, REGCLASSOID,    INT8OID,
										 INT4OID, TEXTARRAYOID, BOOLOID};

typedef struct RowBuffer
{
	struct RowBuffer *outer; /* the source's buffer of an outer subtransaction, or NULL */
	int level;               /* the nesting level of its subtransaction */
	int written_level;       /* the level of an inner subtransaction that has written it, or 0 */
	bool is_bulk;
	bool has_old;
	int rows;
	StringInfoData values;
	int remembered[REMEMBERED_ROWS]; /* by hash, the offsets of rows in "values" */
} RowBuffer;

/* A source that this transaction has changed. */
typedef struct Changed
{
	RsOrigin origin;
	uint64 generation; /* the generation of the catalog in which its subscription existed */
	int64 rows;        /* the number of rows recorded so far */
	RowBuffer *buffer; /* the innermost buffer, or NULL */
} Changed;

/* The list, its elements and their buffers are in TopTransactionContext. */
static List *changed_sources;

/* The transaction has begun to commit, so no further callback would write a buffer. */
static bool is_committing;

/* ------------------------------------------------------------------ writing */

/* Return the values of a buffer as an array of rows by columns. */
static Datum
make_array(const RowBuffer *buffer, int width)
{
	int dimensions[] = {buffer->rows, width};
	int lower_bounds[] = {1, 1};
	int count = buffer->rows * width;
	Datum *values = palloc0(sizeof(Datum) * count);
	bool *nulls = palloc(sizeof(bool) * count);
	const char *next = buffer->values.data;

	for (int i = 0; i < count; i++)
	{
		nulls[i] = *next++ == RS_VALUE_NULL;
		if (!nulls[i])
		{
			values[i] = CStringGetTextDatum(next);
			next += strlen(next) + 1;
		}
	}
	return PointerGetDatum(construct_md_array(values, nulls, 2, dimensions, lower_bounds, TEXTOID,
											  -1, false, TYPALIGN_INT));
}

/* Return the oldest transaction that has led to this change.  A run sets it for its function. */
static FullTransactionId
find_cause(FullTransactionId writer)
{
	const char *setting = GetConfigOption("ruststream_session.cause", true, false);

	if (setting == NULL || setting[0] == '\0' || setting[strspn(setting, "0123456789")] != '\0')
		return writer;
	return FullTransactionIdFromU64(
		Min(strtou64(setting, NULL, 10), U64FromFullTransactionId(writer)));
}

/* Raise an error if a superuser has altered the log, so that a direct insert would be unsafe. */
static void
check_log(Relation log, CatalogIndexState indexes)
{
	bool fits = RelationGetNumberOfAttributes(log) == LOG_NATTS;

	for (int i = 0; fits && i < LOG_NATTS; i++)
		fits = TupleDescAttr(RelationGetDescr(log), i)->atttypid == log_types[i];
	for (int i = 0; fits && i < indexes->ri_NumIndices; i++)
		fits = indexes->ri_IndexRelationInfo[i]->ii_Expressions == NIL;
	if (!fits)
		ereport(ERROR, errcode(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE),
				errmsg("table ruststream_internal.change was altered"),
				errdetail("Its columns have changed, or it has an index on an expression."),
				errhint("Undo that change."));
}

/* Insert an entry directly, without an executor and without a check of privileges. */
static void
insert_entry(Relation log, const Changed *changed, const RowBuffer *buffer)
{
	const RsOrigin *origin = &changed->origin;
	FullTransactionId writer = GetTopFullTransactionId();
	bool is_bulk = buffer->is_bulk || changed->rows > FULL_ROWS;
	Datum values[LOG_NATTS] = {
		[LOG_SUBSCRIPTION_ID] = Int32GetDatum(origin->subscription),
		[LOG_LANE] = CStringGetTextDatum(is_bulk ? "bulk" : "live"),
		[LOG_SLICE] = Int32GetDatum(-1),
		[LOG_DUE] = TimestampTzGetDatum(GetCurrentTimestamp()),
		[LOG_WRITER] = FullTransactionIdGetDatum(writer),
		[LOG_CAUSE] = FullTransactionIdGetDatum(find_cause(writer)),
		[LOG_ATTEMPT] = Int32GetDatum(0),
		[LOG_SOURCE_ID] = Int32GetDatum(origin->source),
		[LOG_ROWS] = Int32GetDatum(buffer->rows),
		[LOG_VALS] = make_array(buffer, origin->width),
		[LOG_HAS_OLD] = BoolGetDatum(buffer->has_old),
	};
	bool nulls[LOG_NATTS] = {
		[LOG_SOURCE_ID] = origin->holds_keys, [LOG_PART] = true, [LOG_TOTAL] = true};
	CatalogIndexState indexes = CatalogOpenIndexes(log);

	check_log(log, indexes);
	/* A commit has no snapshot any more, but PostgreSQL 18 wants one for a table with TOAST. */
	PushActiveSnapshot(ActiveSnapshotSet() ? GetActiveSnapshot() : GetTransactionSnapshot());
	CatalogTupleInsertWithInfo(log, heap_form_tuple(RelationGetDescr(log), values, nulls), indexes);
	PopActiveSnapshot();
	CatalogCloseIndexes(indexes);
}

/* Return true unless this transaction has removed the subscription since it recorded the rows. */
static bool
is_subscribed(Changed *changed)
{
	uint64 generation = rs_catalog_generation();

	if (changed->generation != generation &&
		rs_subscription_row_for_writer_by_id(changed->origin.subscription) == NULL)
		return false;
	changed->generation = generation;
	return true;
}

/* Write a buffer to the log, in the current subtransaction. */
static void
write_buffer(Changed *changed, const RowBuffer *buffer)
{
	MemoryContext context =
		AllocSetContextCreate(CurTransactionContext, "ruststream entry", ALLOCSET_DEFAULT_SIZES);
	MemoryContext save = MemoryContextSwitchTo(context);
	/* The transaction may have dropped the extension meanwhile. */
	Relation log = try_relation_open(changed->origin.log, RowExclusiveLock);

	if (log != NULL)
	{
		if (is_subscribed(changed))
			insert_entry(log, changed, buffer);
		relation_close(log, NoLock);
		rs_wake_subscription_at_commit(changed->origin.log, changed->origin.subscription);
	}
	MemoryContextSwitchTo(save);
	MemoryContextDelete(context);
}

/* ------------------------------------------------------------------ buffers */

static void
drop_buffer(RowBuffer **link)
{
	RowBuffer *buffer = *link;

	*link = buffer->outer;
	pfree(buffer->values.data);
	pfree(buffer);
}

static bool
has_buffer_of(const Changed *changed, int level)
{
	return changed->buffer != NULL && changed->buffer->level >= level;
}

/* Write and drop a source's buffer of the current subtransaction. */
static void
flush(Changed *changed)
{
	while (has_buffer_of(changed, GetCurrentTransactionNestLevel()))
	{
		write_buffer(changed, changed->buffer);
		drop_buffer(&changed->buffer);
	}
}

static Changed *
find_changed(const RsOrigin *origin)
{
	MemoryContext save;
	Changed *changed;
	ListCell *cell;

	foreach (cell, changed_sources)
	{
		changed = lfirst(cell);
		if (changed->origin.source == origin->source && changed->origin.log == origin->log &&
			changed->origin.width == origin->width)
			return changed;
	}
	save = MemoryContextSwitchTo(TopTransactionContext);
	changed = palloc(sizeof(Changed));
	*changed = (Changed){.origin = *origin, .generation = rs_catalog_generation()};
	changed_sources = lappend(changed_sources, changed);
	MemoryContextSwitchTo(save);
	return changed;
}

/* Return a source's buffer of the current subtransaction. */
static RowBuffer *
find_buffer(Changed *changed)
{
	int level = GetCurrentTransactionNestLevel();

	if (!has_buffer_of(changed, level))
	{
		MemoryContext save = MemoryContextSwitchTo(TopTransactionContext);
		RowBuffer *buffer = palloc0(sizeof(RowBuffer));

		initStringInfo(&buffer->values);
		buffer->level = level;
		buffer->outer = changed->buffer;
		changed->buffer = buffer;
		MemoryContextSwitchTo(save);
	}
	return changed->buffer;
}

void
rs_buffer_add(const RsOrigin *origin, const StringInfoData *row, RsRowKind kind)
{
	Changed *changed = find_changed(origin);
	RowBuffer *buffer = find_buffer(changed);
	int *offset =
		&buffer->remembered[hash_bytes((unsigned char *) row->data, row->len) % REMEMBERED_ROWS];

	buffer->has_old |= kind != RS_ROW_NEW;
	/* Many changed rows often have one key.  An unused offset is 0, where a row begins as well. */
	if (row->len <= buffer->values.len - *offset &&
		memcmp(buffer->values.data + *offset, row->data, row->len) == 0)
		return;
	appendBinaryStringInfo(&buffer->values, row->data, row->len);
	*offset = buffer->values.len - row->len;
	buffer->rows++;
	changed->rows++;
	if (buffer->rows >= FULL_ROWS || buffer->values.len >= FULL_BYTES)
	{
		buffer->is_bulk = true;
		flush(changed);
		return;
	}
	buffer->is_bulk |= kind == RS_ROW_REMOVED;
	if (is_committing)
		flush(changed);
}

/*
 * ruststream_internal.flush_changes(): write all buffers.  Keep those of outer subtransactions,
 * because the current one may roll back their entries.
 */
Datum
rs_sql_flush_changes(PG_FUNCTION_ARGS)
{
	ListCell *cell;

	foreach (cell, changed_sources)
	{
		Changed *changed = lfirst(cell);

		flush(changed);
		for (RowBuffer *buffer = changed->buffer; buffer != NULL; buffer = buffer->outer)
		{
			if (buffer->written_level > 0)
				continue;
			write_buffer(changed, buffer);
			buffer->written_level = GetCurrentTransactionNestLevel();
		}
	}
	PG_RETURN_VOID();
}

/* ------------------------------------------------------------- transactions */

/* Hand a source's buffers to the parent of the subtransaction that commits. */
static void
commit_level(Changed *changed, int level)
{
	for (RowBuffer *buffer = changed->buffer; buffer != NULL; buffer = buffer->outer)
	{
		/* A buffer of this level remains only if a later callback has changed a source. */
		buffer->level = Min(buffer->level, level - 1);
		buffer->written_level = Min(buffer->written_level, level - 1);
	}
	/* A buffer is no longer needed when its entry belongs to its own subtransaction. */
	for (RowBuffer **link = &changed->buffer; *link != NULL;)
	{
		if ((*link)->written_level == (*link)->level)
			drop_buffer(link);
		else
			link = &(*link)->outer;
	}
}

static void
abort_level(Changed *changed, int level)
{
	while (has_buffer_of(changed, level))
		drop_buffer(&changed->buffer);
	for (RowBuffer *buffer = changed->buffer; buffer != NULL; buffer = buffer->outer)
	{
		if (buffer->written_level >= level)
			buffer->written_level = 0;
	}
}

static void
end_subtransaction(SubXactEvent event, SubTransactionId id, SubTransactionId parent, void *arg)
{
	ListCell *cell;

	foreach (cell, changed_sources)
	{
		if (event == SUBXACT_EVENT_PRE_COMMIT_SUB)
			flush(lfirst(cell));
		else if (event == SUBXACT_EVENT_COMMIT_SUB)
			commit_level(lfirst(cell), GetCurrentTransactionNestLevel());
		else if (event == SUBXACT_EVENT_ABORT_SUB)
			abort_level(lfirst(cell), GetCurrentTransactionNestLevel());
	}
}

static void
end_transaction(XactEvent event, void *arg)
{
	ListCell *cell;

	is_committing = event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE;
	if (!is_committing)
		changed_sources = NIL;
	foreach (cell, changed_sources)
		flush(lfirst(cell));
}

void
rs_buffer_init(void)
{
	RegisterXactCallback(end_transaction, NULL);
	RegisterSubXactCallback(end_subtransaction, NULL);
}
