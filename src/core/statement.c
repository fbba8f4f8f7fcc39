/*-------------------------------------------------------------------------
 *
 * statement.c
 *	  Chooses an operation's statements from the dialect's catalogue and renders
 *	  them for a table.
 *
 *-------------------------------------------------------------------------
 */
#include "catalogue.h"
#include "template.h"

static const rs_catalogue *const catalogues[RS_DIALECT_COUNT] = {
	[RS_DIALECT_POSTGRESQL] = &rs_postgresql_catalogue,
	[RS_DIALECT_SQLITE] = &rs_sqlite_catalogue,
	[RS_DIALECT_MYSQL] = &rs_mysql_catalogue,
};

/* Return true if an operation applies to the table's form. */
static bool
fits_form(const rs_catalogue_entry *entry, const rs_table *table)
{
	if ((entry->forms & RS_IN_FORM(rs_table_form(table))) != 0 ||
		(entry->any_form & RS_WITH_ORDERING(rs_table_ordering(table))) != 0)
		return true;
	if (entry->of_bundles)
		return table->coalescing;
	return entry->forms == 0;
}

int
rs_statement_count(rs_dialect dialect, rs_operation operation, const rs_table *table)
{
	const rs_catalogue_entry *entry = &catalogues[dialect]->operations[operation];
	unsigned ordering = RS_WITH_ORDERING(rs_table_ordering(table));
	int count = 0;

	if (table->column[RS_ROLE_ID] == NULL || table->column[entry->needs] == NULL)
		return 0;
	if (!fits_form(entry, table))
		return 0;
	if (entry->ordering != 0 && (entry->ordering & ordering) == 0)
		return 0;
	while (count < RS_MAX_STATEMENTS && entry->statements[count] != NULL)
		count++;
	return count;
}

rs_parameter
rs_ordering_group_parameter(const rs_table *table)
{
	if (rs_table_ordering(table) == RS_ORDERING_FIFO_GROUP)
		return RS_PARAM_GROUP;
	return RS_PARAM_PARTITION_KEY;
}

/* Return true if the table has columns that publish fills. */
static bool
publishes_columns(const rs_table *table)
{
	return table->column[RS_ROLE_GROUP] != NULL || table->column[RS_ROLE_PRIORITY] != NULL ||
		   table->column[RS_ROLE_RETRY_AFTER] != NULL ||
		   table->column[RS_ROLE_PARTITION_KEY] != NULL || table->column[RS_ROLE_HEADERS] != NULL ||
		   table->column[RS_ROLE_PAYLOAD] != NULL || table->column[RS_ROLE_UNIQUE_KEY] != NULL;
}

static rs_search
search_of(const rs_table *table)
{
	if (table->column[RS_ROLE_RETRY_AFTER] == NULL)
		return RS_SEARCH_PLAIN;
	return table->column[RS_ROLE_PRIORITY] == NULL ? RS_SEARCH_BY_DELAY : RS_SEARCH_BY_LEVEL;
}

/* Return the template that replaces an operation's usual one for this table, or NULL. */
static const char *const *
variant_for(const rs_catalogue *from, rs_operation operation, const rs_table *table)
{
	unsigned ordering = RS_WITH_ORDERING(rs_table_ordering(table));
	unsigned search = RS_SEARCHED(search_of(table));

	if (operation == RS_OP_PUBLISH && !publishes_columns(table))
		return from->publish_defaults;
	if (from->variants == NULL)
		return NULL;
	for (const rs_catalogue_variant *variant = from->variants; variant->pieces != NULL; variant++)
	{
		if (variant->operation == operation &&
			(variant->ordering == 0 || (variant->ordering & ordering) != 0) &&
			(variant->searches == 0 || (variant->searches & search) != 0))
			return variant->pieces;
	}
	return NULL;
}

static bool
is_claim(rs_operation operation)
{
	return operation >= RS_OP_CLAIM_ROW && operation <= RS_OP_CLAIM_BUNDLE_PAYLOAD;
}

/* The largest number of pieces of a statement, including those that a lease adds. */
#define MAX_PIECES 64

