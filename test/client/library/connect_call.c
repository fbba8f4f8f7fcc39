/*-------------------------------------------------------------------------
 *
 * connect_call.c
 *	  A program that prepares its connections with ruststream_on_connect.  on_connect.t runs it.
 *
 *	  connect_call URL
 *
 * Each write to the queue "jobs" fails on a connection that the callback has not prepared.
 *
 *-------------------------------------------------------------------------
 */
#ifdef WITH_MYSQL
#include <mysql.h>
#endif
#include <pthread.h>
#include <sqlite3.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "client/ruststream.h"
#include "tap.h"

/* Wait for a condition, for at most 20 seconds. */
#define AWAIT(condition)                                                                           \
	for (int turn = 0; turn < 2000 && !(condition); turn++)                                        \
	usleep(10000)

static bool is_sqlite;
static bool has_temporary_table;
static atomic_int calls;
static int rollbacks;
static int tickets;
static atomic_bool refuses;
static atomic_int refusals;
static atomic_bool is_extension_reported;

/* Execute a statement.  Return its first value, 0 if there is none, and -1 after an error. */
static long long
execute(void *connection, const char *text)
{
	long long value = -1;
	sqlite3_stmt *statement;

#ifdef WITH_MYSQL
	if (!is_sqlite)
	{
		MYSQL_RES *result;

		if (mysql_query(connection, text) != 0)
			return -1;
		result = mysql_store_result(connection);
		value = result != NULL ? atoll(mysql_fetch_row(result)[0]) : 0;
		mysql_free_result(result);
		return value;
	}
#endif
	if (sqlite3_prepare_v2(connection, text, -1, &statement, NULL) == SQLITE_OK)
	{
		int code = sqlite3_step(statement);

		value = code == SQLITE_ROW ? sqlite3_column_int64(statement, 0) : -(code != SQLITE_DONE);
	}
	sqlite3_finalize(statement);
	return value;
}

static void
tenant(sqlite3_context *context, int count, sqlite3_value **values)
{
	(void) count;
	(void) values;
	sqlite3_result_int(context, 7);
}

/* A function whose effect no rollback undoes. */
static void
ticket(sqlite3_context *context, int count, sqlite3_value **values)
{
	(void) count;
	(void) values;
	sqlite3_result_int(context, ++tickets);
}

static bool
prepare(void *arg, void *connection)
{
	(*(atomic_int *) arg)++;
	if (refuses)
	{
		refusals++;
		return false;
	}
	if (!is_sqlite)
		return execute(connection, "SET @tenant = 7") == 0;
	if (has_temporary_table && execute(connection, "CREATE TEMP TABLE rate AS SELECT 5 AS n") != 0)
		return false;
	sqlite3_create_function(connection, "ticket", 0, SQLITE_UTF8, NULL, ticket, NULL, NULL);
	return sqlite3_create_function(connection, "tenant", 0, SQLITE_UTF8, NULL, tenant, NULL,
								   NULL) == SQLITE_OK;
}

static void
notice(void *arg, const char *text)
{
	(void) arg;
	printf("# %s\n", text);
	if (strstr(text, "could not be extended") != NULL)
		is_extension_reported = true;
}

static const char *url;
static ruststream *observer;

/* Return a value from a connection of its own. */
static long long
observe(const char *text)
{
	return execute(ruststream_connection(observer), text);
}

static ruststream_outcome
outlast_extension(ruststream_delivery *delivery, void *arg)
{
	const char *updates = "SELECT count(*) FROM audit";
	long long before = observe(updates);

	(void) delivery;
	(void) arg;
	AWAIT(observe(updates) > before);
	ok(observe(updates) > before, "the connection that extends leases is prepared");
	return RUSTSTREAM_ACK;
}

/*
 * The thread that extends leases records a failure only after it has closed the refused connection.
 * So wait for its next try, which shows that it has recorded the first.
 */
static ruststream_outcome
refuse_extension(ruststream_delivery *delivery, void *arg)
{
	(void) delivery;
	(void) arg;
	refusals = 0;
	refuses = true;
	AWAIT(refusals >= 2);
	refuses = false;
	return RUSTSTREAM_ACK;
}

static ruststream_outcome
write_after_rollback(ruststream_delivery *delivery, void *arg)
{
	execute(delivery->connection, "INSERT INTO effect VALUES (1)");
	execute(delivery->connection, "INSERT OR ROLLBACK INTO effect VALUES (1)");
	rollbacks += sqlite3_get_autocommit(delivery->connection) != 0;
	for (const char *const *text = arg; *text != NULL; text++)
		execute(delivery->connection, *text);
	return RUSTSTREAM_ACK;
}

static ruststream_outcome
lose_connection(ruststream_delivery *delivery, void *arg)
{
	int *runs = arg;

	if ((*runs)++ == 0)
		execute(delivery->connection, "KILL CONNECTION_ID()");
	return RUSTSTREAM_ACK;
}

static void *
stop_when_done(void *worker)
{
	AWAIT(observe("SELECT count(*) FROM jobs WHERE outcome IS NULL") == 0);
	ruststream_worker_stop(worker);
	return NULL;
}

