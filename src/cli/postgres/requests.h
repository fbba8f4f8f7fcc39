/*-------------------------------------------------------------------------
 *
 * requests.h
 *	  Serve a subscription on PostgreSQL whose handler is a URL.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_POSTGRES_REQUESTS_H
#define RUSTSTREAM_POSTGRES_REQUESTS_H

#include "cli/postgres/session.h"

extern bool serve_url(worker *me);

#endif /* RUSTSTREAM_POSTGRES_REQUESTS_H */
