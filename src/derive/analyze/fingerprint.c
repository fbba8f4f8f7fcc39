/*-------------------------------------------------------------------------
 *
 * fingerprint.c
 *	  Hash all that DDL can change to make a target differ from its view.
 *
 * If the hash has changed, all keys are refreshed.  The fingerprints of the sources cover the DDL
 * that changes their rows (src/derive/sql/source_fingerprint.sql), except for a REFRESH.  That
 * is hashed here, because only derive can follow a materialized view.
 *
 * A needless change of the hash costs a refresh, but a missed one leaves wrong rows.  The user's
 * objects are not locked, so each lookup must allow for one that was dropped.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/compat.h"
#include "derive/analyze/analyze.h"

#include "access/genam.h"
#include "access/htup_details.h"
#include "access/table.h"
#include "catalog/pg_collation_d.h"
#include "catalog/pg_enum.h"
#include "catalog/pg_inherits.h"
#include "catalog/pg_proc.h"
#include "catalog/pg_ts_config_map.h"
#include "common/hashfn.h"
#include "regex/regex.h"
#include "utils/builtins.h"
#include "utils/catcache.h"
#include "utils/datum.h"
#include "utils/fmgroids.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

static void
mix(uint64 *hash, uint64 value)
{
	*hash = hash_combine64(*hash, hash_bytes_extended((unsigned char *) &value, sizeof(value), 0));
}

static void
mix_text(uint64 *hash, const char *text)
{
	mix(hash, hash_bytes_extended((const unsigned char *) text, strlen(text), 0));
}

/* Add the version of a catalog's row.  Its TID distinguishes the versions of one transaction. */
static void
mix_version(uint64 *hash, HeapTuple tuple)
{
	mix(hash, HeapTupleHeaderGetRawXmin(tuple->t_data));
	mix(hash, hash_bytes((unsigned char *) &tuple->t_self, sizeof(ItemPointerData)));
}

static void
mix_column(uint64 *hash, Form_pg_attribute column)
{
	mix_text(hash, NameStr(column->attname));
	mix(hash, column->attnum);
	mix(hash, column->atttypid);
}

static void
mix_columns(uint64 *hash, Oid relid)
{
	ListCell *cell;

	foreach (cell, rs_attributes_of(relid))
		mix_column(hash, lfirst(cell));
}

static bool
uses_column_type(HeapTuple function)
{
	bool isnull;
	char *source =
		TextDatumGetCString(SysCacheGetAttr(PROCOID, function, Anum_pg_proc_prosrc, &isnull));

	return RE_compile_and_execute(cstring_to_text("%\\s*type\\M"), source, strlen(source),
								  REG_ADVANCED | REG_ICASE, C_COLLATION_OID, 0, NULL);
}

/* CREATE OR REPLACE keeps the OID, so the tree of the view does not show a new body. */
static void
mix_function(uint64 *hash, Oid function)
{
	static const AttrNumber columns[] = {Anum_pg_proc_prosrc, Anum_pg_proc_probin,
										 Anum_pg_proc_prosqlbody, Anum_pg_proc_proconfig,
										 Anum_pg_proc_proargdefaults};
	HeapTuple tuple = SearchSysCacheCopy1(PROCOID, ObjectIdGetDatum(function));

	if (tuple == NULL)
		return;
	mix(hash, ((Form_pg_proc) GETSTRUCT(tuple))->proisstrict);
	for (int i = 0; i < (int) lengthof(columns); i++)
	{
		bool isnull;
		Datum value = SysCacheGetAttr(PROCOID, tuple, columns[i], &isnull);

		mix(hash, isnull ? 0 : datum_image_hash(value, false, -1));
	}
	/* If a column behind %TYPE changes, only the version does: see follow_types.sql. */
	if (uses_column_type(tuple))
		mix(hash, HeapTupleHeaderGetRawXmin(tuple->t_data));
	/* The definition of an aggregate is its row in pg_aggregate. */
	tuple = SearchSysCacheCopy1(AGGFNOID, ObjectIdGetDatum(function));
	if (tuple != NULL)
		mix(hash,
			hash_bytes((unsigned char *) GETSTRUCT(tuple), tuple->t_len - tuple->t_data->t_hoff));
}

static void
mix_text_search(uint64 *hash, RsTextSearch search)
{
	ListCell *cell;

	foreach (cell, search.mappings)
		mix(hash, hash_bytes(lfirst(cell), sizeof(FormData_pg_ts_config_map)));
	foreach (cell, search.dictionaries)
	{
		HeapTuple tuple = SearchSysCacheCopy1(TSDICTOID, ObjectIdGetDatum(lfirst_oid(cell)));

		/* An ALTER that changes nothing is the usual way to load an edited file of words. */
		if (tuple != NULL)
			mix_version(hash, tuple);
	}
}

/* Renaming the label of an enum changes its text without a write.  Other types have no labels. */
static void
mix_labels(uint64 *hash, Oid type)
{
	CatCList *labels = SearchSysCacheList1(ENUMTYPOIDNAME, ObjectIdGetDatum(type));
	uint64 sum = 0; /* the list has no fixed order */

	for (int i = 0; i < labels->n_members; i++)
	{
		Form_pg_enum label = (Form_pg_enum) GETSTRUCT(&labels->members[i]->tuple);
		uint64 one = label->oid;

		mix_text(&one, NameStr(label->enumlabel));
		sum += one;
	}
	ReleaseSysCacheList(labels);
	mix(hash, sum);
}

