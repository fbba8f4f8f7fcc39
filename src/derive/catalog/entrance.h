/*-------------------------------------------------------------------------
 *
 * entrance.h
 *	  The one way into the code of an owner of derive or on_change.
 *
 * Planning a query already runs its functions, and so can opening an index or reading a value.  So
 * all code that analyzes, plans or runs a view or a key query stands between rs_enter_as_owner and
 * rs_leave_owner.  That protects two parties from the owner's code:
 *
 * The caller.  The code runs as the owner, in a security-restricted operation with its own level of
 * settings, as under REFRESH.  It can neither return to the session's role, nor leave anything that
 * runs as that role later.  A session that the owner itself has opened, such as a worker, is not
 * restricted, because it has no other role to protect (rs_must_confine).
 *
 * Our own structures.  They describe the view and the target as they were at the entrance.  So the
 * code must not change these, and must not enter again.  RsCode has the exact rules, and
 * define/ddl_guard.c applies those for DDL.
 *
 * The functions come in pairs.  After an error, the abort of the (sub)transaction does the work of
 * the second function.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_ENTRANCE_H
#define RUSTSTREAM_ENTRANCE_H

/* Whose SQL can be running inside the entrance. */
typedef enum RsCode
{
	/* A function of the view, a key query, an index or a domain.  It may not run DDL, or enter. */
	RS_CODE_VIEW,

	/*
	 * A trigger of the target, or the function of on_change.  It may run DDL that leaves the view
	 * and the target unchanged, and may enter again.
	 */
	RS_CODE_HANDLER,

	/* Our own commands, which may change the target. */
	RS_CODE_OURS,

	/* Code that a command fires, such as an event trigger.  Like a handler, but it may not enter.
	 */
	RS_CODE_FIRED
} RsCode;

typedef struct RsEntrance
{
	RsCode code;
	bool is_restricted;
	Oid view; /* InvalidOid until rs_protect_view */
	Oid target;
} RsEntrance;

/*
 * Become the owner of a subscription, and begin with RS_CODE_VIEW.  The caller must have checked
 * that the current user is a member of that role.  Error: 55000 for a re-entry.
 */
extern void rs_enter_as_owner(Oid owner);
extern void rs_leave_owner(void);

/* Return the innermost entrance, or NULL outside. */
extern const RsEntrance *rs_entrance(void);

/* Raise an internal error outside.  This is no assertion, because privileges depend on it. */
extern void rs_require_entrance(void);

/* Raise 55000 if the running code may not enter.  Such code may not change a subscription either.
 */
extern void rs_refuse_reentry(void);

/*
 * Name the relations that the owner's DDL must leave unchanged, until rs_leave_owner.  Error: 55000
 * if an outer entrance has done so, too.
 */
extern void rs_protect_view(Oid view, Oid target);

/* Declare whose code runs between these calls.  Outside the entrance, they do nothing. */
extern void rs_begin_code(RsCode code);
extern void rs_end_code(void);

/*
 * The same for RS_CODE_HANDLER, which may also defer triggers and constraints.  In a restricted
 * entrance, rs_end_writes fires them as the owner, and raises their errors.  So call
 * rs_prepare_for_writes before entering, which fires those of the caller as the caller.  All
 * deferrable constraints are then deferred for the rest of the transaction.
 */
extern void rs_prepare_for_writes(Oid owner);
extern void rs_begin_writes(void);
extern void rs_end_writes(void);

/* Register the transaction callbacks.  Called by rs_derive_init. */
extern void rs_entrance_init(void);

#endif /* RUSTSTREAM_ENTRANCE_H */
