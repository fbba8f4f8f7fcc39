/*-------------------------------------------------------------------------
 *
 * tables_locks.h
 *	  Find the holders of locks on SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_TABLES_LOCKS_H
#define RUSTSTREAM_TABLES_LOCKS_H

#include "cli/serve/tables_query.h"

/* The holder of a lock. */
typedef struct holder
{
	const char *who;    /* the subject of a sentence; NULL: there is no such lock */
	const char *remedy; /* a command that ends the holder; NULL if the holder is uncertain */
	int pid;            /* only on SQLite */
} holder;

/* Find the holder of a lock that blocks all claims on the table. */
extern holder tables_table_holder(tables *me, const rs_plan *plan);
/* Find the transaction that has locked a committed row, or has inserted an uncommitted one. */
extern holder tables_row_holder(tables *me, const rs_plan *plan, const char *id);
extern holder tables_inserter(tables *me, const rs_plan *plan, const char *id);
/* Find a session whose row lock has blocked a session of this database for some seconds. */
extern holder tables_blocker(tables *me);
/* Find the session that holds an advisory key. */
extern holder tables_key_holder(tables *me, const char *key);

#endif /* RUSTSTREAM_TABLES_LOCKS_H */
