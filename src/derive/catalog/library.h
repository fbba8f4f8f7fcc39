/*-------------------------------------------------------------------------
 *
 * library.h
 *	  Whether the library ruststream_derive may work: its build, and how it was loaded.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_LIBRARY_H
#define RUSTSTREAM_DERIVE_LIBRARY_H

#include "backend/backend.h"

/*
 * Load the queue's library, and return true if it comes from the same build.  Otherwise the caller
 * must not use anything of the queue.  Called by _PG_init.
 */
extern bool rs_library_init(void);

/* Return true if each session of the server has this library, and so its hooks. */
extern bool rs_derive_preloaded(void);

/* Raise 55000 if the server preloads the queue's library, but not this one. */
extern void rs_require_preloaded(void);

/* Return the calling convention of our SQL functions.  Raise 55000 if the builds differ. */
extern const Pg_finfo_record *rs_derive_function_info(void);

/*
 * Use this instead of PG_FUNCTION_INFO_V1.  The server asks for a function's calling convention
 * before the first call in a session, so no function runs with the queue of another build.
 */
#define RS_DERIVE_FUNCTION_INFO(name)                                                              \
	extern PGDLLEXPORT const Pg_finfo_record *pg_finfo_##name(void);                               \
	const Pg_finfo_record *pg_finfo_##name(void)                                                   \
	{                                                                                              \
		return rs_derive_function_info();                                                          \
	}                                                                                              \
	extern PGDLLEXPORT Datum name(PG_FUNCTION_ARGS)

#endif /* RUSTSTREAM_DERIVE_LIBRARY_H */