/* Add the version of a materialized view's row in pg_class, which both forms of REFRESH update. */
static void
mix_last_refresh(uint64 *hash, Oid relid)
{
	HeapTuple tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(relid));

	if (tuple == NULL || ((Form_pg_class) GETSTRUCT(tuple))->relkind != RELKIND_MATVIEW)
		return;
	mix_version(hash, tuple);
}

/* Add a table of the view.  Return the types of the columns that the view reads. */
static List *
mix_source(uint64 *hash, const RsView *view, Oid table)
{
	List *types = NIL;
	ListCell *cell;

	mix_last_refresh(hash, table);
	/* The names of a whole row's columns can be a part of a value. */
	if (rs_view_reads_column(view, table, 0))
		mix_columns(hash, table);
	foreach (cell, rs_attributes_of(table))
	{
		Form_pg_attribute column = lfirst(cell);

		if (!rs_view_reads_column(view, table, column->attnum))
			continue;
		types = lappend_oid(types, column->atttypid);
		/* The mapping of an IN may rely on NOT NULL, but an old row may be from before that. */
		if (view->has_in)
			mix(hash, rs_is_valid_not_null(column));
	}
	return types;
}

/*
 * Add the transaction that has attached a partition, which may have had any rows before.  DETACH
 * CONCURRENTLY changes that transaction too, as soon as it hides the rows.
 */
static void
mix_attachment(uint64 *hash, Oid table)
{
	Relation inherits = table_open(InheritsRelationId, AccessShareLock);
	ScanKeyData key;
	SysScanDesc scan;
	HeapTuple tuple;

	ScanKeyInit(&key, Anum_pg_inherits_inhrelid, BTEqualStrategyNumber, F_OIDEQ,
				ObjectIdGetDatum(table));
	scan = systable_beginscan(inherits, InheritsRelidSeqnoIndexId, true, NULL, 1, &key);
	tuple = systable_getnext(scan);
	mix(hash, tuple != NULL ? HeapTupleHeaderGetRawXmin(tuple->t_data) : InvalidTransactionId);
	systable_endscan(scan);
	table_close(inherits, AccessShareLock);
}

/* Add what can change the target's rows without a write.  Its extra columns do not matter. */
static void
mix_target(uint64 *hash, Oid view, Oid target)
{
	List *names = rs_column_names(view);
	List *tables = find_all_inheritors(target, NoLock, NULL);
	ListCell *cell;

	foreach (cell, rs_attributes_of(target))
	{
		if (list_member(names, makeString(NameStr(((Form_pg_attribute) lfirst(cell))->attname))))
			mix_column(hash, lfirst(cell));
	}
	/*
	 * A REFRESH takes its snapshot before its lock, so it may have overwritten newer rows.  It also
	 * uses the settings of its own session.
	 */
	mix_last_refresh(hash, target);
	/* A table gets a new file if it is truncated or rewritten. */
	list_sort(tables, list_oid_cmp);
	foreach (cell, tables)
	{
		HeapTuple tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(lfirst_oid(cell)));

		mix(hash, tuple != NULL ? ((Form_pg_class) GETSTRUCT(tuple))->relfilenode : 0);
		mix_attachment(hash, lfirst_oid(cell));
	}
}

int64
rs_derived_fingerprint(const RsView *view, Oid target, const List *key)
{
	List *callees = rs_find_callees(view, target);
	List *column_types = NIL;
	uint64 hash = 0;
	ListCell *cell;

	mix_columns(&hash, view->oid);
	/* A tree that was read from the catalog has no positions in the view's text. */
	mix_text(&hash, nodeToString(view->queries));
	foreach (cell, view->functions)
	{
		if (lfirst_oid(cell) >= FirstNormalObjectId)
			mix_function(&hash, lfirst_oid(cell));
	}
	foreach (cell, callees)
	{
		/* A text can also reach a new function of the same name, and no tree shows its OID. */
		mix(&hash, lfirst_oid(cell));
		mix_function(&hash, lfirst_oid(cell));
	}
	mix_text_search(&hash, rs_find_text_search(view, list_concat(callees, view->functions)));
	foreach (cell, view->tables)
		column_types = list_concat(column_types, mix_source(&hash, view, lfirst_oid(cell)));
	foreach (cell, view->types)
	{
		mix_columns(&hash, get_typ_typrelid(lfirst_oid(cell)));
		/*
		 * Leave the enum of a column to the fingerprint of its source, which can tell that an added
		 * label changes no row.
		 */
		if (!list_member_oid(column_types, lfirst_oid(cell)))
			mix_labels(&hash, lfirst_oid(cell));
	}
	/* Mappings may rely on a key without NULL, but an old row may be from before SET NOT NULL. */
	mix(&hash, bms_hash_value(rs_nullable_columns(view, key)));
	mix_target(&hash, view->oid, target);
	return (int64) hash;
}

uint64
rs_blocks_fingerprint(const List *blocks)
{
	uint64 hash = 0;
	ListCell *cell;
	ListCell *part;

	foreach (cell, blocks)
	{
		const RsBlock *block = lfirst(cell);

		mix_text(&hash, nodeToString(list_make3(block->tables, block->calls, block->conditions)));
		foreach (part, block->bounds)
		{
			const RsBlockBound *bound = lfirst(part);

			mix_text(&hash, nodeToString(list_make2(bound->term, bound->value)));
			mix(&hash, bound->test);
		}
		foreach (part, block->columns)
		{
			const RsPartialColumn *column = lfirst(part);

			mix(&hash, column->kind);
			mix_text(&hash, nodeToString(column->value));
			mix(&hash, column->function);
			mix(&hash, column->type);
			mix(&hash, column->collation);
		}
	}
	return hash;
}
