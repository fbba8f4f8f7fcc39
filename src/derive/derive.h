/*-------------------------------------------------------------------------
 *
 * derive.h
 *	  The directory derive/: derive and on_change, which are the extension ruststream_derive.
 *
 * It uses the queue's code, which knows it only through backend/derive_methods.h.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DERIVE_H
#define RUSTSTREAM_DERIVE_H

#include "backend/delivery/delivery.h"

/* methods.c or absent.c.  Register the methods and install the hooks.  Called by _PG_init. */
extern void rs_derive_init(void);

/* deliver.c.  The methods "prepare", "run" and "recover". */
extern void rs_prepare_runs(RsEngine *engine);
extern RsProgress rs_run(RsClaim *claim);
extern RsDelivered rs_recover_run(RsClaim *claim);

/* supervise.c.  The method "supervise". */
extern int rs_supervise_derive(bool is_woken);

#endif /* RUSTSTREAM_DERIVE_H */
