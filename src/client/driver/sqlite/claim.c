/*-------------------------------------------------------------------------
 *
 * claim.c
 *	  The SQLite driver: claims, the SQL functions that they use, and advisory keys.
 *
 * SQLite has no advisory locks, so the keys are in this process's memory.  Therefore only one
 * process may serve a database's advisory lock queues.  It locks the file <database>-ruststream.
 * The system releases that lock when the process ends, even in a crash.
 *
 * An ordinary search reads each row of a busy partition key that precedes the first free row.  A
 * search by keys finds the same row, but reads the first row of every key.  Either can be far
 * cheaper.  So after an expensive ordinary search, the next ones go by keys while that costs less.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/sqlite/internal.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sys/file.h>
#include <unistd.h>

/* A search by keys takes about this many steps of the virtual machine for each key. */
#define STEPS_PER_KEY 200

/* The least credit that is worth such a search, in steps. */
#define LEAST_CREDIT (20 * STEPS_PER_KEY)

/* Each such search uses credit, because an ordinary one may have become cheap again. */
#define CREDIT_DIVISOR 16

/* If a queue has too many keys for the credit, this many ordinary searches follow. */
#define HEAD_PAUSE 32

typedef struct rs_sqlite_key
{
	struct rs_sqlite_key *next;
	char text[];
} held_key;

/* Guards the list of sessions and their keys.  There are few, so it is held for microseconds. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static rs_sqlite_session *sessions;

/* ---------------------------------------------------------- advisory keys */

/* Return the position of a key in the session's list, or the list's end. */
static held_key **
find_key(rs_sqlite_session *session, const char *key)
{
	held_key **at = &session->keys;

	while (*at != NULL && strcmp((*at)->text, key) != 0)
		at = &(*at)->next;
	return at;
}

/* Find the session of this database that holds key (any session if NULL).  Needs the mutex. */
static const rs_sqlite_session *
find_session(const rs_sqlite_session *like, const char *key)
{
	for (rs_sqlite_session *one = sessions; one != NULL; one = one->next_with_keys)
	{
		if (one->file.st_dev == like->file.st_dev && one->file.st_ino == like->file.st_ino &&
			(key == NULL || *find_key(one, key) != NULL))
			return one;
	}
	return NULL;
}

/*
 * Take the lock file, and write our process id into it for the messages of other processes.  The
 * lock belongs to the open file, so it lasts until all sessions have closed their duplicates.
 */
