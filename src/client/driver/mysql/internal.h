/*-------------------------------------------------------------------------
 *
 * internal.h
 *	  Internal declarations of the driver for MySQL and MariaDB.  It uses libmariadb for both.
 *
 *-------------------------------------------------------------------------
 */
#ifndef RUSTSTREAM_DRIVER_MYSQL_H
#define RUSTSTREAM_DRIVER_MYSQL_H

#include <mysql.h>
#include <mysqld_error.h>

#include "client/driver/driver.h"

/* The differences between the sessions of MySQL and MariaDB. */
typedef struct rs_mysql_product
{
	const char *name;
	unsigned long oldest_version; /* the first with SKIP LOCKED */
	const char *settings;      /* an SQL expression that lists the settings our statements need */
	const char *limits;        /* an SQL expression that yields rs_mysql_session.limits */
	const char *begin_writing; /* turns off autocommit and READ ONLY */
} rs_mysql_product;

typedef struct rs_mysql_session
{
	rs_session base;
	MYSQL *db;
	bool is_mariadb;
	const rs_mysql_product *product;
	bool has_fixed_offset; /* its time zone is UTC or an offset */
	unsigned long thread_id;
	MYSQL *killer; /* the connection of rs_driver.interrupt, opened when it is first needed */

	rs_arena arena;       /* the following texts */
	const char *database; /* of the URL, in the server's spelling */
	rs_value ours;        /* the value of product->settings after rs_mysql_set_up */
	const char *limits;   /* a SET statement that restores the session's limits and time zone */

	unsigned code;     /* the number of the last error */
	bool is_lost;      /* the connection is unusable */
	bool may_be_open;  /* a transaction may be open; error responses have no status flags */
	bool needs_set_up; /* before the next transaction, because a handler has changed settings */
	char *group_lock;  /* the named lock of a partition key, held until the transaction ends */
	int fifo_misses;   /* consecutive claims of a FIFO group that found one of its rows locked */

	/* An SQL handler. */
	rs_arena handler_arena;
	struct rs_mysql_statement *statements;
	bool has_answer; /* the variables of an outcome may be set */
} rs_mysql_session;

#define rs_mysql_of(base) ((rs_mysql_session *) (base))

/* keys.c */
extern bool rs_mysql_lock_key(rs_session *base, const char *key, bool *locked);
extern bool rs_mysql_wait_for_key(rs_session *base, const char *key);
extern void rs_mysql_unlock_key(rs_session *base, const char *key);
extern bool rs_mysql_key_is_held(rs_session *base, const char *key);
extern void rs_mysql_release_group_lock(rs_session *base);

/* connect.c */
extern bool rs_mysql_open(rs_session *base, bool is_brief);
extern void rs_mysql_close(rs_session *base);
extern bool rs_mysql_check_primary(rs_session *base);
extern bool rs_mysql_set_up(rs_session *base);
extern void rs_mysql_interrupt(rs_session *base);

/* statement.c */
extern bool rs_mysql_fail(rs_session *base, MYSQL_STMT *prepared);
extern bool rs_mysql_check_failure(rs_session *base);
extern bool rs_mysql_refuse_end(rs_session *base, const char *what);
extern bool rs_mysql_run(rs_session *base, const char *text);
extern bool rs_mysql_run_promptly(rs_session *base, const char *text);
extern bool rs_mysql_prepare(rs_session *base, void **prepared, const char *text);
extern bool rs_mysql_start(rs_session *base, MYSQL_STMT *prepared, const rs_value *values,
						   int count);
extern bool rs_mysql_execute(rs_session *base, void **prepared, const char *text,
							 const rs_value *values, int count, rs_rows *rows);
extern void rs_mysql_drop(void *prepared);

/* time.c */
extern rs_time_text rs_mysql_format_time(int64_t time, bool is_token);
extern bool rs_mysql_now(rs_session *base, int64_t *result);
extern bool rs_mysql_use_utc(rs_session *base);
extern bool rs_mysql_execute_in_zone(rs_session *base, void **prepared, rs_sql sql,
									 const rs_value *values, int count, rs_rows *rows);

/* claim.c */
extern bool rs_mysql_search(rs_binding *with, int limit, rs_rows *rows);
extern bool rs_mysql_find_head(rs_binding *with, rs_rows *head);

/* handler.c */
extern bool rs_mysql_check_handler(rs_session *base, const char *handler);
extern bool rs_mysql_call_handler(rs_session *base, const char *handler, const rs_value *arguments,
								  rs_answer *answer);
extern void rs_mysql_forget_handler(rs_session *base);

#endif /* RUSTSTREAM_DRIVER_MYSQL_H */
