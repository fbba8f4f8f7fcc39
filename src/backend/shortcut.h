/*-------------------------------------------------------------------------
 *
 * shortcut.h
 *	  Decide whether a delivery may read or write a queue without the executor.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SHORTCUT_H
#define RUSTSTREAM_SHORTCUT_H

#include "backend/export.h"

#include "executor/executor.h"

/*
 * Return false if another library checks or audits the tables of each statement.  A session can
 * load such a library at any time, so do not keep the result.
 */
extern bool rs_allows_shortcuts(void);

/* Call this just before installing an ExecutorCheckPerms_hook that need not see queues. */
extern RS_EXPORT void rs_declare_harmless_hook(ExecutorCheckPerms_hook_type hook);

#endif /* RUSTSTREAM_SHORTCUT_H */
