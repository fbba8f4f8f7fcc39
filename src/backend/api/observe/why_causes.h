/*-------------------------------------------------------------------------
 *
 * why_causes.h
 *	  Find the cause for which a task waits.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_WHY_CAUSES_H
#define RUSTSTREAM_WHY_CAUSES_H

#include "backend/api/observe/why_answer.h"

/* Return true if the caller may read every row of a table. */
extern bool rs_why_reads_all(Oid relid);

/* Fill in the answer with the first cause that applies. */
extern void rs_why_explain(RsWhy *why);

#endif /* RUSTSTREAM_WHY_CAUSES_H */
