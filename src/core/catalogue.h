/*-------------------------------------------------------------------------
 *
 * catalogue.h
 *	  The structure of a dialect's SQL catalogue.  statement_<dialect>.c contains
 *	  the catalogue, and statement.c renders its templates.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CATALOGUE_H
#define RUSTSTREAM_CATALOGUE_H

#include "core.h"

/*
 * Bits that limit an operation to certain forms or kinds of ordering groups.  A mask of 0 allows
 * all.
 */
#define RS_IN_FORM(form) (1u << (form))
#define RS_WITH_ORDERING(ordering) (1u << (ordering))

/* The statements of one operation, as templates (template.h), executed in order. */
typedef struct rs_catalogue_entry
{
	const char *statements[RS_MAX_STATEMENTS];
	rs_role needs;     /* the operation exists only if a column has this role */
	unsigned forms;    /* the forms for which the operation exists */
	unsigned any_form; /* ignore "forms" if the table has one of these kinds of ordering groups */
	unsigned ordering; /* the kinds of ordering groups for which the operation exists */

	/*
	 * If true, the operation exists for every table with rs_table.coalescing, whatever its form.
	 * For other tables, the form's bit must be set in "forms", so a mask of 0 excludes them all.
	 */
	bool of_bundles;
} rs_catalogue_entry;

/* The order of the search for rows that can be claimed. */
typedef enum rs_search
{
	RS_SEARCH_PLAIN,    /* one range of the index */
	RS_SEARCH_BY_DELAY, /* rows without a delay, then rows whose delay is over */
	RS_SEARCH_BY_LEVEL  /* the same for each priority */
} rs_search;

#define RS_SEARCHED(search) (1u << (search))

/*
 * The statement that replaces an operation's usual one for certain tables.  It consists of pieces,
 * because C limits the length of a string.  The last piece is NULL.
 */
typedef struct rs_catalogue_variant
{
	rs_operation operation;
	unsigned ordering; /* RS_WITH_ORDERING bits; 0: any */
	unsigned searches; /* RS_SEARCHED bits; 0: any */
	const char *const *pieces;
} rs_catalogue_variant;

typedef struct rs_catalogue
{
	const rs_catalogue_entry *operations; /* RS_OPERATION_COUNT of them */
	const rs_catalogue_variant *variants; /* may be NULL; the first matching variant applies */
	const char *const *publish_defaults;  /* the INSERT for tables with no column to fill */
	const char *before_lease;             /* prefix that makes a claim write the lease, or NULL */
	const char *after_lease;
	const char *before_candidate;        /* prefix of RS_OP_CANDIDATES, or NULL */
	const char *indexes[RS_INDEX_COUNT]; /* NULL: not needed in this dialect */
} rs_catalogue;

extern const rs_catalogue rs_postgresql_catalogue;
extern const rs_catalogue rs_sqlite_catalogue;
extern const rs_catalogue rs_mysql_catalogue;

#endif /* RUSTSTREAM_CATALOGUE_H */
