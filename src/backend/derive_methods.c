/*-------------------------------------------------------------------------
 *
 * view_methods.c
 *	  The place at which the views register their methods.
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/view_methods.h"

const RsViewMethods *rs_views;