static bool
take_lock_file(rs_sqlite_session *session, const char *path)
{
	const rs_sqlite_session *other = find_session(session, NULL);
	char name[8192];
	char pid[32] = "";
	int file;

	(void) snprintf(name, sizeof(name), "%s-ruststream", path);
	if (other != NULL)
		file = fcntl(other->lock_file, F_DUPFD_CLOEXEC, 0);
	else
		file = open(name, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
	if (file >= 0 && flock(file, LOCK_EX | LOCK_NB) == 0)
	{
		if (other == NULL && ftruncate(file, 0) == 0)
			(void) dprintf(file, "%ld\n", (long) getpid());
		session->lock_file = file;
		session->next_with_keys = sessions;
		sessions = session;
		return true;
	}
	if (errno == EWOULDBLOCK && read(file, pid, sizeof(pid) - 1) >= 0)
		rs_raise(&session->base, RUSTSTREAM_BUSY, "",
				 "Advisory locks exist only inside one process. Use one process with several "
				 "workers, or the lease form.",
				 "process %ld already serves the advisory lock queues of this file",
				 strtol(pid, NULL, 10));
	else
		rs_raise(&session->base, RUSTSTREAM_SYSTEM, "",
				 "The advisory lock form needs a lock file beside the database.",
				 "the lock file \"%.700s\" cannot be created: %s", name, strerror(errno));
	if (file >= 0)
		(void) close(file);
	return false;
}

bool
rs_sqlite_prepare_keys(rs_session *base)
{
	rs_sqlite_session *session = rs_sqlite_of(base);
	const char *path;

	if (session->has_keys)
		return true;
	path = sqlite3_db_filename(base->native, "main");
	if (stat(path, &session->file) != 0)
		return rs_raise(base, RUSTSTREAM_SYSTEM, "", NULL, "%s: %s", path, strerror(errno));
	if (session->file.st_nlink > 1)
		return rs_refuse(base,
						 "Remove its other hard links, because SQLite's journal and the lock file "
						 "depend on the name.",
						 "the database's file has more than one name");
	pthread_mutex_lock(&mutex);
	session->has_keys = take_lock_file(session, path);
	pthread_mutex_unlock(&mutex);
	return session->has_keys;
}

void
rs_sqlite_close_keys(rs_session *base)
{
	rs_sqlite_session *session = rs_sqlite_of(base);
	rs_sqlite_session **at = &sessions;

	if (!session->has_keys)
		return;
	while (session->keys != NULL)
		rs_sqlite_unlock_key(base, session->keys->text);
	pthread_mutex_lock(&mutex);
	while (*at != session)
	{
		assert(*at != NULL); /* a session with has_keys is in the list */
		at = &(*at)->next_with_keys;
	}
	*at = session->next_with_keys;
	(void) close(session->lock_file);
	pthread_mutex_unlock(&mutex);
}

/* A session cannot acquire a key that it already holds. */
bool
rs_sqlite_lock_key(rs_session *base, const char *key, bool *locked)
{
	held_key *mine;

	*locked = false;
	if (!rs_sqlite_prepare_keys(base))
		return false;
	mine = calloc(1, sizeof(held_key) + strlen(key) + 1);
	if (mine == NULL)
		return rs_out_of_memory(base->error);
	memcpy(mine->text, key, strlen(key));
	pthread_mutex_lock(&mutex);
	*locked = find_session(rs_sqlite_of(base), key) == NULL;
	if (*locked)
		*find_key(rs_sqlite_of(base), key) = mine;
	else
		free(mine);
	pthread_mutex_unlock(&mutex);
	return true;
}

void
rs_sqlite_unlock_key(rs_session *base, const char *key)
{
	held_key **at = find_key(rs_sqlite_of(base), key);
	held_key *gone = *at;

	pthread_mutex_lock(&mutex);
	if (gone != NULL)
		*at = gone->next;
	pthread_mutex_unlock(&mutex);
	free(gone);
}

/* Only the session itself changes its list, so it can read it without the mutex. */
bool
rs_sqlite_key_is_held(rs_session *base, const char *key)
{
	return *find_key(rs_sqlite_of(base), key) != NULL;
}

/* ---------------------------------------- functions of statement_sqlite.c */

static void
is_skipped(sqlite3_context *context, int count, sqlite3_value **values)
{
	rs_value id = rs_sqlite_value(values[0]);

	(void) count;
	sqlite3_result_int(context, rs_is_skipped(sqlite3_user_data(context), &id));
}

static void
skipped_id(sqlite3_context *context, int count, sqlite3_value **values)
{
	const rs_value *id = rs_skipped(sqlite3_user_data(context), sqlite3_value_int(values[0]));

	(void) count;
	if (id == NULL)
		sqlite3_result_null(context);
	else if (id->kind == RS_INTEGER)
		sqlite3_result_int64(context, id->integer);
	else if (id->kind == RS_REAL)
		sqlite3_result_double(context, id->real);
	else if (id->kind == RS_TEXT)
		sqlite3_result_text(context, id->text, (int) id->length, SQLITE_TRANSIENT);
	else
		sqlite3_result_blob(context, id->text, (int) id->length, SQLITE_TRANSIENT);
}

/* Return to SQL whether any session holds the key.  As in lock_key, a zero byte ends the key. */
static void
return_is_held(sqlite3_context *context, const char *key)
{
	pthread_mutex_lock(&mutex);
	sqlite3_result_int(context,
					   key != NULL && find_session(sqlite3_user_data(context), key) != NULL);
	pthread_mutex_unlock(&mutex);
}

static void
key_is_held(sqlite3_context *context, int count, sqlite3_value **values)
{
	(void) count;
	return_is_held(context, (const char *) sqlite3_value_text(values[0]));
}

/* If memory is exhausted, report the key as free.  The claim must still lock it afterwards. */
static void
partition_is_held(sqlite3_context *context, int count, sqlite3_value **values)
{
	const rs_table *table = ((const rs_session *) sqlite3_user_data(context))->table;
	const unsigned char *text = sqlite3_value_text(values[0]);
	char *key = NULL;

	(void) count;
	if (text != NULL && table != NULL)
		key = sqlite3_mprintf(RS_PARTITION_LOCK, table->schema, table->name, text);
	return_is_held(context, key);
	sqlite3_free(key);
}

static void
lease(sqlite3_context *context, int count, sqlite3_value **values)
{
	rs_sqlite_session *session = sqlite3_user_data(context);

	(void) count;
	session->had_lease = sqlite3_value_type(values[0]) != SQLITE_NULL;
	sqlite3_result_value(context, values[1]);
}

static void
had_lease(sqlite3_context *context, int count, sqlite3_value **values)
{
	const rs_sqlite_session *session = sqlite3_user_data(context);

	(void) count;
	(void) values;
	sqlite3_result_int(context, session->had_lease);
}

static bool
register_function(rs_session *base, const char *name, int arguments,
				  void (*call)(sqlite3_context *, int, sqlite3_value **))
{
	return sqlite3_create_function(base->native, name, arguments, SQLITE_UTF8 | SQLITE_DIRECTONLY,
								   base, call, NULL, NULL) == SQLITE_OK;
}

bool
rs_sqlite_register_claims(rs_session *base)
{
	return register_function(base, "ruststream_is_skipped", 1, is_skipped) &&
		   register_function(base, "ruststream_skipped_id", 1, skipped_id) &&
		   register_function(base, "ruststream_key_is_held", 1, key_is_held) &&
		   register_function(base, "ruststream_partition_is_held", 1, partition_is_held) &&
		   register_function(base, "ruststream_lease", 2, lease) &&
		   register_function(base, "ruststream_had_lease", 0, had_lease);
}

/* ----------------------------------------------------------------- claims */

/* Do the same as find_row with a search by keys.  Clear *is_complete if there are too many keys. */
static bool
find_by_keys(rs_binding *with, rs_operation operation, rs_rows *rows, bool *is_complete)
{
	rs_plan *plan = with->plan;
	rs_rows best = {.arena = rows->arena};
	int limit = plan->head_credit / STEPS_PER_KEY;

	with->value[RS_PARAM_LIMIT] = rs_integer(limit);
	if (!rs_run(with, RS_OP_BEST_HEAD, &best))
		return false;
	*is_complete = best.row[0][0].integer < limit;
	plan->head_credit -= rs_sqlite_of(with->session)->steps / CREDIT_DIVISOR;
	with->value[RS_PARAM_ID] = best.row[0][1];
	return rs_run(with,
				  operation == RS_OP_CLAIM_ROW ? RS_OP_CLAIM_ORDERING_GROUP_ROW : RS_OP_FIND_TASK,
				  rows);
}

/* Run RS_OP_CLAIM_ROW or RS_OP_CANDIDATES, or find the same row more cheaply.  rows may get one. */
static bool
find_row(rs_binding *with, rs_operation operation, rs_rows *rows)
{
	rs_plan *plan = with->plan;
	bool is_complete;

	if (plan->head_pause > 0)
		plan->head_pause--;
	else if (plan->head_credit >= LEAST_CREDIT)
	{
		if (!find_by_keys(with, operation, rows, &is_complete))
			return false;
		if (is_complete)
			return true;
		plan->head_pause = HEAD_PAUSE;
	}
	if (!rs_run_one(with, operation, 0, rows))
		return false;
	rs_sqlite_note_search(with->session);
	if (plan->index[RS_INDEX_HEAD] != NULL && rs_count_statements(with, RS_OP_BEST_HEAD) > 0 &&
		!plan->table.coalescing)
		plan->head_credit = rs_sqlite_of(with->session)->steps;
	return true;
}

/*
 * Fail if a row is due although a claim has leased none.  A trigger has then skipped the UPDATE,
 * and would do so for each later claim.  The write lock and the bound time exclude other causes.
 */
static bool
check_none_is_due(rs_binding *with, rs_arena *arena)
{
	if (!find_row(with, RS_OP_CANDIDATES, &(rs_rows){.arena = arena}))
		return false;
	return with->session->found == 0 || rs_fail_skipped_lease(with->session);
}

/*
 * Each statement finds one row, and skips rows already found.  Without batches, one candidate is
 * enough, because the statement skips held advisory keys, and no other process can lock a key.
 * To read ahead, a second statement finds the others, so that busy keys are not read for each one.
 */
bool
rs_sqlite_search(rs_binding *with, int limit, rs_rows *rows)
{
	bool leases = with->plan->form == RS_FORM_LEASE && !with->plan->table.coalescing;

	if (with->session->only_looks && !rs_sqlite_check_file_if_due(with->session))
		return false;
	if (!rs_sqlite_skip_delays(with))
		return false;
	if (with->session->only_looks)
		return find_row(with, RS_OP_CANDIDATES, rows);
	do
	{
		if (!leases)
			with->session->passed = *rows;
		if (!find_row(with, leases ? RS_OP_CLAIM_ROW : RS_OP_CANDIDATES, rows))
			return false;
		if (with->session->reads_ahead && with->session->found > 0)
		{
			with->session->passed = *rows;
			with->value[RS_PARAM_LIMIT] = rs_integer(limit - 1);
			return rs_run(with, RS_OP_MORE_CANDIDATES, rows);
		}
	} while (with->session->found > 0 && --limit > 0 &&
			 (leases || with->plan->subscription.batch_size > 0));
	if (leases && rows->count == 0)
		return check_none_is_due(with, rows->arena);
	return true;
}
