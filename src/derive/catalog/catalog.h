/*-------------------------------------------------------------------------
 *
 * catalog.h
 *	  The directory derive/catalog/: find the views' extension, and read its tables.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_CATALOG_H
#define RUSTSTREAM_DERIVE_CATALOG_H

#include "backend/catalog/catalog.h"
#include "backend/derive_methods.h"
#include "derive/catalog/library.h"

/* The first columns of ruststream_internal.source. */
enum
{
	RS_SOURCE_ID = 1,
	RS_SOURCE_SUBSCRIPTION_ID,
	RS_SOURCE_RELATION,
	RS_SOURCE_KEY_QUERY,
	RS_SOURCE_RECORDED,
	RS_SOURCE_RECORDED_NUMBERS,
	RS_SOURCE_WATCHED,
	RS_SOURCE_WATCHED_NUMBERS,
	RS_SOURCE_IS_TRACED
};

/* The first columns of ruststream_internal.pending. */
enum
{
	RS_PENDING_ID = 1,
	RS_PENDING_SUBSCRIPTION_ID,
	RS_PENDING_NAME,
	RS_PENDING_RELATION
};

/* The first columns of ruststream_internal.derived. */
enum
{
	RS_DERIVED_SUBSCRIPTION_ID = 1,
	RS_DERIVED_TARGET,
	RS_DERIVED_VIEW,
	RS_DERIVED_KEY,
	RS_DERIVED_RESET,
	RS_DERIVED_COLUMNS,
	RS_DERIVED_NUMBERS,
	RS_DERIVED_RUN_KEY,
	RS_DERIVED_CONSISTENT,
	RS_DERIVED_REFRESH_INTERVAL,
	RS_DERIVED_DELTAS,
	RS_DERIVED_HAS_DELTAS,
	RS_DERIVED_TARGET_LAG,
	RS_DERIVED_IS_PERIODIC
};

/* -------------------------------------------------------------- extension.c */

/* Return true if this database has the extension, in any version.  Needs a transaction. */
extern bool rs_has_derive(void);

/* Do the same, and keep the extension from being dropped until the transaction ends. */
extern bool rs_hold_derive(void);

/* Raise 55000 unless this database has the extension, in the version of the library. */
extern void rs_require_derive(void);

/* Like rs_call_own and rs_call_as_extension, for the functions of src/derive/sql. */
extern NullableDatum rs_derive_call(const char *name, int count, const NullableDatum *arguments);
extern NullableDatum rs_derive_call_as_extension(const char *name, int count,
												 const NullableDatum *arguments);

/* ----------------------------------------------------------------- tables.c */

/*
 * Return the row of a subscription, or NULL, for a user's write or DDL.  After an upgrade of the
 * package, the library is newer than the extension in this database.  This function then still
 * works, so that the application does not fail.
 */
extern RsRow *rs_subscription_row_for_writer(const char *name);
extern RsRow *rs_subscription_row_for_writer_by_id(int32 id);

/* Return the rows of ruststream_internal.source that belong to a subscription, in the same way. */
extern List *rs_source_rows(int32 subscription_id);

/* Return the rows of ruststream_internal.source for a table, in the same way. */
extern List *rs_source_rows_of_table(Oid relid);

/* Return the rows of ruststream_internal.pending for a table, in the same way. */
extern List *rs_pending_rows_of_table(Oid relid);
extern bool rs_has_pending_rows(void);

/* Return the row of ruststream_internal.derived for a subscription in the same way, or NULL. */
extern RsRow *rs_derived_row(int32 subscription_id);
extern bool rs_has_derived_rows(void);
extern RsRow *rs_derived_row_of_target(Oid relid);
extern List *rs_derived_rows_of_view(Oid relid);

/* Return true if ruststream.derive keeps this table equal to a view. */
extern bool rs_is_derived(Oid relid);

/* Return the name of a schema, and keep it from being renamed until the transaction ends. */
extern char *rs_hold_schema_name(Oid schema);

/* Return "materialized view" or "table", followed by that label. */
extern char *rs_table_phrase(Oid relid);

/*
 * Raise an error unless the caller is a member of the owner of a subscription of on_change or
 * derive.  Return the row that was checked, because a second lookup may find another owner.
 */
extern const RsRow *rs_check_member(int32 id);

/* ---------------------------------------------------------------- arrays.c */

/* Return the elements of a name[] as String nodes, and those of an array of integers or OIDs. */
extern List *rs_array_names(Datum array);
extern List *rs_array_numbers(Datum array);

#define rs_row_names(row, column) rs_array_names(rs_row_get(row, column))
#define rs_row_numbers(row, column)                                                                \
	(rs_row_isnull(row, column) ? NIL : rs_array_numbers(rs_row_get(row, column)))

/* Return a list of integers, of OIDs or of String nodes as an array of this type. */
extern Datum rs_list_array(const List *list, Oid type);

/* Return such names as in SQL, with commas. */
extern char *rs_quoted_names(const List *names);

/* ------------------------------------------------------------------- load.c */

/* The methods "load" and "check_queue" of RsDeriveMethods. */
extern void rs_bind_sources(const RsRow *row, RsSubscription *subscription);
extern void rs_check_target_queue(const RsSubscription *subscription);

#endif /* RUSTSTREAM_DERIVE_CATALOG_H */
