/*-------------------------------------------------------------------------
 *
 * idle_call.c
 *	  Count the writes of idle workers on SQLite.  sqlite_application.t runs it.
 *
 *	  idle_call URL SUBSCRIPTION ..
 *
 * For each subscription, it prints the number of write transactions that the heartbeat does not
 * explain, and the number of statements that could write to a table "jobs..".  SQLite calls the
 * commit hook also for a transaction that has taken the write lock and changed nothing.
 *
 *-------------------------------------------------------------------------
 */
#include <sqlite3.h>
#include <stdio.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "client/ruststream.h"

#define MAX_WORKERS 10
#define HEARTBEAT_SECONDS 10
/* These take more than three seconds, which shows what a worker does once per second. */
#define STEPS 30
#define PAUSE_MICROSECONDS 110000

typedef struct Watched
{
	ruststream *db;
	ruststream_worker *worker;
	int transactions;
	int statements;
} Watched;

static int
count_commit(void *arg)
{
	((Watched *) arg)->transactions++;
	return 0;
}

static int
count_statement(unsigned event, void *arg, void *statement, void *text)
{
	Watched *one = arg;

	(void) event;
	if (!sqlite3_stmt_readonly(statement) && !sqlite3_stmt_isexplain(statement) &&
		strstr(text, "\"jobs") != NULL)
		one->statements++;
	if (strcmp(text, "ROLLBACK") == 0 &&
		sqlite3_txn_state(sqlite3_db_handle(statement), NULL) == SQLITE_TXN_WRITE)
		one->transactions++;
	return 0;
}

static int
fail(const char *name, const Watched *one)
{
	fprintf(stderr, "%s is not idle: %s\n", name, ruststream_message(one->db));
	return 1;
}

int
main(int argc, char **argv)
{
	Watched all[MAX_WORKERS] = {0};
	int count = argc - 2;
	time_t began = time(NULL);

	if (count < 1 || count > MAX_WORKERS)
		return 2;
	for (int i = 0; i < count; i++)
	{
		Watched *one = &all[i];

		if (ruststream_open(argv[1], &one->db) != RUSTSTREAM_OK ||
			ruststream_worker_open(one->db, argv[i + 2], NULL, NULL, &one->worker) != RUSTSTREAM_OK)
			return fail(argv[i + 2], one);
		sqlite3_commit_hook(ruststream_connection(one->db), count_commit, one);
		sqlite3_trace_v2(ruststream_connection(one->db), SQLITE_TRACE_STMT, count_statement, one);
	}
	for (int step = 0; step < STEPS; step++)
	{
		for (int i = 0; i < count; i++)
		{
			bool delivered;

			if (ruststream_worker_step(all[i].worker, &delivered) != RUSTSTREAM_OK || delivered)
				return fail(argv[i + 2], &all[i]);
			/* In its first step, a worker announces itself. */
			if (step == 0)
				all[i].transactions = 0;
		}
		usleep(PAUSE_MICROSECONDS);
	}
	for (int i = 0; i < count; i++)
	{
		int extra = all[i].transactions - (int) (time(NULL) - began) / HEARTBEAT_SECONDS;

		printf("%s: %d %d\n", argv[i + 2], extra > 0 ? extra : 0, all[i].statements);
		ruststream_worker_close(all[i].worker);
		ruststream_close(all[i].db);
	}
	return 0;
}
