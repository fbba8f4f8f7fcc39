/*-------------------------------------------------------------------------
 *
 * testing.h
 *	  The settings for the tests of the views.
 *
 * RS_LIMITED lowers a number of keys to ruststream_derive.key_limit, so that small tables take the
 * paths of large ones.  ruststream_derive.load_limit replaces RS_LOAD_LIMIT, so that a few writes
 * crowd views.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TESTING_H
#define RUSTSTREAM_TESTING_H

#include "backend/backend.h"
#include "derive/core/strategy.h"

#ifdef RUSTSTREAM_FAILPOINTS
extern void rs_derive_testing_init(void);
extern void rs_set_test_clock(void);
extern int rs_key_limit;
extern int rs_load_limit;
#define RS_LIMITED(keys) Min(keys, rs_key_limit)
#else
#define rs_derive_testing_init() ((void) 0)
#define rs_set_test_clock() ((void) 0)
#define RS_LIMITED(keys) (keys)
#define rs_load_limit RS_LOAD_LIMIT
#endif

#endif /* RUSTSTREAM_TESTING_H */
