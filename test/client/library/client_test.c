/*-------------------------------------------------------------------------
 *
 * client_test.c
 *	  Tests the library through its public header, on SQLite.  Covers the cases
 *	  that the conformance suite cannot express.
 *
 *	  client_test DIRECTORY
 *
 *-------------------------------------------------------------------------
 */
#include "client/ruststream.h"
#include "tap.h"

#include <malloc.h>
#include <pthread.h>
#include <signal.h>
#include <sqlite3.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* ------------------------------------------------------------------ helpers */

static const char *directory;
static char path[512];
static char url[600];

/* Execute SQL on a separate connection.  Return the last row's first value as text, or "". */
static const char *
sql(const char *text)
{
	static char answer[4096];
	sqlite3 *db;
	sqlite3_stmt *statement = NULL;
	const char *rest = text;

	answer[0] = '\0';
	if (sqlite3_open(path, &db) != SQLITE_OK)
		abort();
	(void) sqlite3_busy_timeout(db, 10000);
	while (*rest != '\0')
	{
		if (sqlite3_prepare_v2(db, rest, -1, &statement, &rest) != SQLITE_OK)
		{
			printf("# %s: %s\n", text, sqlite3_errmsg(db));
			break;
		}
		while (statement != NULL && sqlite3_step(statement) == SQLITE_ROW)
		{
			const char *value = (const char *) sqlite3_column_text(statement, 0);

			(void) snprintf(answer, sizeof(answer), "%s", value != NULL ? value : "NULL");
		}
		(void) sqlite3_finalize(statement);
	}
	(void) sqlite3_close(db);
	return answer;
}

static bool
is(const char *found, const char *expected, const char *name)
{
	bool same = ok(strcmp(found, expected) == 0, name);

	if (!same)
		printf("# expected \"%s\", found \"%s\"\n", expected, found);
	return same;
}

static void
collect(void *arg, const char *text)
{
	char *into = arg;
	size_t length = strlen(into);

	(void) snprintf(into + length, 8192 - length, "%s\n", text);
}

/* Open a handle, which must succeed. */
static ruststream *
open_db(void)
{
	ruststream *db;

	if (ruststream_open(url, &db) != RUSTSTREAM_OK)
	{
		printf("Bail out! %s\n", db != NULL ? ruststream_message(db) : "out of memory");
		exit(1);
	}
	return db;
}

static void
must(ruststream *db, ruststream_code code)
{
	if (code == RUSTSTREAM_OK)
		return;
	printf("Bail out! %s (%s)\n", ruststream_message(db), ruststream_hint(db));
	exit(1);
}

/* Create a new file with a lease queue, an advisory lock queue, and a table for effects. */
static ruststream *
begin(void)
{
	static const char *const suffixes[] = {"",         "-wal",        "-shm",
										   "-journal", "-ruststream", "-ruststream-started"};
	const ruststream_queue leased = {.table = "leased",
									 .id_column = "id",
									 .retry_after_column = "retry_after",
									 .attempt_column = "attempt",
									 .locked_until_column = "locked_until",
									 .payload_column = "payload",
									 .create_index = true,
									 .delete_finished = true};
	const ruststream_queue keyed = {.table = "keyed",
									.id_column = "id",
									.attempt_column = "attempt",
									.payload_column = "payload",
									.lock_key = "key-{payload}",
									.create_index = true,
									.delete_finished = true};
	ruststream *db;
	char name[600];

	for (size_t i = 0; i < sizeof(suffixes) / sizeof(suffixes[0]); i++)
	{
		(void) snprintf(name, sizeof(name), "%s%s", path, suffixes[i]);
		(void) unlink(name);
	}
	(void) sql(
		"PRAGMA journal_mode = wal;"
		"CREATE TABLE leased (id INTEGER PRIMARY KEY AUTOINCREMENT, payload TEXT, attempt"
		" INTEGER, retry_after TEXT, locked_until TEXT);"
		"CREATE TABLE keyed (id INTEGER PRIMARY KEY AUTOINCREMENT, payload TEXT, attempt INTEGER);"
		"CREATE TABLE effect (number INTEGER PRIMARY KEY, what TEXT)");
	db = open_db();
	must(db, ruststream_install(db, false));
	must(db, ruststream_attach(db, &leased));
	must(db, ruststream_attach(db, &keyed));
	return db;
}

static void
subscribe(ruststream *db, const char *queue, int64_t lease, int64_t timeout)
{
	const ruststream_subscription subscription = {
		.name = "s", .queue = queue, .lease = lease, .timeout = timeout, .retry_delay = 60000};

	must(db, ruststream_subscribe(db, &subscription));
}

static void
wait_ms(int ms)
{
	const struct timespec time = {.tv_sec = ms / 1000, .tv_nsec = (ms % 1000) * 1000000L};

	(void) nanosleep(&time, NULL);
}

static bool
write_effect(ruststream_delivery *delivery)
{
	char *text = sqlite3_mprintf("INSERT INTO effect (what) VALUES (%Q)", delivery->payload);
	bool is_written = sqlite3_exec(delivery->connection, text, NULL, NULL, NULL) == SQLITE_OK;

	if (!is_written)
		printf("# %s\n", sqlite3_errmsg(delivery->connection));
	sqlite3_free(text);
	return is_written;
}

/* ----------------------------------------------------------------- callbacks */

static ruststream_outcome
by_payload(ruststream_delivery *delivery, void *arg)
{
	const char *payload = delivery->payload;

	(void) arg;
	/* On a slow machine, other workers can keep the database busy until the timeout. */
	if (!write_effect(delivery))
		return RUSTSTREAM_RETRY;
	if (strcmp(payload, "discard") == 0)
		return RUSTSTREAM_DISCARD;
	if (strcmp(payload, "later") == 0)
	{
		ruststream_delay(delivery, 3600000);
		ruststream_reason(delivery, "not now");
		return RUSTSTREAM_RETRY_AFTER;
	}
	if (strcmp(payload, "fail") == 0)
	{
		ruststream_reason(delivery, "it broke");
		return RUSTSTREAM_FAIL;
	}
	if (strcmp(payload, "publish") == 0)
	{
		const ruststream_task task = {
			.table = "leased", .payload = "published", .payload_length = 9};

		if (ruststream_publish(delivery->handle, &task, NULL, 0) != RUSTSTREAM_OK)
			printf("# %s\n", ruststream_message(delivery->handle));
	}
	if (strcmp(payload, "publish_and_drop") == 0)
	{
		const ruststream_task task = {.table = "leased", .payload = "never", .payload_length = 5};

		(void) ruststream_publish(delivery->handle, &task, NULL, 0);
		return RUSTSTREAM_DISCARD;
	}
	if (strcmp(payload, "commit") == 0)
	{
		char *message = NULL;
		int code = sqlite3_exec(delivery->connection, "COMMIT", NULL, NULL, &message);

		sqlite3_free(message);
		if (code != SQLITE_AUTH)
			printf("# COMMIT gave %d\n", code);
	}
	return RUSTSTREAM_ACK;
}

