/*-------------------------------------------------------------------------
 *
 * manage.h
 *	  The directory api/manage/: the functions that create, change and fill queues and
 *	  subscriptions.
 *
 * Each file is named after the SQL functions or objects that it implements.  These functions run in
 * the caller's transaction, and check the caller's privileges.  They write our tables through
 * catalog/.  sweep.c processes many rows in chunks for redrive.c and purge.c.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_MANAGE_H
#define RUSTSTREAM_MANAGE_H

#include "backend/catalog/catalog.h"

#endif /* RUSTSTREAM_MANAGE_H */
