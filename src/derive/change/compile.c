/*-------------------------------------------------------------------------
 *
 * compile.c
 *	  Compile the parts of a subscription that on_change and derive have in common.
 *
 * A compiled subscription has everything that runs would otherwise look up or build each time.
 * function.c completes it for on_change, and define/ for derive.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/catalog/own_statement.h"
#include "backend/catalog/stale_plans.h"
#include "derive/change/steps.h"
#include "backend/compat.h"

#include "access/genam.h"
#include "access/relation.h"
#include "catalog/pg_am_d.h"
#include "catalog/pg_inherits.h"
#include "nodes/makefuncs.h"
#include "optimizer/plancat.h"
#include "storage/bufmgr.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/jsonb.h"
#include "utils/lsyscache.h"
#include "utils/rel.h"
#include "utils/typcache.h"

/* ----------------------------------------------------------------- settings */

List *
rs_settings_of(Datum object)
{
	JsonbIterator *iterator = JsonbIteratorInit(&DatumGetJsonbP(object)->root);
	List *settings = NIL;
	JsonbIteratorToken token;
	JsonbValue value;
	char *name = NULL;

	while ((token = JsonbIteratorNext(&iterator, &value, true)) != WJB_DONE)
	{
		if (token == WJB_KEY)
			name = pnstrdup(value.val.string.val, value.val.string.len);
		else if (token == WJB_VALUE && value.type == jbvString)
		{
			char *text = pnstrdup(value.val.string.val, value.val.string.len);

			settings = lappend(settings, makeDefElem(name, (Node *) makeString(text), -1));
		}
	}
	return settings;
}

void
rs_use_plain_queries(void)
{
	rs_use_setting("jit", "off");
	rs_use_setting("row_security", "off");
}

void
rs_use_settings(const List *settings)
{
	ListCell *cell;

	foreach (cell, settings)
		rs_use_setting(lfirst_node(DefElem, cell)->defname,
					   strVal(lfirst_node(DefElem, cell)->arg));
}

/* --------------------------------------------------------- the subscription */

/* Return true if runs must wait for the triggers or the old writers of a source. */
static bool
is_pending(int32 subscription, const RsRow *source)
{
	Oid relation = DatumGetObjectId(rs_row_get(source, RS_SOURCE_RELATION));
	ListCell *cell;

	/* on_change has locked its source instead. */
	if (!DatumGetBool(rs_row_get(source, RS_SOURCE_IS_TRACED)))
		return false;
	foreach (cell, rs_pending_rows_of_table(relation))
	{
		if (DatumGetInt32(rs_row_get(lfirst(cell), RS_PENDING_SUBSCRIPTION_ID)) == subscription)
			return true;
	}
	return false;
}

RsCompiled *
rs_compile_begin(const RsSubscription *subscription, uint64 generation)
{
	const RsRow *row = rs_subscription_row_by_id(subscription->id);
	const RsRow *derived = rs_derived_row(subscription->id);
	RsCompiled *compiled = palloc0(sizeof(RsCompiled));
	ListCell *cell;

	rs_require_same(row != NULL, subscription->name);
	rs_discard_stale_plans();
	compiled->subscription = subscription;
	compiled->generation = generation;
	if (!rs_row_isnull(row, RS_SUBSCRIPTION_SETTINGS))
		compiled->settings = rs_settings_of(rs_row_get(row, RS_SUBSCRIPTION_SETTINGS));
	compiled->min_interval = rs_option_interval(row, "min_interval");
	compiled->target_lag = RS_NO_TARGET_LAG;
	if (derived != NULL && !rs_row_isnull(derived, RS_DERIVED_TARGET_LAG))
		compiled->target_lag =
			rs_interval_microseconds(DatumGetIntervalP(rs_row_get(derived, RS_DERIVED_TARGET_LAG)),
									 "target_lag", 0, RS_MAX_INTERVAL);
	foreach (cell, rs_source_rows(subscription->id))
	{
		RsSource *source = palloc0(sizeof(RsSource));

		source->id = DatumGetInt32(rs_row_get(lfirst(cell), RS_SOURCE_ID));
		source->relation = DatumGetObjectId(rs_row_get(lfirst(cell), RS_SOURCE_RELATION));
		if (!rs_row_isnull(lfirst(cell), RS_SOURCE_KEY_QUERY))
			source->key_query = TextDatumGetCString(rs_row_get(lfirst(cell), RS_SOURCE_KEY_QUERY));
		source->recorded = rs_row_numbers(lfirst(cell), RS_SOURCE_RECORDED_NUMBERS);
		compiled->is_pending |= is_pending(subscription->id, lfirst(cell));
		compiled->sources = lappend(compiled->sources, source);
	}
	return compiled;
}

