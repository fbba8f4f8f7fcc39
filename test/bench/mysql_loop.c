/*-------------------------------------------------------------------------
 *
 * mysql_loop.c
 *	  The least work with which a task can commit together with its write, as a floor for workers.
 *
 *	  mysql_loop SOCKET DATABASE
 *
 * test/bench/mysql_schema.sql creates the tables.  Each request inserts a row, deletes its task,
 * commits, and locks the next task.  The loop is no queue: it has no priorities or delays, does not
 * reset its session, and would commit the DELETE even if the INSERT had failed.
 *
 *-------------------------------------------------------------------------
 */
#include <mysql.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define CLAIM "SELECT id, HEX(payload) FROM jobs ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED"

static void
check(MYSQL *db, bool is_done)
{
	if (is_done)
		return;
	fprintf(stderr, "mysql_loop: %s\n", mysql_error(db));
	exit(1);
}

/* Send a statement without waiting for its answer. */
static void
send_statement(MYSQL *db, const char *text)
{
	check(db, mysql_send_query(db, text, strlen(text)) == 0);
}

/* Read this many answers, and return the rows of the last one. */
static MYSQL_RES *
read_answers(MYSQL *db, int count)
{
	MYSQL_RES *result;

	for (int i = 0; i < count; i++)
		check(db, mysql_read_query_result(db) == 0);
	result = mysql_store_result(db);
	check(db, result != NULL);
	return result;
}

int
main(int argc, char **argv)
{
	MYSQL *db = mysql_init(NULL);
	MYSQL_RES *claimed;
	MYSQL_ROW task;

	if (argc != 3 || db == NULL)
	{
		fputs("usage: mysql_loop SOCKET DATABASE\n", stderr);
		return 2;
	}
	check(db, mysql_real_connect(db, NULL, "root", NULL, argv[2], 0, argv[1], 0) != NULL);
	send_statement(db, "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED");
	send_statement(db, "SET autocommit = 0");
	send_statement(db, CLAIM);
	claimed = read_answers(db, 3);
	while ((task = mysql_fetch_row(claimed)) != NULL)
	{
		char text[512];

		(void) snprintf(text, sizeof(text), "INSERT INTO effect (job, payload) VALUES (%s, X'%s')",
						task[0], task[1]);
		send_statement(db, text);
		(void) snprintf(text, sizeof(text), "DELETE FROM jobs WHERE id = %s", task[0]);
		send_statement(db, text);
		send_statement(db, "COMMIT");
		send_statement(db, CLAIM);
		mysql_free_result(claimed);
		claimed = read_answers(db, 4);
	}
	mysql_free_result(claimed);
	mysql_close(db);
	return 0;
}
