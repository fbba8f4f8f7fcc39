/*-------------------------------------------------------------------------
 *
 * create.c
 *	  Create the hidden relations of tallies.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive/delta/delta.h"

#include "catalog/pg_type_d.h"
#include "utils/builtins.h"
#include "utils/lsyscache.h"
#include "utils/syscache.h"

/*
 * No query can read a tally after a superuser's REFRESH .. WITH NO DATA.  After pg_upgrade, it
 * lacks its mark for row-level security.
 */
static bool
is_usable(Oid tally)
{
	HeapTuple tuple = SearchSysCacheCopy1(RELOID, ObjectIdGetDatum(tally));

	return tuple != NULL && ((Form_pg_class) GETSTRUCT(tuple))->relispopulated &&
		   ((Form_pg_class) GETSTRUCT(tuple))->relrowsecurity;
}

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
		const RsTallyColumn *wanted = lfirst(column);

		is_same &= present->atttypid == wanted->type &&
				   present->attcollation == wanted->collation &&
				   (NameStr(present->attname)[0] == 'g') == (wanted->kind == RS_TALLY_GROUP);
	}
	return is_same;
}

bool
rs_tallies_fit(const RsDerived *derived)
{
	char *next =
		rs_tally_name(derived->definition.subscription, list_length(rs_blocks_of(derived)) + 1);
	ListCell *cell;

	foreach (cell, rs_blocks_of(derived))
	{
		if (!fits(lfirst(cell)) || !is_usable(((RsBlock *) lfirst(cell))->relation))
			return false;
	}
	return !OidIsValid(rs_find_tally(next));
}

static void
create_tally(const RsBlock *block)
{
	List *types = NIL;
	List *collations = NIL;
	ListCell *cell;

	foreach (cell, block->columns)
	{
		types = lappend_oid(types, ((RsTallyColumn *) lfirst(cell))->type);
		collations = lappend_oid(collations, ((RsTallyColumn *) lfirst(cell))->collation);
	}
	(void) rs_call_as_extension("create_tally", 4,
								(NullableDatum[]){{CStringGetTextDatum(block->name)},
												  {rs_list_array(types, REGTYPEOID)},
												  {rs_list_array(collations, OIDOID)},
												  {Int32GetDatum(block->groups)}});
}

void
rs_tallies_create(RsDerived *derived)
{
	ListCell *cell;

	if (rs_tallies_fit(derived))
		return;
	(void) rs_call_as_extension(
		"drop_tallies", 1, (NullableDatum[]){{Int32GetDatum(derived->definition.subscription)}});
	foreach (cell, rs_blocks_of(derived))
		create_tally(lfirst(cell));
	/* Now the fast view gets their OIDs. */
	if (rs_blocks_of(derived) != NIL)
		derived->definition.tallies = rs_find_tallies(derived);
}
