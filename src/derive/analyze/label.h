/*-------------------------------------------------------------------------
 *
 * label.h
 *	  Recognize our own nodes after the planner or the tracer has copied them.
 *
 * An address does not survive a copy, and nodes have no field for extensions.  So a label is kept
 * in a field that is copied with its node, but has no effect on the plan or the result.  All such
 * uses of a field belong here.
 *
 * "location" and "stmt_len" refer to the text of a statement, which our trees do not have.  The
 * parser sets no value below -1, and equal() ignores both fields.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_LABEL_H
#define RUSTSTREAM_LABEL_H

#include "nodes/parsenodes.h"

#define RS_LABEL (-2)

/* A comparison that bucket.c has added.  Index advice must tell it from the view's own. */
static inline void
rs_label_bucket_bound(OpExpr *comparison)
{
	comparison->location = RS_LABEL;
}

static inline bool
rs_is_bucket_bound(const Node *node)
{
	return IsA(node, OpExpr) && ((const OpExpr *) node)->location == RS_LABEL;
}

/* An IS NULL that selects a key.  Index advice treats it as an equality, unlike the view's own. */
static inline void
rs_label_null_key(NullTest *test)
{
	test->location = RS_LABEL;
}

static inline bool
rs_is_null_key(const Node *node)
{
	return IsA(node, NullTest) && ((const NullTest *) node)->location == RS_LABEL;
}

/* The query that we plan for advice.  Our hook also sees those that constant folding runs. */
static inline void
rs_label_advised_query(Query *query)
{
	query->stmt_len = RS_LABEL;
}

static inline bool
rs_is_advised_query(const Query *query)
{
	return query->stmt_len == RS_LABEL;
}

/*
 * The position of a table among all occurrences in a query.  The tracer copies a CTE for each
 * reader, so several of its entries can have one position.  This replaces the alias, so use it only
 * on a copy that nobody will see in a plan or a message.
 */
static inline void
rs_label_occurrence(RangeTblEntry *entry, int position)
{
	entry->eref->aliasname = psprintf("%d", position);
}

static inline int
rs_occurrence_position(const RangeTblEntry *entry)
{
	return atoi(entry->eref->aliasname);
}

#endif /* RUSTSTREAM_LABEL_H */
