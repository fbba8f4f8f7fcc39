/*-------------------------------------------------------------------------
 *
 * derive_methods.c
 *	  The place at which the views register their methods.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/derive_methods.h"

const RsDeriveMethods *rs_derive;
