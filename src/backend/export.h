/*-------------------------------------------------------------------------
 *
 * export.h
 *	  RS_EXPORT marks the functions and variables that the library ruststream_derive uses.
 *
 * From PostgreSQL 16 on, a library hides all its other symbols.  In ruststream_derive, the
 * references are weak, so that a symbol that another build lacks cannot keep the server from
 * starting (derive/catalog/library.c).  test/lint/walls checks that no mark is missing.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_EXPORT_H
#define RUSTSTREAM_EXPORT_H

#ifdef RUSTSTREAM_DERIVE
#define RS_EXPORT __attribute__((weak))
#else
#define RS_EXPORT PGDLLEXPORT
#endif

#endif /* RUSTSTREAM_EXPORT_H */
