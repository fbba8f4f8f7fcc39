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

#include "backend/view/derive/delta/delta.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/*
 * No query can read a partial aggregate after a superuser's REFRESH .. WITH NO DATA.  After
 * pg_upgrade, it lacks its mark for row-level security.
 */
static bool
is_usable(Oid partial)
{
	HeapTuple tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(partial));

	return tuple != NULL && ((Form_pg_class) GETSTRUCT(tuple))->relispopulated &&
		   ((Form_pg_class) GETSTRUCT(tuple))->relrowsecurity;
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
		if (!fits(lfirst(cell)) || !is_usable(((RsBlock *) lfirst(cell))->relation))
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
	(void) rs_call_as_extension("create_partial", 4,
								(NullableDatum[]){{CStringGetTextDatum(block->name)},
												  {rs_list_array(types, REGTYPEOID)},
												  {rs_list_array(collations, OIDOID)},
												  {Int32GetDatum(block->groups)}});
}

void
rs_partials_create(RsDerived *derived)
{
	ListCell *cell;

	if (rs_partials_fit(derived))
		return;
	(void) rs_call_as_extension(
		"drop_partials", 1, (NullableDatum[]){{Int32GetDatum(derived->definition.subscription)}});
	foreach (cell, rs_blocks_of(derived))
		create_partial(lfirst(cell));
	/* Now the rewritten view gets their OIDs. */
	if (rs_blocks_of(derived) != NIL)
		derived->definition.partials = rs_find_partials(derived);
}