const RsSource *
rs_source_of(const RsCompiled *compiled, Oid table)
{
	ListCell *cell;

	foreach (cell, compiled->sources)
	{
		if (((RsSource *) lfirst(cell))->relation == table)
			return lfirst(cell);
	}
	elog(ERROR, "table %u is not a source", table);
	return NULL;
}

/* ------------------------------------------------------------------- ranges */

bool
rs_begins_index(Oid relid, AttrNumber number, Form_pg_attribute key)
{
	Relation table = relation_open(relid, AccessShareLock);
	Form_pg_attribute column = TupleDescAttr(RelationGetDescr(table), number - 1);
	Oid family = lookup_type_cache(key->atttypid, TYPECACHE_BTREE_OPFAMILY)->btree_opf;
	bool is_found = false;
	ListCell *cell;

	foreach (cell, RelationGetIndexList(table))
	{
		Relation index = index_open(lfirst_oid(cell), AccessShareLock);

		/* The index must have all rows, in the order by which ranges compare their values. */
		is_found |= index->rd_index->indisvalid && index->rd_index->indkey.values[0] == number &&
					index->rd_opfamily[0] == family &&
					index->rd_indcollation[0] == key->attcollation &&
					RelationGetIndexPredicate(index) == NIL;
		index_close(index, NoLock);
	}
	/* Values of the column become the ends of ranges without a cast. */
	is_found &=
		getBaseType(column->atttypid) == key->atttypid && column->attcollation == key->attcollation;
	relation_close(table, NoLock);
	return is_found;
}

void
rs_select_range(RsSelect *select, Node *value, RsRange range)
{
	if (range.lower != NULL)
		rs_select_where(select, rs_comparison(rs_copy_node(value), BTGreaterStrategyNumber,
											  (Node *) range.lower));
	if (range.upper != NULL)
		rs_select_where(select, rs_comparison(rs_copy_node(value), BTLessEqualStrategyNumber,
											  (Node *) range.upper));
}

double
rs_estimate_rows(Oid relid, double *pages)
{
	double total = 0;
	ListCell *cell;

	*pages = 0;
	foreach (cell, find_all_inheritors(relid, AccessShareLock, NULL))
	{
		Relation table = relation_open(lfirst_oid(cell), NoLock);
		BlockNumber blocks;
		double rows;
		double visible;

		estimate_rel_size(table, NULL, &blocks, &rows, &visible);
		if (RELKIND_HAS_STORAGE(table->rd_rel->relkind) && blocks > 0)
		{
			/* The planner assumes at least ten pages until a table has been vacuumed. */
			BlockNumber present = RelationGetNumberOfBlocks(table);

			total += rows * present / blocks;
			*pages += present;
		}
		relation_close(table, NoLock);
	}
	return total;
}

double
rs_source_pages(const RsRun *run)
{
	double total = 0;
	ListCell *cell;

	foreach (cell, run->compiled->sources)
	{
		double pages;

		(void) rs_estimate_rows(((RsSource *) lfirst(cell))->relation, &pages);
		total += pages;
	}
	return total;
}
