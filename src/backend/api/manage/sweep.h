/*-------------------------------------------------------------------------
 *
 * sweep.h
 *	  Process many rows of a table in chunks.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SWEEP_H
#define RUSTSTREAM_SWEEP_H

#include "backend/catalog/catalog.h"
#include "backend/delivery/base/execute.h"

/* A row that was found.  Only dead letters have an origin, a TID and a table. */
typedef struct RsFound
{
	Datum id;     /* if the sweep has an id_type */
	char *origin; /* the queue or group that its headers name; NULL: none */
	Datum tid;
	Datum table; /* the table or partition that contains it */
} RsFound;

/* A search for rows, and the function that processes them. */
typedef struct RsSweep
{
	Oid table;
	Oid other; /* another table that the work reads or writes; InvalidOid: none */
	RsPlans *finder;
	rs_operation find;
	/*
	 * The type of the ids; InvalidOid: the work needs no ids.  The type is checked, because users'
	 * code may have changed the column.
	 */
	Oid id_type;
	RsValues values; /* the parameters of the finder's statement */

	/*
	 * Process a chunk and return the number of processed rows.  The current memory is reset
	 * afterwards.
	 */
	int64 (*work)(void *arg, RsFound *found, int count);
	void *arg;
} RsSweep;

/* Process all rows that the sweep finds, and return their number.  Needs a connection to SPI. */
extern int64 rs_sweep(RsSweep *sweep);

/* Make an array of the ids of these rows, in the current context. */
extern Datum rs_found_ids(Oid type, const RsFound *found, int count);

/* Raise 55000 if fewer rows were processed than were found. */
extern void rs_check_swept(int64 done, int count, const char *what, Oid relid);

#endif /* RUSTSTREAM_SWEEP_H */
