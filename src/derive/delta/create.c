/*-------------------------------------------------------------------------
 *
 * create.c
 *	  Create the hidden relations of partial aggregates.
 *
 * Each is a materialized view in ruststream_internal, so no INSERT, UPDATE or DELETE can change it.
 * Its own query returns no rows, and only gives the columns their types.  merge.c writes the rows.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "derive/delta/delta.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/rls.h"
#include "utils/syscache.h"

/*
 * Return true if a table of the block has row-level security.  pg_stats hides the values of such a
 * table, but would show those of its partial aggregate.  So that gets no statistics of columns.
 */
static bool
has_hidden_values(const RsBlock *block)
{
	ListCell *cell;

	foreach (cell, block->tables)
	{
		if (check_enable_rls(lfirst_oid(cell), InvalidOid, true) != RLS_NONE)
			return true;
	}
	return false;
}

/* Return true if the SQL function create_partial has turned off the statistics. */
static bool
hides_values(Oid partial)
{
	HeapTuple column = SearchSysCacheCopyAttNum(partial, 1);
	bool is_default;
	Datum target;

	if (column == NULL)
		return false;
	target = SysCacheGetAttr(ATTNUM, column, Anum_pg_attribute_attstattarget, &is_default);
	return !is_default && DatumGetInt16(target) == 0;
}

/* No query can read a partial aggregate after a superuser's REFRESH .. WITH NO DATA. */
static bool
is_usable(const RsBlock *block)
{
	HeapTuple tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(block->relation));

	return tuple != NULL && ((Form_pg_class) GETSTRUCT(tuple))->relispopulated &&
		   hides_values(block->relation) == has_hidden_values(block);
}

/*
 * Return true if a block's relation has the right columns.  The indexes depend on which of them are
 * groups.  The SQL function create_partial names those g1, g2 and so on.
 */
static bool
fits(const RsBlock *block)
{
	List *attributes = rs_attributes_of(block->relation);
	bool is_same = list_length(attributes) == list_length(block->columns);
	ListCell *attribute;
	ListCell *column;

	forboth(attribute, attributes, column, block->columns)
	{
		Form_pg_attribute present = lfirst(attribute);
		const RsPartialColumn *wanted = lfirst(column);

		is_same &= present->atttypid == wanted->type &&
				   present->attcollation == wanted->collation &&
				   (NameStr(present->attname)[0] == 'g') == (wanted->kind == RS_PARTIAL_GROUP);
	}
	return is_same;
}

bool
rs_partials_fit(const RsDerived *derived)
{
	char *next =
		rs_partial_name(derived->definition.subscription, list_length(rs_blocks_of(derived)) + 1);
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
	{
		if (!fits(lfirst(cell)) || !is_usable(lfirst(cell)))
			return false;
	}
	/* They are numbered from 1, so a next one is left from a view that had more blocks. */
	return !OidIsValid(rs_find_partial(next));
}

static void
create_partial(const RsBlock *block)
{
	List *types = NIL;
	List *collations = NIL;
	ListCell *cell;

	foreach (cell, block->columns)
	{
		types = lappend_oid(types, ((RsPartialColumn *) lfirst(cell))->type);
		collations = lappend_oid(collations, ((RsPartialColumn *) lfirst(cell))->collation);
	}
	(void) rs_derive_call_as_extension("create_partial", 5,
									   (NullableDatum[]){{CStringGetTextDatum(block->name)},
														 {rs_list_array(types, REGTYPEOID)},
														 {rs_list_array(collations, OIDOID)},
														 {Int32GetDatum(block->groups)},
														 {BoolGetDatum(has_hidden_values(block))}});
}

void
rs_partials_create(RsDerived *derived)
{
	ListCell *cell;

	if (rs_partials_fit(derived))
		return;
	(void) rs_derive_call_as_extension(
		"drop_partials", 1, (NullableDatum[]){{Int32GetDatum(derived->definition.subscription)}});
	foreach (cell, rs_blocks_of(derived))
		create_partial(lfirst(cell));
	/* Now the rewritten view gets their OIDs. */
	if (rs_blocks_of(derived) != NIL)
		derived->definition.partials = rs_find_partials(derived);
}
