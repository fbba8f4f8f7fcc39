/*-------------------------------------------------------------------------
 *
 * mysql_tls_default.c
 *	  A library for LD_PRELOAD that gives each version of Connector/C the default of 3.4.
 *
 * That version verifies the server's certificate by default, and so it requires TLS.
 *
 *-------------------------------------------------------------------------
 */
#include <dlfcn.h>
#include <mysql.h>
#include <stddef.h>

MYSQL *
mysql_init(MYSQL *mysql)
{
	MYSQL *(*initialize)(MYSQL *) = dlsym(RTLD_NEXT, "mysql_init");
	MYSQL *db = initialize(mysql);

	if (db != NULL)
		(void) mysql_options(db, MYSQL_OPT_SSL_VERIFY_SERVER_CERT, &(my_bool){1});
	return db;
}