/*
 * A handler may use the delivery's handle only to publish.  Other calls would end the delivery's
 * transaction.
 */
static ruststream_outcome
misuses(ruststream_delivery *delivery, void *arg)
{
	ruststream *db = delivery->handle;
	ruststream_worker *own = *(ruststream_worker **) arg;
	ruststream_worker *another;
	const ruststream_queue queue = {.table = "leased", .id_column = "id"};
	const ruststream_subscription subscription = {.name = "t", .queue = "leased"};
	int misused = 0;

	write_effect(delivery);
	misused += ruststream_install(db, false) == RUSTSTREAM_MISUSE;
	misused += ruststream_attach(db, &queue) == RUSTSTREAM_MISUSE;
	misused += ruststream_detach(db, "leased") == RUSTSTREAM_MISUSE;
	misused += ruststream_subscribe(db, &subscription) == RUSTSTREAM_MISUSE;
	misused += ruststream_unsubscribe(db, "s") == RUSTSTREAM_MISUSE;
	misused += ruststream_pause(db, "s") == RUSTSTREAM_MISUSE;
	misused += ruststream_each_status(db, NULL, NULL, NULL) == RUSTSTREAM_MISUSE;
	misused += ruststream_each_subscription(db, NULL, NULL) == RUSTSTREAM_MISUSE;
	misused += ruststream_worker_open(db, "s", misuses, NULL, &another) == RUSTSTREAM_MISUSE;
	misused += ruststream_worker_step(own, NULL) == RUSTSTREAM_MISUSE;
	misused += ruststream_worker_run(own, RUSTSTREAM_DRAIN) == RUSTSTREAM_MISUSE;
	ok(misused == 11, "inside a handler everything but publishing is misuse");
	ruststream_worker_close(own);
	ruststream_close(db);
	return RUSTSTREAM_DISCARD;
}

