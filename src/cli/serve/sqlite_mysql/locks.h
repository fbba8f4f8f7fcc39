/*-------------------------------------------------------------------------
 *
 * locks.h
 *	  Find the holders of locks on SQLite, MySQL and MariaDB.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_SQLITE_MYSQL_LOCKS_H
#define RUSTSTREAM_SQLITE_MYSQL_LOCKS_H

#include "cli/serve/sqlite_mysql/query.h"

/* The holder of a lock. */
typedef struct holder
{
	const char *who;    /* the subject of a sentence; NULL: there is no such lock */
	const char *remedy; /* a command that ends the holder; NULL if the holder is uncertain */
	int pid;            /* only on SQLite */
} holder;

/* Find the holder of a lock that blocks all claims on the table. */
extern holder sqlite_mysql_table_holder(sqlite_mysql *me, const rs_plan *plan);
/* Find the transaction that has locked a committed row, or has inserted an uncommitted one. */
extern holder sqlite_mysql_row_holder(sqlite_mysql *me, const rs_plan *plan, rs_value id);
extern holder sqlite_mysql_inserter(sqlite_mysql *me, const rs_plan *plan, rs_value id);
/* Find a session whose row lock has blocked a session of this database for some seconds. */
extern holder sqlite_mysql_blocker(sqlite_mysql *me);
/* Find the session that holds an advisory key. */
extern holder sqlite_mysql_key_holder(sqlite_mysql *me, const char *key);

#endif /* RUSTSTREAM_SQLITE_MYSQL_LOCKS_H */
