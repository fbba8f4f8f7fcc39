/*-------------------------------------------------------------------------
 *
 * execute.h
 *	  Execute the statements that the core generates, with plans that do not depend on statistics.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_EXECUTE_H
#define RUSTSTREAM_EXECUTE_H

#include "backend/backend.h"

#include "executor/spi.h"

/* ---------------------------------------------------------------- execute.c */

/* The values of a statement's parameters.  A statement ignores those that it does not use. */
typedef struct RsValues
{
	Datum value[RS_PARAM_COUNT];
	bool isnull[RS_PARAM_COUNT];
	bool ignores_own_writes; /* a SELECT sees no change that its transaction has made */
	TimestampTz clock; /* of a claim: when its values were set.  RS_PARAM_NOW can be earlier */
} RsValues;

typedef struct RsPlans RsPlans;

/*
 * Create the cache of a queue's prepared statements.  Each statement is prepared at its first use
 * and kept in a memory context below parent.  The queue must outlive the cache.
 * rs_plans_free also frees SPI's plans.
 *
 * The statements follow renames of their tables, and never touch others (own_statement.c).  If a
 * statement may have to wait for its table, lock the table first, or else a rename makes it fail.
 */
extern RsPlans *rs_plans_create(const RsQueue *queue, MemoryContext parent);
extern void rs_plans_free(RsPlans *plans);

/* Clear all values, or set one value. */
extern void rs_values_init(RsValues *values);
extern void rs_value_set(RsValues *values, rs_parameter parameter, Datum value);

/*
 * Execute an operation's statements in order, as the current user and with our
 * own planner settings.  Needs a connection to SPI.  Each statement sees the
 * effects of the earlier ones.  Stop after a statement that affects no row.
 * Return the number of rows that the last statement affected, or -1 if the
 * operation has no statement for this table.  The statements of a schedule run as
 * the extension's owner, so check that an id from a user belongs to that schedule.
 *
 * rs_query instead returns the number of rows that it leaves in SPI_tuptable.  The caller must
 * free them, because in drain SPI keeps its memory until the CALL ends.
 */
extern int64 rs_execute(RsPlans *plans, rs_operation operation, const RsValues *values);
extern int64 rs_query(RsPlans *plans, rs_operation operation, const RsValues *values);

/* Raise 23505 if a statement has met more rows than it could with unique ids. */
extern void rs_check_ids_differ(const RsQueue *queue, int64 rows, int64 expected);

/* Raise 23505 if two rows have this id, or had it before the writes of this transaction. */
extern void rs_refuse_duplicate_id(RsPlans *plans, Datum id, bool before_own_writes);

/* ---------------------------------------------------------------- planner.c */

/* Install the planner hook, which keeps our statements from scanning or sorting a whole queue. */
extern void rs_planner_init(void);

#endif /* RUSTSTREAM_EXECUTE_H */
