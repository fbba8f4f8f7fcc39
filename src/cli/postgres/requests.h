/*-------------------------------------------------------------------------
 *
 * requests_postgres.h
 *	  Serve a subscription on PostgreSQL whose handler is a URL.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_REQUESTS_POSTGRES_H
#define RUSTSTREAM_REQUESTS_POSTGRES_H

#include "cli/session_postgres.h"

extern bool serve_url(worker *me);

#endif /* RUSTSTREAM_REQUESTS_POSTGRES_H */
