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
#include "backend/catalog/version.h"

/*
 * Load the queue's library, and return true if it comes from the same build.  Otherwise the caller
 * must not use anything of the queue.  Called by _PG_init.
 */
extern bool rs_library_init(void);

/* Return true if each session of the server has this library, and so its hooks. */
extern bool rs_derive_preloaded(void);

/* Raise 55000 if the server preloads the queue's library, but not this one. */
extern void rs_require_preloaded(void);

/*
 * Return the calling convention of our SQL functions.  Raise 55000 if the builds differ.  With
 * checks_version, also do so if one of the two extensions has another version than the libraries.
 */
extern const Pg_finfo_record *rs_derive_function_info(bool checks_version);

/*
 * Use these instead of their counterparts in backend/catalog/version.h, so that no function runs
 * with the queue of another build.
 */
#define RS_DERIVE_FUNCTION_INFO(name) RS_FUNCTION_INFO_FROM(name, rs_derive_function_info(true))
#define RS_DERIVE_ANY_VERSION_FUNCTION_INFO(name)                                                  \
	RS_FUNCTION_INFO_FROM(name, rs_derive_function_info(false))

#endif /* RUSTSTREAM_DERIVE_LIBRARY_H */