static void
test_misuse(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('a')");
	must(db, ruststream_worker_open(db, "s", misuses, &worker, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	is(sql("SELECT count(*) || (SELECT count(*) FROM leased) FROM effect"), "00",
	   ".. and does not affect the delivery");
	ruststream_worker_close(worker);
	ruststream_close(db);
}

static void
test_outcomes(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	int64_t delivered;
	int64_t failed;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('ack'), ('discard'), ('later'), ('fail'),"
			   " ('publish'), ('publish_and_drop'), ('commit')");
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_counts(worker, &delivered, &failed);
	ok(delivered == 8 && failed == 2, "a published row is delivered in the same drain");
	ruststream_worker_close(worker);
	is(sql("SELECT group_concat(what) FROM (SELECT what FROM effect ORDER BY number)"),
	   "ack,publish,commit,published", "acked writes are kept, and no others");
	is(sql("SELECT group_concat(payload || attempt) FROM leased"), "later2,fail2",
	   "retries count an attempt, and a discarded delivery publishes nothing");
	is(sql("SELECT group_concat(message || '/' || attempt || '/' || id) FROM"
		   " (SELECT * FROM ruststream_failure ORDER BY number)"),
	   "not now/1/3,it broke/1/4", "failures and reasons are recorded");
	is(sql("SELECT acked || '/' || delayed || '/' || discarded || '/' || failed FROM"
		   " ruststream_counter"),
	   "4/2/2/2", "and counted");
	ruststream_close(db);
}

/* ------------------------------------------------------------------- leases */

static atomic_int calls;

/* Block for two and a half leases of two seconds, so that the lease is extended five times. */
static ruststream_outcome
slow(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	atomic_fetch_add(&calls, 1);
	wait_ms(5200);
	write_effect(delivery);
	return RUSTSTREAM_ACK;
}

static void *
drain_in_thread(void *arg)
{
	ruststream *db = open_db();
	ruststream_worker *worker;

	must(db, ruststream_worker_open(db, "s", (ruststream_handler) (uintptr_t) arg, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	ruststream_close(db);
	return NULL;
}

static void
test_long_handler(void)
{
	ruststream *db = begin();
	pthread_t thread;

	subscribe(db, "leased", 2000, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('long')");
	atomic_store(&calls, 0);
	(void) pthread_create(&thread, NULL, drain_in_thread, (void *) (uintptr_t) slow);
	while (atomic_load(&calls) == 0)
		wait_ms(5);
	for (int i = 0; i < 60; i++)
	{
		drain_in_thread((void *) (uintptr_t) slow);
		wait_ms(75);
	}
	(void) pthread_join(thread, NULL);
	ok(atomic_load(&calls) == 1, "a handler outlives several leases, and keeps its row");
	is(sql("SELECT count(*) || '/' || (SELECT count(*) FROM leased) FROM effect"), "1/0",
	   ".. and its ack commits");
	ruststream_close(db);
}

/* Take the row while the handler runs, like another process that claims it. */
static ruststream_outcome
loses_lease(ruststream_delivery *delivery, void *arg)
{
	(void) delivery;
	(void) arg;
	(void) sql("UPDATE leased SET locked_until = '2999-01-01T00:00:00+00:00'");
	return strcmp(delivery->payload, "ack") == 0 ? RUSTSTREAM_ACK : RUSTSTREAM_RETRY;
}

static void
test_lost_lease(const char *payload)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	char trace[8192] = "";
	bool delivered;
	char *insert = sqlite3_mprintf("INSERT INTO leased (payload) VALUES (%Q)", payload);

	subscribe(db, "leased", 0, 0);
	(void) sql(insert);
	sqlite3_free(insert);
	ruststream_on_trace(db, collect, trace);
	must(db, ruststream_worker_open(db, "s", loses_lease, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	ok(strstr(trace, "ROLLBACK\nLEASE LOST\n") != NULL, "a lost lease is rolled back and reported");
	is(sql("SELECT locked_until || '/' || attempt FROM leased"), "2999-01-01T00:00:00+00:00/2",
	   "its former holder changes nothing");
	is(sql("SELECT sqlstate || message FROM ruststream_failure"),
	   "55R01the lease was lost before the delivery was settled", "and it is recorded");
	ruststream_close(db);
}

/* A handler that ends its own leased row fails, so its writes are rolled back. */
static ruststream_outcome
ends_its_row(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	write_effect(delivery);
	(void) sqlite3_exec(delivery->connection, "DELETE FROM leased", NULL, NULL, NULL);
	return RUSTSTREAM_ACK;
}

static void
test_ended_row(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	bool delivered;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('x')");
	must(db, ruststream_worker_open(db, "s", ends_its_row, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	is(sql("SELECT count(*) || '/' || (SELECT count(*) FROM leased) FROM effect"), "0/1",
	   "a handler that ends its own leased row is rolled back");
	is(sql("SELECT group_concat(message) FROM ruststream_failure"),
	   "the handler has finished or deleted its own row, or changed its lease",
	   "and has one failure");
	ruststream_close(db);
}

/* --------------------------------------------------------- failed settlements */

static void
test_failed_ack(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	bool delivered;

	subscribe(db, "leased", 0, 0);
	(void) sql("CREATE TABLE child (row INTEGER REFERENCES leased (id));"
			   "INSERT INTO leased (payload) VALUES ('x'); INSERT INTO child VALUES (1)");
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	ok(delivered, "an ack that violates a foreign key counts as a delivery");
	is(sql("SELECT (SELECT count(*) FROM effect) || '/' || attempt || '/' || (locked_until IS NULL)"
		   " || '/' || (retry_after > datetime('now')) FROM leased"),
	   "0/2/1/1", "everything is rolled back, the row released and delayed");
	is(sql("SELECT message FROM ruststream_failure"), "FOREIGN KEY constraint failed",
	   "and the failure recorded");
	ruststream_close(db);
}

/* A violated deferred constraint counts as the handler's failure. */
static ruststream_outcome
violates_deferred(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	(void) sqlite3_exec(delivery->connection, "INSERT INTO late VALUES (99)", NULL, NULL, NULL);
	return RUSTSTREAM_ACK;
}

static void
test_deferred(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	char trace[8192] = "";
	bool delivered;

	subscribe(db, "leased", 0, 0);
	(void) sql("CREATE TABLE late (row INTEGER REFERENCES leased (id) DEFERRABLE INITIALLY"
			   " DEFERRED); INSERT INTO leased (payload) VALUES ('x')");
	ruststream_on_trace(db, collect, trace);
	must(db, ruststream_worker_open(db, "s", violates_deferred, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	ok(strstr(trace, "HANDLER\nROLLBACK\nBEGIN\nSETTLE retry_after\nCOMMIT\n") != NULL,
	   "a deferred constraint is checked before the settlement");
	is(sql("SELECT count(*) FROM late"), "0", "and undoes the handler's writes");
	ruststream_close(db);
}

/* --------------------------------------------------------------------- busy */

/* A connection that holds the write lock, and the number of transactions that the worker began. */
typedef struct blocker
{
	sqlite3 *db;
	int begins;
} blocker;

/* Release the write lock when the worker's trace shows its third attempt to claim a row. */
static void
unlock_at_third_claim(void *arg, const char *step)
{
	blocker *other = arg;

	if (strcmp(step, "BEGIN") == 0 && ++other->begins == 3)
		(void) sqlite3_exec(other->db, "COMMIT", NULL, NULL, NULL);
}

static void
test_busy(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	blocker other = {0};

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('a'), ('b')");
	ruststream_close(db);
	/* Each wait for a lock ends after 0.1 s as a transient failure, and is tried again. */
	(void) snprintf(url, sizeof(url), "sqlite:%s?busy_timeout=100", path);
	(void) sqlite3_open(path, &other.db);
	(void) sqlite3_exec(other.db, "BEGIN IMMEDIATE", NULL, NULL, NULL);
	db = open_db();
	ruststream_on_trace(db, unlock_at_third_claim, &other);
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	(void) sqlite3_close(other.db);
	ruststream_close(db);
	is(sql("SELECT count(*) || '/' || (SELECT count(*) FROM leased) || '/' ||"
		   " (SELECT count(*) FROM ruststream_failure) FROM effect"),
	   "2/0/0", "the worker waits for a busy database, and no task is lost or fails");
	ok(atoi(sql("SELECT transient FROM ruststream_counter")) > 0, ".. and it counts the waits");
	(void) snprintf(url, sizeof(url), "sqlite:%s", path);
}

/* While another connection locks the database, a drain and a step must not report success. */
static void
test_permanently_busy(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	sqlite3 *other;
	bool delivered = true;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('a')");
	ruststream_close(db);
	(void) snprintf(url, sizeof(url), "sqlite:%s?busy_timeout=5", path);
	db = open_db();
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	(void) sqlite3_open(path, &other);
	(void) sqlite3_exec(other, "BEGIN IMMEDIATE", NULL, NULL, NULL);
	ok(ruststream_worker_run(worker, RUSTSTREAM_DRAIN) == RUSTSTREAM_BUSY,
	   "a drain gives up on a database that stays locked");
	ok(ruststream_worker_step(worker, &delivered) == RUSTSTREAM_BUSY && !delivered,
	   "so does a step");
	(void) sqlite3_exec(other, "ROLLBACK", NULL, NULL, NULL);
	ok(ruststream_worker_step(worker, &delivered) == RUSTSTREAM_OK && delivered,
	   "the worker continues when the database is unlocked");
	(void) sqlite3_close(other);
	ruststream_worker_close(worker);
	ruststream_close(db);
	(void) snprintf(url, sizeof(url), "sqlite:%s", path);
}

/* A handler that reads before it writes, and what it has seen. */
typedef struct reader
{
	bool writes; /* otherwise the settlement is the first write */
	int calls;
	int64_t attempt; /* of the last delivery */
} reader;

/*
 * Let another connection commit after the first delivery has read, to cause SQLITE_BUSY_SNAPSHOT.
 */
static ruststream_outcome
read_first(ruststream_delivery *delivery, void *arg)
{
	reader *handler = arg;

	handler->attempt = delivery->attempt;
	(void) sqlite3_exec(delivery->connection, "SELECT count(*) FROM effect", NULL, NULL, NULL);
	if (handler->calls++ == 0)
		(void) sql("INSERT INTO effect (what) VALUES ('between')");
	return !handler->writes ||
				   sqlite3_exec(delivery->connection, "INSERT INTO effect (what) VALUES ('late')",
								NULL, NULL, NULL) == SQLITE_OK
			   ? RUSTSTREAM_ACK
			   : RUSTSTREAM_FAIL;
}

/* Give both queues a place for dead tasks.  Other ends still delete their rows. */
static void
add_outcomes(void)
{
	(void) sql("ALTER TABLE leased ADD ended TEXT; ALTER TABLE leased ADD outcome TEXT;"
			   "ALTER TABLE keyed ADD ended TEXT; ALTER TABLE keyed ADD outcome TEXT;"
			   "UPDATE ruststream_queue SET processed_at_column = 'ended',"
			   " outcome_column = 'outcome', retention_ms = 0");
}

static void
test_snapshot(const char *queue, bool writes)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	reader handler = {.writes = writes};
	const ruststream_subscription subscription = {
		.name = "s", .queue = queue, .create_index = true, .max_attempts = 1};

	add_outcomes();
	(void) sql(
		"INSERT INTO leased (payload) VALUES ('a'); INSERT INTO keyed (payload) VALUES ('a')");
	must(db, ruststream_subscribe(db, &subscription));
	must(db, ruststream_worker_open(db, "s", read_first, &handler, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	ruststream_close(db);
	printf("# %s, %s\n", queue, writes ? "the handler writes" : "the settlement writes");
	ok(handler.calls == 2 && handler.attempt == 1,
	   "a stale snapshot counts no attempt, and happens once per task");
	is(sql("SELECT count(*) || '/' || (SELECT dead_lettered FROM ruststream_counter)"
		   " || '/' || (SELECT count(*) FROM"
		   " ruststream_failure) || '/' || (SELECT acked FROM ruststream_counter) FROM effect"
		   " WHERE what = 'late'"),
	   writes ? "1/0/0/1" : "0/0/0/1", "the task takes effect once, and no failure is recorded");
}

/* ATTACH fails with SQLITE_BUSY if another connection has locked the database. */
static ruststream_outcome
attach_locked(ruststream_delivery *delivery, void *arg)
{
	char *text = sqlite3_mprintf("ATTACH '%q/locked.db' AS elsewhere", directory);

	++*(int *) arg;
	(void) sqlite3_exec(delivery->connection, text, NULL, NULL, NULL);
	sqlite3_free(text);
	return RUSTSTREAM_FAIL;
}

static void
test_transient_limit(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	sqlite3 *other;
	char name[600];
	int calls = 0;
	bool delivered;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('a')");
	ruststream_close(db);
	(void) snprintf(url, sizeof(url), "sqlite:%s?busy_timeout=5", path);
	db = open_db();
	(void) snprintf(name, sizeof(name), "%s/locked.db", directory);
	(void) sqlite3_open(name, &other);
	(void) sqlite3_exec(other, "BEGIN EXCLUSIVE", NULL, NULL, NULL);
	must(db, ruststream_worker_open(db, "s", attach_locked, &calls, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	ruststream_close(db);
	(void) sqlite3_close(other);
	(void) snprintf(url, sizeof(url), "sqlite:%s", path);
	ok(delivered && calls == 10, "the tenth consecutive transient failure is an ordinary one");
	is(sql("SELECT count(*) || '/' || (SELECT attempt || '/' || (retry_after IS NOT NULL AND"
		   " locked_until IS NULL) FROM leased) FROM ruststream_failure"),
	   "1/2/1", "it is recorded once, delayed, and all ten are one attempt");
}

static void
test_refused_death(void)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "s", .queue = "leased", .create_index = true, .on_error = "dead_letter"};
	ruststream_worker *worker;
	bool delivered;

	add_outcomes();
	(void) sql("CREATE TRIGGER refuse BEFORE UPDATE OF outcome ON leased WHEN new.id = 1"
			   " BEGIN SELECT RAISE(ABORT, 'not this one'); END;"
			   "INSERT INTO leased (payload) VALUES ('fail'), ('fail')");
	must(db, ruststream_subscribe(db, &subscription));
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	ruststream_close(db);
	is(sql("SELECT group_concat(id || '/' || attempt || '/' || (retry_after IS NOT NULL) || '/' ||"
		   " (locked_until IS NULL)) FROM leased WHERE ended IS NULL"),
	   "1/2/1/1", "a row is delayed if it cannot end as dead");
	is(sql("SELECT group_concat(id || payload || attempt) FROM leased WHERE outcome = 'dead'"),
	   "2fail2", "other rows end as dead");
	is(sql("SELECT message FROM ruststream_failure WHERE id = '1'"),
	   "not this one; the handler had failed before: it broke",
	   "the error of the settlement precedes that of the handler");
}

/* Cancel the task that the payload names, and return the outcome *arg. */
static ruststream_outcome
cancel_other(ruststream_delivery *delivery, void *arg)
{
	bool cancelled = false;

	ok(ruststream_cancel(delivery->handle, "leased", delivery->id, NULL, NULL) ==
		   RUSTSTREAM_REFUSED,
	   "a handler cannot cancel its own task");
	must(delivery->handle,
		 ruststream_cancel(delivery->handle, "leased", delivery->payload, NULL, &cancelled));
	ruststream_delay(delivery, 3600000);
	return cancelled ? *(ruststream_outcome *) arg : RUSTSTREAM_FAIL;
}

static void
test_cancel_in_handler(void)
{
	ruststream *db = begin();
	ruststream_outcome outcome = RUSTSTREAM_SNOOZE;
	ruststream_worker *worker;

	subscribe(db, "leased", 0, 0);
	(void) sql("INSERT INTO leased (payload) VALUES ('3'), ('3'), ('victim')");
	must(db, ruststream_worker_open(db, "s", cancel_other, &outcome, &worker));
	must(db, ruststream_worker_step(worker, NULL));
	is(sql("SELECT attempt FROM leased WHERE julianday(retry_after) > julianday('now') + 0.04"),
	   "1", "a callback can snooze");
	is(sql("SELECT count(*) FROM leased"), "3", "a cancel is rolled back with its handler");
	outcome = RUSTSTREAM_ACK;
	must(db, ruststream_worker_step(worker, NULL));
	is(sql("SELECT group_concat(id) FROM leased"), "1", ".. and commits with it");
	ruststream_worker_close(worker);
	ruststream_close(db);
}

/*
 * A handler uses another handle for writes that must survive a rollback.  On SQLite it must do so
 * before the delivery's first write.
 */
static ruststream_outcome
publishes_separately(ruststream_delivery *delivery, void *arg)
{
	const ruststream_task task = {.table = "leased", .payload = "apart", .payload_length = 5};
	bool writes_first = strcmp(delivery->payload, "late") == 0;
	ruststream *other;

	if (strcmp(delivery->payload, "apart") == 0)
		return RUSTSTREAM_ACK;
	if (writes_first)
		write_effect(delivery);
	if (ruststream_open(arg, &other) == RUSTSTREAM_OK)
		ok(ruststream_publish(other, &task, NULL, 0) ==
			   (writes_first ? RUSTSTREAM_BUSY : RUSTSTREAM_OK),
		   writes_first ? "another handle cannot publish after the delivery has written"
						: "another handle can publish before the delivery writes");
	if (writes_first)
		ok(strstr(ruststream_message(other), "stayed locked") != NULL &&
			   strstr(ruststream_hint(other), "delivery") != NULL,
		   ".. and the message gives the reason");
	ruststream_close(other);
	return RUSTSTREAM_DISCARD;
}

static void
test_separate_handle(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	char other[700];

	subscribe(db, "leased", 0, 0);
	(void) snprintf(other, sizeof(other), "%s?busy_timeout=50", url);
	(void) sql("INSERT INTO leased (payload) VALUES ('early'), ('late')");
	must(db, ruststream_worker_open(db, "s", publishes_separately, other, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	ruststream_close(db);
	is(sql("SELECT acked || '/' || discarded FROM ruststream_counter"), "1/2",
	   "a row published through another handle survives a discard");
}

/* ------------------------------------------------------- not transactional */

static ruststream_outcome
leaves_open(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	(void) sqlite3_exec(delivery->connection, "BEGIN", NULL, NULL, NULL);
	write_effect(delivery);
	return RUSTSTREAM_ACK;
}

/* An ack must fail if the handler has left a transaction open, because its writes would be lost. */
static void
test_left_open(const char *queue)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "s", .queue = queue, .transactional = "off", .on_error = "discard"};
	ruststream_worker *worker;
	char insert[100];

	must(db, ruststream_subscribe(db, &subscription));
	(void) snprintf(insert, sizeof(insert), "INSERT INTO %s (payload) VALUES ('a')", queue);
	(void) sql(insert);
	must(db, ruststream_worker_open(db, "s", leaves_open, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	is(sql("SELECT message FROM ruststream_failure"), "the handler has left a transaction open",
	   "a callback that leaves a transaction of its own open has failed");
	is(sql("SELECT count(*) FROM effect"), "0", ".. and its writes are rolled back");
	ruststream_close(db);
}

/* --------------------------------------------------------------- stopping */

static ruststream_worker *running;

static ruststream_outcome
wait_to_be_cancelled(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	write_effect(delivery);
	atomic_fetch_add(&calls, 1);
	while (!ruststream_is_cancelled(delivery))
		wait_ms(5);
	return RUSTSTREAM_ACK;
}

static void *
interrupt_soon(void *arg)
{
	(void) arg;
	while (atomic_load(&calls) == 0)
		wait_ms(5);
	ruststream_worker_interrupt(running);
	return NULL;
}

static void
test_interrupt(const char *queue)
{
	ruststream *db = begin();
	char notices[8192] = "";
	pthread_t thread;
	char *insert = sqlite3_mprintf("INSERT INTO %s (payload) VALUES ('x')", queue);

	subscribe(db, queue, 0, 0);
	(void) sql(insert);
	sqlite3_free(insert);
	ruststream_on_notice(db, collect, notices);
	atomic_store(&calls, 0);
	must(db, ruststream_worker_open(db, "s", wait_to_be_cancelled, NULL, &running));
	(void) pthread_create(&thread, NULL, interrupt_soon, NULL);
	must(db, ruststream_worker_run(running, RUSTSTREAM_FOREVER));
	(void) pthread_join(thread, NULL);
	ruststream_worker_close(running);
	is(notices, "subscription \"s\": released row 1 (attempt 1)\n",
	   "an interrupted worker releases its row, and says so");
	is(sql("SELECT count(*) || '/' || (SELECT count(*) FROM leased WHERE locked_until IS NULL) || "
		   "'/' || (SELECT count(*) FROM ruststream_failure) FROM effect"),
	   strcmp(queue, "leased") == 0 ? "0/1/0" : "0/0/0", ".. without an effect or a failure");
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &running));
	must(db, ruststream_worker_run(running, RUSTSTREAM_DRAIN));
	ruststream_worker_close(running);
	is(sql("SELECT count(*) FROM effect"), "1", "the next worker delivers it");
	ruststream_close(db);
}

/*
 * If the subscription is not transactional, an interrupt cannot undo the callback's writes.  So
 * the worker applies the callback's outcome instead of releasing the row.
 */
static void
test_interrupt_not_transactional(void)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "s", .queue = "leased", .transactional = "off"};
	pthread_t thread;

	must(db, ruststream_subscribe(db, &subscription));
	(void) sql("INSERT INTO leased (payload) VALUES ('x')");
	atomic_store(&calls, 0);
	must(db, ruststream_worker_open(db, "s", wait_to_be_cancelled, NULL, &running));
	(void) pthread_create(&thread, NULL, interrupt_soon, NULL);
	must(db, ruststream_worker_run(running, RUSTSTREAM_FOREVER));
	(void) pthread_join(thread, NULL);
	ruststream_worker_close(running);
	is(sql("SELECT count(*) || '/' || (SELECT count(*) FROM leased) FROM effect"), "1/0",
	   "a callback outside a transaction that finishes when it is interrupted is not called again");
	ruststream_close(db);
}

/*
 * A handler can be an external program.  If SIGCHLD is ignored, the worker cannot get the
 * program's exit code, so it would run the program again even after a success.
 */
static void
test_ignored_children(void)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "s", .queue = "leased", .program = "echo discard >$RUSTSTREAM_OUTCOME"};
	ruststream_worker *worker;
	void (*before)(int) = signal(SIGCHLD, SIG_IGN);

	must(db, ruststream_subscribe(db, &subscription));
	(void) sql("INSERT INTO leased (payload) VALUES ('x')");
	must(db, ruststream_allow_exec(db, "echo discard"));
	ok(ruststream_worker_open(db, "s", NULL, NULL, &worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "ruststream_allow_exec") != NULL,
	   "no program is run unless its whole text is allowed");
	ok(ruststream_allow_exec(db, NULL) == RUSTSTREAM_MISUSE, "NULL allows nothing");
	must(db, ruststream_allow_exec(db, subscription.program));
	ok(ruststream_worker_open(db, "s", NULL, NULL, &worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "SIG_DFL") != NULL,
	   "no program is run if SIGCHLD is ignored");
	(void) signal(SIGCHLD, before);
	must(db, ruststream_worker_open(db, "s", NULL, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	is(sql("SELECT discarded FROM ruststream_counter"), "1",
	   ".. but it runs after SIGCHLD is restored");
	ruststream_close(db);
}

static void
test_timeout(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	bool delivered;

	subscribe(db, "leased", 0, 100);
	(void) sql("INSERT INTO leased (payload) VALUES ('x')");
	must(db, ruststream_worker_open(db, "s", wait_to_be_cancelled, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	is(sql("SELECT message || (SELECT count(*) FROM effect) FROM ruststream_failure"),
	   "the handler was cancelled after its timeout of 100 ms0",
	   "a handler past its timeout fails");
	ruststream_close(db);
}

static void
test_sql_timeout(void)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "s",
		.queue = "leased",
		.handler = "INSERT INTO effect (what) VALUES ('x');"
				   "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
				   " SELECT count(*) FROM n",
		.timeout = 100,
		.retry_delay = 60000};
	ruststream_worker *worker;
	bool delivered;

	must(db, ruststream_subscribe(db, &subscription));
	(void) sql("INSERT INTO leased (payload) VALUES ('x')");
	must(db, ruststream_worker_open(db, "s", NULL, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	is(sql("SELECT message || (SELECT count(*) FROM effect) FROM ruststream_failure"),
	   "the handler was cancelled after its timeout of 100 ms0", "so does SQL that does not end");
	ruststream_close(db);
}

/* ------------------------------------------------------------------ keys */

static atomic_int running_count;
static atomic_int most_running;

static ruststream_outcome
count_running(ruststream_delivery *delivery, void *arg)
{
	int now = atomic_fetch_add(&running_count, 1) + 1;

	(void) arg;
	(void) delivery;
	if (now > atomic_load(&most_running))
		atomic_store(&most_running, now);
	wait_ms(3);
	atomic_fetch_sub(&running_count, 1);
	atomic_fetch_add(&calls, 1);
	return RUSTSTREAM_ACK;
}

/* Wait until two deliveries have run in parallel.  Later calls do not wait. */
static ruststream_outcome
wait_for_overlap(ruststream_delivery *delivery, void *arg)
{
	int now = atomic_fetch_add(&running_count, 1) + 1;

	(void) arg;
	(void) delivery;
	if (now > 1)
		atomic_store(&most_running, now);
	for (int ms = 0; ms < 30000 && atomic_load(&most_running) < 2; ms++)
		wait_ms(1);
	atomic_fetch_sub(&running_count, 1);
	return RUSTSTREAM_ACK;
}

#define THREADS 4

static void
drain_together(ruststream_handler handler)
{
	pthread_t threads[THREADS];

	for (int i = 0; i < THREADS; i++)
		(void) pthread_create(&threads[i], NULL, drain_in_thread, (void *) (uintptr_t) handler);
	for (int i = 0; i < THREADS; i++)
		(void) pthread_join(threads[i], NULL);
}

static void
test_keys(void)
{
	ruststream *db = begin();

	subscribe(db, "keyed", 0, 0);
	(void) sql("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40)"
			   " INSERT INTO keyed (payload) SELECT 'same' FROM n");
	atomic_store(&calls, 0);
	atomic_store(&most_running, 0);
	/* A drain ends if other workers hold all keys, so several may be necessary. */
	do
		drain_together(count_running);
	while (strcmp(sql("SELECT count(*) FROM keyed"), "0") != 0);
	ok(atomic_load(&calls) == 40, "each row of an advisory queue is delivered once");
	ok(atomic_load(&most_running) == 1, "rows with the same key run one at a time");

	(void) sql("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 40)"
			   " INSERT INTO keyed (payload) SELECT i FROM n");
	atomic_store(&most_running, 0);
	drain_together(wait_for_overlap);
	ok(atomic_load(&most_running) > 1, "rows with different keys run in parallel");
	ruststream_close(db);
}

static void
test_threads(void)
{
	ruststream *db = begin();

	subscribe(db, "leased", 0, 0);
	(void) sql("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)"
			   " INSERT INTO leased (payload) SELECT i FROM n");
	drain_together(by_payload);
	is(sql("SELECT count(*) || '/' || count(DISTINCT what) || '/' || (SELECT count(*) FROM leased)"
		   " FROM effect"),
	   "300/300/0", "four workers deliver each row once");
	ruststream_close(db);
}

/* Publish and deliver the deepest JSON that jansson accepts. */
static void *
use_deep_json(void *arg)
{
	enum
	{
		DEPTH = 2048
	};
	static char deep[2 * DEPTH + 1];
	const ruststream_subscription wanted = {.name = "s", .queue = "leased", .decode = "json"};
	ruststream *db = begin();

	memset(deep, '[', DEPTH);
	memset(deep + DEPTH, ']', DEPTH);
	must(db, ruststream_subscribe(db, &wanted));
	must(db,
		 ruststream_publish(
			 db,
			 &(ruststream_task){.table = "leased", .payload = deep, .payload_length = 2 * DEPTH},
			 NULL, 0));
	(void) drain_in_thread((void *) (uintptr_t) by_payload);
	ruststream_close(db);
	return arg;
}

static void
test_documented_stack(void)
{
	pthread_attr_t attributes;
	pthread_t thread;

	if (pthread_attr_init(&attributes) != 0 ||
		pthread_attr_setstacksize(&attributes, 512 * 1024) != 0 ||
		pthread_create(&thread, &attributes, use_deep_json, NULL) != 0)
		abort();
	(void) pthread_join(thread, NULL);
	(void) pthread_attr_destroy(&attributes);
	is(sql("SELECT count(*) FROM effect"), "1",
	   "the stack that the header asks for suffices for the deepest JSON");
}

/* Several workers deliver the rows of a group or key in order and one at a time. */
static ruststream_outcome
in_turn(ruststream_delivery *delivery, void *arg)
{
	int now = atomic_fetch_add(&running_count, 1) + 1;

	(void) arg;
	if (now > atomic_load(&most_running))
		atomic_store(&most_running, now);
	wait_ms(2);
	write_effect(delivery);
	atomic_fetch_sub(&running_count, 1);
	return strcmp(delivery->payload, "7") == 0 && delivery->attempt == 1 ? RUSTSTREAM_RETRY
																		 : RUSTSTREAM_ACK;
}

static void
test_order(bool fifo)
{
	ruststream *db = begin();
	const ruststream_queue queue = {.table = "ordered",
									.id_column = "id",
									.group_column = fifo ? "k" : NULL,
									.partition_key_column = fifo ? NULL : "k",
									.attempt_column = "attempt",
									.locked_until_column = "locked_until",
									.payload_column = "payload",
									.fifo = fifo,
									.create_index = true,
									.delete_finished = true};
	const ruststream_subscription subscription = {
		.name = "s", .queue = "ordered", .on_error = "retry", .retry_delay = 60000};
	char done[512];

	(void) sql("CREATE TABLE ordered (id INTEGER PRIMARY KEY, k TEXT DEFAULT 's', payload TEXT,"
			   " attempt INTEGER, locked_until TEXT);"
			   "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30)"
			   " INSERT INTO ordered (payload) SELECT i FROM n");
	must(db, ruststream_attach(db, &queue));
	must(db, ruststream_subscribe(db, &subscription));
	atomic_store(&most_running, 0);
	do
		drain_together(in_turn);
	while (strcmp(sql("SELECT count(*) FROM ordered"), "0") != 0);
	ok(atomic_load(&most_running) == 1,
	   fifo ? "one row of a FIFO group at a time" : "one row of a partition key at a time");
	(void) snprintf(
		done, sizeof(done), "%s",
		sql("SELECT group_concat(what) FROM (SELECT what FROM effect ORDER BY number)"));
	is(done,
	   sql("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 30)"
		   " SELECT group_concat(i) FROM n"),
	   "in order, a retried one included");
	ruststream_close(db);
}

static ruststream_outcome
only_write(ruststream_delivery *delivery, void *arg)
{
	(void) arg;
	write_effect(delivery);
	return RUSTSTREAM_ACK;
}

/* While this delivery holds its key, let another worker take all rows that it can get. */
static ruststream_outcome
let_other_work(ruststream_delivery *delivery, void *arg)
{
	ruststream *other = open_db();
	ruststream_worker *worker;
	bool delivered;

	(void) arg;
	must(other, ruststream_worker_open(other, "s", only_write, NULL, &worker));
	do
		must(other, ruststream_worker_step(worker, &delivered));
	while (delivered);
	ruststream_worker_close(worker);
	ruststream_close(other);
	write_effect(delivery);
	return RUSTSTREAM_ACK;
}

/*
 * If a row must wait because another session holds its advisory lock, later rows with the same
 * partition key must wait as well.
 */
static void
test_busy_head(void)
{
	ruststream *db = begin();
	const ruststream_queue queue = {.table = "lines",
									.id_column = "id",
									.partition_key_column = "line",
									.payload_column = "payload",
									.lock_key = "{key}",
									.create_index = true,
									.delete_finished = true};
	ruststream_worker *worker;
	bool delivered;

	(void) sql("CREATE TABLE lines (id INTEGER PRIMARY KEY, key TEXT, line TEXT, payload TEXT);"
			   "INSERT INTO lines (key, line, payload) VALUES ('busy', NULL, 'first'),"
			   " ('busy', 'a', 'a1'), ('k3', 'a', 'a2'), ('k4', 'a', 'a3'), ('k5', 'b', 'b1')");
	must(db, ruststream_attach(db, &queue));
	subscribe(db, "lines", 0, 0);
	must(db, ruststream_worker_open(db, "s", let_other_work, NULL, &worker));
	must(db, ruststream_worker_step(worker, &delivered));
	ruststream_worker_close(worker);
	is(sql("SELECT group_concat(what) FROM (SELECT what FROM effect ORDER BY number)"), "b1,first",
	   "a row with a busy lock key blocks only the later rows of its partition key");
	must(db, ruststream_worker_open(db, "s", only_write, NULL, &worker));
	must(db, ruststream_worker_run(worker, RUSTSTREAM_DRAIN));
	ruststream_worker_close(worker);
	is(sql("SELECT group_concat(what) FROM (SELECT what FROM effect ORDER BY number)"),
	   "b1,first,a1,a2,a3", "until the key is free");
	ruststream_close(db);
}

static void
test_second_process(void)
{
	ruststream *db = begin();
	ruststream_worker *worker;
	int status = 0;
	int ready[2];
	int over[2];
	char byte;
	pid_t child;

	subscribe(db, "keyed", 0, 0);
	ruststream_close(db);
	if (pipe(ready) != 0 || pipe(over) != 0)
		abort();
	fflush(stdout);
	child = fork();
	if (child == 0)
	{
		db = open_db();
		if (ruststream_worker_open(db, "s", by_payload, NULL, &worker) != RUSTSTREAM_OK)
			_exit(1);
		(void) !write(ready[1], "", 1);
		(void) !read(over[0], &byte, 1);
		(void) kill(getpid(), SIGKILL);
	}
	(void) !read(ready[0], &byte, 1);
	db = open_db();
	ok(ruststream_worker_open(db, "s", by_payload, NULL, &worker) == RUSTSTREAM_BUSY &&
		   worker == NULL,
	   "a second process cannot serve the advisory lock queues of a file");
	{
		char expected[64];

		(void) snprintf(expected, sizeof(expected), "process %ld already serves", (long) child);
		ok(strncmp(ruststream_message(db), expected, strlen(expected)) == 0,
		   ".. and the message names the first process");
	}
	(void) !write(over[1], "", 1);
	(void) waitpid(child, &status, 0);
	ok(ruststream_worker_open(db, "s", by_payload, NULL, &worker) == RUSTSTREAM_OK,
	   ".. but it can after the first process was killed");
	ruststream_worker_close(worker);
	ruststream_close(db);
	for (int i = 0; i < 2; i++)
	{
		(void) close(ready[i]);
		(void) close(over[i]);
	}
}

/* ------------------------------------------------------------------ errors */

static void
test_errors(void)
{
	ruststream *db;
	ruststream *none;
	ruststream_worker *worker;
	const ruststream_queue nothing = {.table = "nothing", .id_column = "id"};
	const ruststream_queue bad_column = {
		.table = "leased", .id_column = "id", .locked_until_column = "until"};
	const ruststream_queue not_unique = {
		.table = "leased", .id_column = "attempt", .locked_until_column = "locked_until"};
	const ruststream_subscription apart = {
		.name = "s", .queue = "leased", .transactional = "off", .workers = 1};
	const ruststream_task headers = {.table = "leased", .headers = "{}"};
	const ruststream_task nowhere = {.table = "effect", .payload = "x", .payload_length = 1};

	ok(ruststream_open("sqlite:/nonexistent/x.db", &none) == RUSTSTREAM_UNAVAILABLE &&
		   none != NULL && strstr(ruststream_message(none), "/nonexistent/x.db") != NULL,
	   "a file that cannot be opened is named");
	ok(ruststream_pause(none, "s") == RUSTSTREAM_UNAVAILABLE,
	   "and further calls with that handle say so");
	ruststream_close(none);
	ok(ruststream_open("mysql://u:secret@h/d", &none) != RUSTSTREAM_OK &&
		   strstr(ruststream_message(none), "secret") == NULL,
	   "no message has a password in it");
	ruststream_close(none);
	ok(ruststream_open("sqlite::memory:", &none) == RUSTSTREAM_MISUSE,
	   "a database in memory is refused");
	ruststream_close(none);
	ok(ruststream_open("sqlite:x?colour=red", &none) == RUSTSTREAM_MISUSE,
	   "an unknown parameter is refused");
	ruststream_close(none);

	db = begin();
	ok(ruststream_attach(db, &nothing) == RUSTSTREAM_REFUSED, "the row lock form is refused");
	is(ruststream_hint(db),
	   "Name a column for the lease (locked_until), or a lock key for the advisory lock form.",
	   "with a hint");
	ok(ruststream_attach(db, &bad_column) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_message(db), "\"until\"") != NULL,
	   "the message names a missing column");
	ok(ruststream_attach(db, &not_unique) == RUSTSTREAM_REFUSED, "an id must be unique");
	ok(ruststream_worker_open(db, "s", by_payload, NULL, &worker) == RUSTSTREAM_NOT_FOUND &&
		   worker == NULL,
	   "no worker without a subscription");
	must(db, ruststream_subscribe(db, &apart));
	ok(ruststream_worker_open(db, "s", NULL, NULL, &worker) == RUSTSTREAM_REFUSED,
	   "no worker without a handler");
	must(db, ruststream_worker_open(db, "s", by_payload, NULL, &worker));
	ok(ruststream_worker_needs_transaction(worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "transactional") != NULL,
	   "a handler that needs the transaction is refused if there is none");
	ruststream_worker_close(worker);
	ok(ruststream_publish(db, &headers, NULL, 0) == RUSTSTREAM_REFUSED,
	   "headers need a column for them");
	ok(ruststream_publish(db, &nowhere, NULL, 0) == RUSTSTREAM_NOT_FOUND,
	   "publishing needs a queue");
	ok(ruststream_detach(db, "leased") == RUSTSTREAM_REFUSED, "a subscribed queue stays");
	must(db, ruststream_unsubscribe(db, "s"));
	ok(ruststream_unsubscribe(db, "s") == RUSTSTREAM_NOT_FOUND, "a second unsubscribe fails");
	must(db, ruststream_detach(db, "leased"));
	must(db, ruststream_install(db, false));
	(void) sql("UPDATE ruststream_version SET version = 99");
	ok(ruststream_pause(db, "s") == RUSTSTREAM_NOT_INSTALLED,
	   "tables of a later version are refused");
	ok(ruststream_install(db, false) == RUSTSTREAM_NOT_INSTALLED, "by install, too");
	ruststream_close(db);
}

static ruststream_outcome
ack_batch(ruststream_delivery *const *deliveries, size_t count, void *arg)
{
	(void) deliveries;
	(void) arg;
	return count > 0 ? RUSTSTREAM_ACK : RUSTSTREAM_FAIL;
}

static ruststream_outcome
ack_one(ruststream_delivery *delivery, void *arg)
{
	(void) delivery;
	(void) arg;
	return RUSTSTREAM_ACK;
}

/*
 * subscribe refuses settings that batches do not support.  batch.t has the other tests of batches.
 */
static void
test_batch_refusals(void)
{
	ruststream *db = begin();
	ruststream_worker *worker = NULL;
	ruststream_subscription subscription = {.name = "b", .queue = "leased", .batch_size = 10};
	bool delivered = false;

	ok(ruststream_subscribe(db, &subscription) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_message(db), "cannot be transactional") != NULL &&
		   strstr(ruststream_hint(db), "omit batch_size") != NULL,
	   "batch_size needs transactional off, and the hint says what to do");
	subscription.transactional = "off";
	subscription.batch_size = 10001;
	ok(ruststream_subscribe(db, &subscription) == RUSTSTREAM_REFUSED, "the batch size is limited");
	subscription.batch_size = 10;
	must(db, ruststream_subscribe(db, &subscription));
	(void) sql("UPDATE ruststream_subscription SET transactional = NULL");
	is(sql("SELECT transactional FROM ruststream_subscription"), "off", "SQL cannot reset it");

	ok(ruststream_worker_open(db, "b", ack_one, NULL, &worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "ruststream_worker_open_batch") != NULL,
	   "a single-row callback is refused for a batch subscription");
	must(db, ruststream_worker_open_batch(db, "b", ack_batch, NULL, &worker));
	ok(ruststream_worker_needs_transaction(worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "without batch_size") != NULL,
	   "a handler of batches has no transaction to write in");
	(void) sql("INSERT INTO leased (payload) VALUES ('a'), ('b')");
	ok(ruststream_worker_step(worker, &delivered) == RUSTSTREAM_OK && delivered,
	   "one step delivers a batch");
	is(sql("SELECT count(*) FROM leased"), "0", ".. of all its rows");
	ruststream_worker_close(worker);

	subscription.batch_size = 0;
	must(db, ruststream_subscribe(db, &subscription));
	ok(ruststream_worker_open_batch(db, "b", ack_batch, NULL, &worker) == RUSTSTREAM_REFUSED &&
		   strstr(ruststream_hint(db), "batch_size") != NULL,
	   "a batch callback is refused for a single-row subscription");
	ruststream_close(db);
}

/* A function of the sanitizer's allocator.  It is missing in builds without a sanitizer. */
extern size_t __sanitizer_get_current_allocated_bytes(void) __attribute__((weak));

static size_t
allocated(void)
{
	return __sanitizer_get_current_allocated_bytes != NULL
			   ? __sanitizer_get_current_allocated_bytes()
			   : mallinfo2().uordblks;
}

/* Return each possible outcome in turn, so that each is tested often. */
static ruststream_outcome
answer_by_id(ruststream_delivery *const *deliveries, size_t count, void *arg)
{
	int *calls = arg;

	for (size_t i = 0; i < count; i++)
	{
		ruststream_reason(deliveries[i], "why not");
		ruststream_answer(deliveries[i], (ruststream_outcome) ((size_t) *calls % 7));
	}
	return ++*calls % 5 == 0 ? RUSTSTREAM_FAIL : RUSTSTREAM_ACK;
}

/* Keep the queue's length constant, because a worker lists the rows that have come back. */
static void
refill_and_step(ruststream *db, ruststream_worker *worker)
{
	(void) sql("PRAGMA synchronous = off;"
			   "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 300)"
			   " INSERT INTO leased (payload) SELECT 'number ' || i FROM n"
			   " WHERE i > (SELECT count(*) FROM leased)");
	must(db, ruststream_worker_step(worker, NULL));
}

static void
test_batch_memory(void)
{
	ruststream *db = begin();
	const ruststream_subscription subscription = {
		.name = "b", .queue = "leased", .batch_size = 20, .transactional = "off", .retry_delay = 1};
	ruststream_worker *worker;
	size_t before;
	int calls = 0;

	must(db, ruststream_subscribe(db, &subscription));
	must(db, ruststream_worker_open_batch(db, "b", answer_by_id, &calls, &worker));
	/* A small cache for SQLite, so that it is full soon. */
	(void) sqlite3_exec(ruststream_connection(db), "PRAGMA cache_size = 10", NULL, NULL, NULL);
	for (int i = 0; i < 50; i++)
		refill_and_step(db, worker);
	before = allocated();
	/* Valgrind's allocator reports no size, and the first batches have shown it every outcome. */
	if (before > 0)
	{
		size_t after;

		for (int i = 50; i < 200; i++)
			refill_and_step(db, worker);
		after = allocated();
		ok(calls > 150 && after < before + 65536,
		   "memory does not grow with the number of batches");
		printf("# %zu bytes after 50 batches, %zu after 200\n", before, after);
	}
	ruststream_worker_close(worker);
	ruststream_close(db);
}

int
main(int argc, char **argv)
{
	if (argc != 2)
		return 2;
	directory = argv[1];
	(void) snprintf(path, sizeof(path), "%s/client test.db", directory);
	(void) snprintf(url, sizeof(url), "sqlite:%s", path);

	test_outcomes();
	test_misuse();
	test_long_handler();
	test_lost_lease("ack");
	test_lost_lease("retry");
	test_ended_row();
	test_failed_ack();
	test_deferred();
	test_busy();
	test_permanently_busy();
	test_snapshot("leased", true);
	test_snapshot("leased", false);
	test_snapshot("keyed", true);
	test_snapshot("keyed", false);
	test_transient_limit();
	test_refused_death();
	test_cancel_in_handler();
	test_separate_handle();
	test_left_open("leased");
	test_left_open("keyed");
	test_interrupt("leased");
	test_interrupt("keyed");
	test_interrupt_not_transactional();
	test_ignored_children();
	test_timeout();
	test_sql_timeout();
	test_threads();
	test_documented_stack();
	test_keys();
	test_order(true);
	test_order(false);
	test_busy_head();
	test_second_process();
	test_errors();
	test_batch_refusals();
	test_batch_memory();
	return done_testing();
}
