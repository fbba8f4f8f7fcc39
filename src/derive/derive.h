/*-------------------------------------------------------------------------
 *
 * derive.h
 *	  The directory derive/: derive and on_change, which are the extension ruststream_derive.
 *
 * It is a library of its own.  It uses the queue's library, which knows it only through
 * backend/derive_methods.h.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_H
#define RUSTSTREAM_DERIVE_H

#include "backend/delivery/delivery.h"

/* deliver.c.  The methods "prepare", "run" and "recover". */
extern void rs_prepare_runs(RsEngine *engine);
extern RsProgress rs_run(RsClaim *claim);
extern RsDelivered rs_recover_run(RsClaim *claim);

/* supervise.c.  The method "supervise". */
extern int rs_supervise_derive(bool is_woken);

#endif /* RUSTSTREAM_DERIVE_H */
