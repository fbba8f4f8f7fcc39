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

#include "derive/change/change.h"
#include "derive/change/log.h"
#include "backend/compat.h"

#include "access/xact.h"
#include "catalog/pg_type.h"
#include "common/hashfn.h"
#include "storage/lmgr.h"
#include "utils/array.h"
#include "utils/builtins.h"
#include "utils/memutils.h"
#include "utils/syscache.h"

RS_DERIVE_ANY_VERSION_FUNCTION_INFO(rs_sql_flush_changes);

/* A buffer is full at this many rows or bytes. */
#define FULL_ROWS 1000
#define FULL_BYTES (256 * 1024)

/*
 * The size of a buffer's cache of recent rows, by which it skips duplicates.  A miss only makes the
 * entry larger, because runs remove duplicate keys anyway.
 */
#define REMEMBERED_ROWS 128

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
	bool is_negative;  /* it has only the old rows of a signed origin */
	uint64 generation; /* the generation of the catalog in which its subscription existed */
	int64 rows;        /* the number of rows recorded so far */
	RowBuffer *buffer; /* the innermost buffer, or NULL */
} Changed;

/* The list, its elements and their buffers are in TopTransactionContext. */
static List *changed_sources;

/* The transaction has begun to commit, so no further callback would write a buffer. */
static bool is_committing;

const RsWriter *rs_writing_run;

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
	Assert(next == buffer->values.data + buffer->values.len);
	return PointerGetDatum(construct_md_array(values, nulls, 2, dimensions, lower_bounds, TEXTOID,
											  -1, false, TYPALIGN_INT));
}

