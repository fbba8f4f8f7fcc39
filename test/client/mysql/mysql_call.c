/*-------------------------------------------------------------------------
 *
 * mysql_call.c
 *	  A worker whose callback uses the connection to MySQL or MariaDB.  mysql.t runs it.
 *
 *	  mysql_call URL SUBSCRIPTION [STATEMENTS ..]
 *
 * It drains the queue.  Each call of the callback executes the next argument, whose statements are
 * separated by semicolons, and fails if one of them fails.  It reads no results.  Without
 * statements, the subscription's own handler runs.  Like many applications, it uses the locale of
 * its environment.  Three words can take the place of a statement:
 *
 *	  HALF      prepare and execute CALL half(), close that statement, and ignore its error
 *	  WAIT      wait until the server has closed the connection, and fail
 *	  CANCEL    call the library, and only then read the last statement's result
 *
 *-------------------------------------------------------------------------
 */
#include <locale.h>
#include <mysql.h>
#include <poll.h>
#include <string.h>

#include "client/ruststream.h"

static char **next_argument;

static ruststream_outcome
handle(ruststream_delivery *delivery, void *arg)
{
	MYSQL *connection = ruststream_connection(delivery->handle);

	(void) arg;
	if (*next_argument == NULL)
		return RUSTSTREAM_FAIL;
	for (char *text = strtok(*next_argument++, ";"); text != NULL; text = strtok(NULL, ";"))
	{
		if (strcmp(text, "WAIT") == 0)
		{
			(void) poll(&(struct pollfd){.fd = (int) mysql_get_socket(connection)}, 1, -1);
			return RUSTSTREAM_FAIL;
		}
		if (strcmp(text, "HALF") == 0)
		{
			MYSQL_STMT *call = mysql_stmt_init(connection);

			if (mysql_stmt_prepare(call, "CALL half()", strlen("CALL half()")) == 0)
				(void) mysql_stmt_execute(call);
			(void) mysql_stmt_close(call);
		}
		else if (strcmp(text, "CANCEL") == 0)
		{
			(void) ruststream_cancel(delivery->handle, "jobs", "0", NULL, &(bool){false});
			mysql_free_result(mysql_store_result(connection));
		}
		else if (mysql_query(connection, text) != 0)
			return RUSTSTREAM_FAIL;
	}
	return RUSTSTREAM_ACK;
}

int
main(int argc, char **argv)
{
	ruststream *db = NULL;
	ruststream_worker *worker = NULL;
	ruststream_code code;

	if (argc < 3 || setlocale(LC_NUMERIC, "") == NULL)
		return 2;
	next_argument = argv + 3;
	code = ruststream_open(argv[1], &db);
	if (code == RUSTSTREAM_OK)
		code = ruststream_worker_open(db, argv[2], argc > 3 ? handle : NULL, NULL, &worker);
	if (code == RUSTSTREAM_OK)
		code = ruststream_worker_run(worker, RUSTSTREAM_DRAIN);
	ruststream_worker_close(worker);
	ruststream_close(db);
	return (int) code;
}