/* Publish tasks, and give them to a new worker.  Return how many have completed. */
static long long
deliver(int tasks, ruststream_handler handler, void *arg)
{
	ruststream *db;
	ruststream_worker *worker = NULL;
	ruststream_task task = {.table = "jobs", .payload = "1", .payload_length = 1};
	pthread_t stopper;

	observe("DELETE FROM jobs");
	observe("DELETE FROM effect");
	for (int i = 0; i < tasks; i++)
		ruststream_publish(observer, &task, NULL, 0);
	ruststream_open(url, &db);
	ruststream_on_notice(db, notice, NULL);
	if (ruststream_on_connect(db, prepare, &calls) != RUSTSTREAM_OK ||
		ruststream_worker_open(db, "s", handler, arg, &worker) != RUSTSTREAM_OK)
		printf("# %s\n", ruststream_message(db));
	else if (handler == lose_connection)
	{
		pthread_create(&stopper, NULL, stop_when_done, worker);
		ruststream_worker_run(worker, RUSTSTREAM_FOREVER);
		pthread_join(stopper, NULL);
	}
	else
		for (int i = 0; i < tasks; i++)
			ruststream_worker_step(worker, NULL);
	ruststream_worker_close(worker);
	ruststream_close(db);
	return observe("SELECT count(*) FROM jobs WHERE outcome = 'completed'");
}

static void
test_handle(void)
{
	ruststream *db;

	ruststream_open(url, &db);
	ok(ruststream_on_connect(db, prepare, &calls) == RUSTSTREAM_OK && calls == 1,
	   "the callback runs at once, with its argument");
	ok(execute(ruststream_connection(db), is_sqlite ? "SELECT tenant()" : "SELECT @tenant + 0") ==
		   7,
	   ".. for the handle's connection");
	refuses = true;
	ok(ruststream_on_connect(db, prepare, &calls) != RUSTSTREAM_OK && *ruststream_message(db),
	   "false fails the connection, with a message");
	ok(ruststream_resume(db, "s") == RUSTSTREAM_UNAVAILABLE, ".. and no call uses it");
	refuses = false;
	ruststream_close(db);
}

static void
test_rollback(void)
{
	static const char *writes[][4] = {
		{"INSERT INTO effect VALUES (2)"},
		{"SAVEPOINT a", "INSERT INTO effect VALUES (2)", "RELEASE a"},
		{"SAVEPOINT left_open", "INSERT INTO effect VALUES (2)"},
		{"BEGIN", "INSERT INTO effect VALUES (2)", "COMMIT"},
	};

	for (size_t i = 0; i < sizeof(writes) / sizeof(*writes); i++)
	{
		char name[100];

		snprintf(name, sizeof(name), "after a rollback by SQLite, nothing commits: %s",
				 writes[i][0]);
		ok(deliver(1, write_after_rollback, writes[i]) == 0 && rollbacks == (int) i + 1 &&
			   observe("SELECT count(*) FROM effect") == 0,
		   name);
	}
}

/* Deliver three tasks with an SQL handler.  Return how many have found the callback's only row. */
static long long
deliver_with_rate(const char *statement)
{
	char text[300];

	snprintf(text, sizeof(text),
			 "UPDATE ruststream_subscription SET handler = '"
			 "INSERT INTO effect SELECT 100 * :id + sum(n) FROM rate; %s'",
			 statement);
	observe(text);
	calls = 0;
	deliver(3, NULL, NULL);
	return observe("SELECT sum(n % 100 = 5) FROM effect");
}

static void
test_temporary_table(void)
{
	has_temporary_table = true;
	ok(deliver_with_rate("SELECT 1") == 3 && calls < 3,
	   "tasks read the callback's temporary table without a new connection");
	ok(deliver_with_rate("CREATE TEMP TABLE own (n)") == 3, ".. also if they create their own");
	ok(deliver_with_rate("INSERT INTO rate VALUES (1)") == 3, ".. but not an earlier task's rows");
	ok(deliver_with_rate("ALTER TABLE rate RENAME TO other") == 3, ".. or its new name");
	ok(deliver_with_rate("DROP TABLE rate") == 3, ".. and a DROP lasts only for its task");
}

/* Task 55 fails.  Without an explicit deliveries_per_commit, no other task may start again. */
static void
test_shared_commits(void)
{
	setenv("RUSTSTREAM_SHARES_LONGER", "1", 1);
	observe("UPDATE ruststream_subscription SET max_attempts = 1, handler = '"
			"INSERT INTO effect VALUES (ticket());"
			"SELECT json(''broken'') WHERE :id = (SELECT min(id) + 54 FROM jobs)'");
	ok(deliver(60, NULL, NULL) == 59 && tickets == 60,
	   "by default, a failure does not repeat the function calls of other tasks");

	tickets = 0;
	observe("UPDATE ruststream_subscription SET deliveries_per_commit = 50");
	ok(deliver(60, NULL, NULL) == 59 && tickets > 60, ".. but an explicit value shares commits");
}

int
main(int argc, char **argv)
{
	int runs = 0;

	if (argc != 2 || ruststream_open(argv[1], &observer) != RUSTSTREAM_OK)
		return 2;
	url = argv[1];
	is_sqlite = strncmp(url, "sqlite:", strlen("sqlite:")) == 0;

	test_handle();
	ok(deliver(3, NULL, NULL) == 3 && observe("SELECT sum(n % 100 = 7) FROM effect") == 3,
	   "each task of a handler in SQL has a prepared connection");
	ok(deliver(1, outlast_extension, NULL) == 1 && !is_extension_reported,
	   ".. and the task completes");
	deliver(1, refuse_extension, NULL);
	ok(is_extension_reported, "a failed extension is reported");
	if (is_sqlite)
	{
		test_rollback();
		test_temporary_table();
		test_shared_commits();
	}
	else
		ok(deliver(1, lose_connection, &runs) == 1 && runs == 2,
		   "a connection is prepared after a reconnect");
	ruststream_close(observer);
	return done_testing();
}