static RsLogEntry *
make_entry(const Changed *changed, const RowBuffer *buffer)
{
	const RsOrigin *origin = &changed->origin;
	RsLogEntry *entry = palloc0(sizeof(RsLogEntry));

	entry->subscription = origin->subscription;
	entry->origin_xid = GetTopFullTransactionId();
	/* wait_for also waits for the changes that a run causes. */
	if (rs_writing_run != NULL &&
		FullTransactionIdPrecedes(rs_writing_run->origin_xid, entry->origin_xid))
		entry->origin_xid = rs_writing_run->origin_xid;
	if (origin->is_lapsed)
	{
		entry->kind = RS_ENTRY_REFRESH;
		entry->is_bulk = true;
		return entry;
	}
	entry->kind = origin->holds_keys ? RS_ENTRY_KEYS : RS_ENTRY_ROWS;
	entry->is_bulk = buffer->is_bulk || changed->rows > FULL_ROWS;
	entry->source = origin->source;
	entry->rows = buffer->rows;
	entry->values = make_array(buffer, origin->width);
	entry->has_old = buffer->has_old;
	return entry;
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

/* Entries that are inserted together, because opening the log costs more than adding a row. */
typedef struct Insertion
{
	MemoryContext context; /* NULL until the first buffer is added */
	Oid locked_log;
	List *entries;
} Insertion;

/* Lock the log.  Return false if the transaction has dropped the extension meanwhile. */
static bool
lock_log(Insertion *insertion, Oid log)
{
	if (insertion->locked_log == log)
		return true;
	LockRelationOid(log, RowExclusiveLock);
	if (!SearchSysCacheExists1(RELOID, ObjectIdGetDatum(log)))
		return false;
	insertion->locked_log = log;
	return true;
}

static void
add_buffer(Insertion *insertion, Changed *changed, const RowBuffer *buffer)
{
	MemoryContext save;

	if (insertion->context == NULL)
		insertion->context = AllocSetContextCreate(CurTransactionContext, "ruststream entries",
												   ALLOCSET_DEFAULT_SIZES);
	save = MemoryContextSwitchTo(insertion->context);
	if (lock_log(insertion, changed->origin.log) && is_subscribed(changed))
		insertion->entries = lappend(insertion->entries, make_entry(changed, buffer));
	MemoryContextSwitchTo(save);
}

/*
 * Write the added buffers to the log, in the current subtransaction.  The caller may have dropped
 * them already, because an error here aborts that subtransaction.
 */
static void
insert_entries(Insertion *insertion)
{
	MemoryContext save;

	if (insertion->context == NULL)
		return;
	save = MemoryContextSwitchTo(insertion->context);
	if (insertion->entries != NIL)
		rs_log_append(insertion->entries);
	MemoryContextSwitchTo(save);
	MemoryContextDelete(insertion->context);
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

/* Move a source's buffer of the current subtransaction to an insertion. */
static void
move_buffer(Insertion *insertion, Changed *changed)
{
	while (has_buffer_of(changed, GetCurrentTransactionNestLevel()))
	{
		add_buffer(insertion, changed, changed->buffer);
		drop_buffer(&changed->buffer);
	}
}

/* Write and drop a source's buffer of the current subtransaction. */
static void
flush(Changed *changed)
{
	Insertion insertion = {0};

	move_buffer(&insertion, changed);
	insert_entries(&insertion);
}

/* Do the same for all sources. */
static void
flush_all(void)
{
	Insertion insertion = {0};
	ListCell *cell;

	foreach (cell, changed_sources)
		move_buffer(&insertion, lfirst(cell));
	insert_entries(&insertion);
}

/*
 * Find or create the state of a source.  Its id alone is not enough, because the transaction may
 * have dropped the extension and created it again.
 */
static Changed *
find_changed(const RsOrigin *origin, bool is_negative)
{
	MemoryContext save;
	Changed *changed;
	ListCell *cell;

	foreach (cell, changed_sources)
	{
		changed = lfirst(cell);
		if (changed->origin.source == origin->source && changed->origin.log == origin->log &&
			changed->origin.width == origin->width &&
			changed->origin.is_lapsed == origin->is_lapsed && changed->is_negative == is_negative)
			return changed;
	}
	save = MemoryContextSwitchTo(TopTransactionContext);
	changed = palloc(sizeof(Changed));
	*changed = (Changed){
		.origin = *origin, .is_negative = is_negative, .generation = rs_catalog_generation()};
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
	Changed *changed = find_changed(origin, origin->is_signed && kind != RS_ROW_NEW);
	RowBuffer *buffer = find_buffer(changed);
	int *offset =
		&buffer->remembered[hash_bytes((unsigned char *) row->data, row->len) % REMEMBERED_ROWS];

	buffer->has_old |= kind != RS_ROW_NEW;
	/*
	 * Skip a row that the buffer already has, because many changed rows often have one key.
	 * Partial aggregates must count each row, except after the removal of a table, which makes a
	 * run fill them again.  An unused offset is 0, where a row begins as well.
	 */
	if ((!origin->is_signed || kind == RS_ROW_REMOVED || RS_DEFECT("merge_equal_rows")) &&
		row->len <= buffer->values.len - *offset &&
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

void
rs_buffer_add_refresh(const RsOrigin *origin)
{
	Changed *changed = find_changed(origin, false);

	/* The empty buffer stands for the request. */
	Assert(origin->is_lapsed);
	(void) find_buffer(changed);
	if (is_committing)
		flush(changed);
}

/*
 * This also writes the buffers of outer subtransactions.  But their entries then belong to the
 * current one, which may still roll back.  So these buffers stay, with a written_level.
 */
void
rs_flush_changes(void)
{
	Insertion insertion = {0};
	ListCell *cell;

	foreach (cell, changed_sources)
	{
		Changed *changed = lfirst(cell);

		move_buffer(&insertion, changed);
		for (RowBuffer *buffer = changed->buffer; buffer != NULL; buffer = buffer->outer)
		{
			if (buffer->written_level > 0)
				continue;
			add_buffer(&insertion, changed, buffer);
			buffer->written_level = GetCurrentTransactionNestLevel();
		}
	}
	insert_entries(&insertion);
}

/* ruststream_internal.flush_changes() */
Datum
rs_sql_flush_changes(PG_FUNCTION_ARGS)
{
	rs_flush_changes();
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

/*
 * Drop the buffers of an aborted subtransaction.  Outer buffers that it has written have lost their
 * entries, and must be written again.
 */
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

	if (event == SUBXACT_EVENT_PRE_COMMIT_SUB)
		flush_all();
	foreach (cell, changed_sources)
	{
		if (event == SUBXACT_EVENT_COMMIT_SUB)
			commit_level(lfirst(cell), GetCurrentTransactionNestLevel());
		else if (event == SUBXACT_EVENT_ABORT_SUB)
			abort_level(lfirst(cell), GetCurrentTransactionNestLevel());
	}
}

/*
 * Write all buffers before a commit or a prepare.  At any other event, only forget the list, whose
 * memory ends with the transaction.
 */
static void
end_transaction(XactEvent event, void *arg)
{
	is_committing = event == XACT_EVENT_PRE_COMMIT || event == XACT_EVENT_PRE_PREPARE;
	if (is_committing)
		flush_all();
	else
		changed_sources = NIL;
}

void
rs_buffer_init(void)
{
	RegisterXactCallback(end_transaction, NULL);
	RegisterSubXactCallback(end_subtransaction, NULL);
}
