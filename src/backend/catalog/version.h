/*-------------------------------------------------------------------------
 *
 * version.h
 *	  Compare the installed extensions with the library.  See version.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_VERSION_H
#define RUSTSTREAM_VERSION_H

#include "backend/export.h"

#include "fmgr.h"

/* Return true if this database has the extension, in another version than the library's. */
extern RS_EXPORT bool rs_has_other_version(const char *extension);

/* Report that the extension does not match the library, with SQLSTATE 55000 and a hint. */
extern void rs_report_version(int level, const char *extension);

/* Raise that error if the extension has another version, or only if it has a newer one. */
extern RS_EXPORT void rs_require_served_version(const char *extension);
extern RS_EXPORT void rs_refuse_newer_version(const char *extension);

/* Return the calling convention of our SQL functions.  Raise that error for another version. */
extern RS_EXPORT const Pg_finfo_record *rs_function_info(void);

/* Declare an SQL function whose calling convention is the result of an expression. */
#define RS_FUNCTION_INFO_FROM(name, convention)                                                    \
	extern PGDLLEXPORT const Pg_finfo_record *pg_finfo_##name(void);                               \
	const Pg_finfo_record *pg_finfo_##name(void)                                                   \
	{                                                                                              \
		return convention;                                                                         \
	}                                                                                              \
	extern PGDLLEXPORT Datum name(PG_FUNCTION_ARGS)

/* Use this instead of PG_FUNCTION_INFO_V1.  Only our own version can then call the function. */
#define RS_FUNCTION_INFO(name) RS_FUNCTION_INFO_FROM(name, rs_function_info())

/*
 * Use this for a function that an application's writes or DDL need before the update.  The
 * declarations of all earlier versions call it, so its symbol, arguments and result must stay.  So
 * must the SQL functions that it calls.  For other arguments, add a function with a new symbol.
 */
#define RS_ANY_VERSION_FUNCTION_INFO(name) PG_FUNCTION_INFO_V1(name)

#endif /* RUSTSTREAM_VERSION_H */
