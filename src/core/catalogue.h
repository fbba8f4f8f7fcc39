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

/* The tables for which an operation exists, as bits; 0: all tables. */
#define RS_IN_FORM(form) (1u << (form))
#define RS_WITH_SERIES(series) (1u << (series))

/* The statements of one operation, as templates (template.h), executed in order. */
typedef struct rs_catalogue_entry
{
	const char *statements[RS_MAX_STATEMENTS];
	rs_role needs;     /* the operation needs this role */
	unsigned forms;    /* the forms for which it exists */
	unsigned any_form; /* tables with these kinds of series are exempt from "forms" */
	unsigned series;   /* the kinds of series for which it exists */
	bool of_runs;      /* exempt coalescing tables from "forms"; forms = 0 then means none */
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
	unsigned series;   /* RS_WITH_SERIES bits; 0: any */
	unsigned searches; /* RS_SEARCHED bits; 0: any */
	const char *const *pieces;
} rs_catalogue_variant;

typedef struct rs_catalogue
{
	const rs_catalogue_entry *operations; /* RS_OPERATION_COUNT of them */
	const rs_catalogue_variant *variants; /* the first match applies; or NULL */
	const char *const *publish_defaults;  /* for tables without a column to fill */
	const char *before_lease;             /* NULL: a separate statement writes the lease */
	const char *after_lease;
	const char *before_candidate;        /* NULL: nothing */
	const char *indexes[RS_INDEX_COUNT]; /* NULL: not needed in this dialect */
} rs_catalogue;

extern const rs_catalogue rs_postgresql_catalogue;
extern const rs_catalogue rs_sqlite_catalogue;
extern const rs_catalogue rs_mysql_catalogue;

#endif /* RUSTSTREAM_CATALOGUE_H */