rs_statement
rs_statement_render(rs_dialect dialect, rs_operation operation, int index, const rs_table *table,
					char *buffer, size_t size)
{
	const rs_catalogue *from = catalogues[dialect];
	const char *const *variant;
	const char *pieces[MAX_PIECES] = {NULL};
	bool writes_lease =
		from->before_lease != NULL && is_claim(operation) && rs_table_form(table) == RS_FORM_LEASE;
	int count = 0;

	/* A statement that does not exist has an empty text. */
	if (index < 0 || index >= rs_statement_count(dialect, operation, table))
		return rs_template_render(dialect, table, pieces, buffer, size);

	if (writes_lease)
		pieces[count++] = from->before_lease;
	else if (operation == RS_OP_CANDIDATES && from->before_candidate != NULL)
		pieces[count++] = from->before_candidate;
	variant = variant_for(from, operation, table);
	if (variant == NULL)
		pieces[count++] = from->operations[operation].statements[index];
	else
		for (; *variant != NULL; variant++)
			pieces[count++] = *variant;
	if (writes_lease)
		pieces[count++] = from->after_lease;
	return rs_template_render(dialect, table, pieces, buffer, size);
}

rs_statement
rs_index_render(rs_dialect dialect, const rs_table *table, rs_index index, char *buffer,
				size_t size)
{
	const char *pieces[] = {catalogues[dialect]->indexes[index], NULL};

	return rs_template_render(dialect, table, pieces, buffer, size);
}

bool
rs_index_is_needed(rs_dialect dialect, const rs_table *table, rs_index index)
{
	rs_ordering ordering = rs_table_ordering(table);

	if (catalogues[dialect]->indexes[index] == NULL)
		return false;
	if (index == RS_INDEX_OUTCOME)
		return table->column[RS_ROLE_OUTCOME] != NULL;
	if (index == RS_INDEX_RETRY)
		return ordering == RS_ORDERING_PARTITION_KEY && table->lock_key == NULL &&
			   table->column[RS_ROLE_ATTEMPT] != NULL && table->column[RS_ROLE_RETRY_AFTER] != NULL;
	if (index == RS_INDEX_HEAD)
		return ordering == RS_ORDERING_PARTITION_KEY && rs_table_form(table) == RS_FORM_LEASE;
	if (index == RS_INDEX_ORDERING_GROUP && dialect == RS_DIALECT_POSTGRESQL)
		return ordering == RS_ORDERING_PARTITION_KEY;
	if (index == RS_INDEX_ORDERING_GROUP)
		return table->coalescing;
	/* MySQL counts the leases of a FIFO group while it locks the group's rows. */
	if (index == RS_INDEX_LEASE && dialect == RS_DIALECT_MYSQL &&
		ordering == RS_ORDERING_FIFO_GROUP)
		return false;
	if (index == RS_INDEX_LEASE)
		return ordering != RS_ORDERING_NONE && rs_table_form(table) == RS_FORM_LEASE;
	return true;
}

/* Return true if an index includes the column with this role, provided that the table has one. */
static bool
index_has_role(rs_dialect dialect, const rs_table *table, rs_index index, rs_role role)
{
	bool is_postgresql = dialect == RS_DIALECT_POSTGRESQL;

	if (index == RS_INDEX_OUTCOME)
		return role == RS_ROLE_OUTCOME || role == RS_ROLE_PROCESSED_AT;
	if (index == RS_INDEX_LEASE)
	{
		if (is_postgresql && role == RS_ROLE_GROUP)
			return table->fifo;
		return role == RS_ROLE_LOCKED_UNTIL || (is_postgresql && role == RS_ROLE_PARTITION_KEY);
	}
	switch (role)
	{
		case RS_ROLE_GROUP:
			return true;
		case RS_ROLE_PROCESSED_AT:
			/* MySQL has no partial indexes. */
			return dialect == RS_DIALECT_MYSQL;
		case RS_ROLE_PARTITION_KEY:
			return index != RS_INDEX_CLAIM;
		case RS_ROLE_ATTEMPT:
			return index == RS_INDEX_RETRY;
		case RS_ROLE_PRIORITY:
		case RS_ROLE_RETRY_AFTER:
		case RS_ROLE_ID:
			/* SQLite and MySQL use the ordering group index only to list a coalesced bundle. */
			return index == RS_INDEX_CLAIM || index == RS_INDEX_HEAD || is_postgresql;
		default:
			return false;
	}
}

int
rs_index_columns(rs_dialect dialect, const rs_table *table, rs_index index, rs_role *roles)
{
	static const rs_role order[] = {
		RS_ROLE_OUTCOME,  RS_ROLE_GROUP,       RS_ROLE_PROCESSED_AT, RS_ROLE_PARTITION_KEY,
		RS_ROLE_PRIORITY, RS_ROLE_RETRY_AFTER, RS_ROLE_ID,           RS_ROLE_LOCKED_UNTIL,
		RS_ROLE_ATTEMPT};
	int count = 0;

	for (size_t i = 0; i < sizeof(order) / sizeof(order[0]); i++)
	{
		if (table->column[order[i]] != NULL && index_has_role(dialect, table, index, order[i]))
			roles[count++] = order[i];
	}
	return count;
}
