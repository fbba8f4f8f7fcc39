/*-------------------------------------------------------------------------
 *
 * change.h
 *	  The directory change/: the parts of ruststream.on_change that are written in C.
 *
 * The triggers of a source append its changes to the log (record.c).  gate.c lets the owner of a
 * subscription use the log, and wait_for.c waits until the log is handled.  delivery/run.c drives
 * the runs, whose logic is in src/sql/shared/change_run.sql.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_CHANGE_H
#define RUSTSTREAM_CHANGE_H

#include "backend/catalog/catalog.h"

#endif /* RUSTSTREAM_CHANGE_H */
