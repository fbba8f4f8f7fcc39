/*-------------------------------------------------------------------------
 *
 * own_statement.h
 *	  Keep our statements from using another object than the one that a name stood for.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_OWN_STATEMENT_H
#define RUSTSTREAM_OWN_STATEMENT_H

#include "backend/backend.h"

/* One of our statements, and the objects that its names must mean. */
typedef struct RsOwnStatement
{
	const char *text; /* the hooks recognize the statement by this address */
	Oid table;
	Node *condition;     /* an expression on the table that is added to WHERE, or NULL */
	bool uses_index;     /* planner.c plans it with our settings */
	const char *id;      /* with uses_index: the name of the id column */
	bool may_use_cursor; /* it may miss a backdated row for a moment (dead_pages.c) */
} RsOwnStatement;

/* The statement that is being prepared or executed, or NULL.  Restore it after an error, too. */
extern const RsOwnStatement *rs_own_statement;

/* Install the hook that checks rs_own_statement.  Called by _PG_init. */
extern void rs_statement_init(void);

/*
 * Execute a SELECT once, as the current user, and leave its result in SPI_tuptable.  Needs a
 * connection to SPI and an active snapshot.  Lock the table before you read its name.
 */
extern void rs_select(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values);

/* The same for a statement that writes, or that needs a new snapshot. */
extern void rs_modify(const RsOwnStatement *statement, int nargs, Oid *types, Datum *values);

/*
 * Raise 40001 if is_same is false, which means that this name has found another object than the one
 * that we checked.  After DDL, pass whether the command has had its effect on the right table.
 */
extern RS_EXPORT void rs_require_same(bool is_same, const char *name);

#endif /* RUSTSTREAM_OWN_STATEMENT_H */
