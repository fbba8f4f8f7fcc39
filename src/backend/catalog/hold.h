/*-------------------------------------------------------------------------
 *
 * hold.h
 *	  Keep a queue's columns as they are while we use its description.  See hold.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_HOLD_H
#define RUSTSTREAM_HOLD_H

#include "backend/export.h"

#include "fmgr.h"

/* Install a hook.  Called by _PG_init. */
extern void rs_hold_init(void);

/* Begin a scope.  Pass the result to rs_holds_end, also after an error. */
extern int rs_holds_begin(void);
extern void rs_holds_end(int outer);

/*
 * Refuse changes of a table's columns until the current scope ends.  Loading a description does
 * this.  A cache must do it again as soon as it has validated its description, before any code of
 * a user can run.
 */
extern void rs_hold_columns(Oid relid);

/* Raise an internal error unless the table's columns are held. */
extern void rs_require_held(Oid relid);

/* Call a function in a new scope. */
extern RS_EXPORT Datum rs_call_with_holds(PGFunction function, FunctionCallInfo fcinfo);

/* Begin the definition of an SQL function that may load a queue.  Each call is a scope. */
#define RS_QUEUE_FUNCTION(name)                                                                    \
	static Datum name##_body(PG_FUNCTION_ARGS);                                                    \
	Datum name(PG_FUNCTION_ARGS)                                                                   \
	{                                                                                              \
		return rs_call_with_holds(name##_body, fcinfo);                                            \
	}                                                                                              \
	static Datum name##_body(PG_FUNCTION_ARGS)

#endif /* RUSTSTREAM_HOLD_H */
