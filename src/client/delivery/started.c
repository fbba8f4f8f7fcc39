/*-------------------------------------------------------------------------
 *
 * started.c
 *	  List the tasks that shared transactions have started, but have not committed.
 *
 * After a rollback or a crash, these tasks must run singly, even if more urgent ones come first.
 * The database cannot tell which they are, because it has undone their claims.  So a worker adds
 * each task to a file beside the database before it calls the handler, and removes the
 * transaction's tasks after the commit.
 *
 * The file has one hash per task, oldest first, and then a zero.  It never shrinks, and is never
 * flushed: it must outlast a process, but a loss of power can undo a single claim too.  A wrong
 * entry only makes a task run singly.
 *
 * A worker locks the file from the start of its transaction until after the commit.  It never waits
 * for that lock, because it has the database's write lock then.
 *
 *-------------------------------------------------------------------------
 */
#include "client/delivery/delivery.h"

#include <errno.h>
#include <sys/file.h>
#include <unistd.h>

#define SUFFIX "-ruststream-started"

/* Return a hash of the row's queue, id and attempt.  It is never zero. */
static uint64_t
hash_of(const rs_row *row)
{
	uint64_t hash = rs_hash_of_attempt(row);

	for (const char *at = row->worker->plan.table.name; *at != '\0'; at++)
		hash = hash * 1000003 + (unsigned char) *at;
	return hash | UINT64_C(1) << 63;
}

static bool
contains(const uint64_t *hashes, int64_t count, uint64_t hash)
{
	for (int64_t i = 0; i < count; i++)
	{
		if (hashes[i] == hash)
			return true;
	}
	return false;
}

/* Write the entries from number "first" on, and the zero that ends the list. */
static bool
write_from(rs_started *list, int first)
{
	size_t size = sizeof(uint64_t) * (size_t) (list->count - first + 1);

	assert(first <= list->count && list->count <= RS_MAX_STARTED);
	list->hashes[list->count] = 0;
	return pwrite(list->file, &list->hashes[first], size, (off_t) sizeof(uint64_t) * first) ==
		   (ssize_t) size;
}

/* Open the file.  If that fails, report the reason, but only once in a row. */
bool
rs_open_started(ruststream_worker *worker)
{
	rs_started *list = &worker->sharing.started;
	rs_session *session = worker->handle->session;

	list->file = session->driver->open_beside(session, SUFFIX);
	if (list->file < 0 && !list->is_unavailable)
		rs_notice(&worker->handle->notices,
				  "subscription \"%s\": tasks cannot share commits, because the worker cannot open"
				  " the file \"%s" SUFFIX "\": %s",
				  worker->name, session->url->database, strerror(errno));
	list->is_unavailable = list->file < 0;
	return list->file >= 0;
}

/*
 * Lock and read the open file.  Return false if another worker still has the lock, or on error.
 *
 * Remove the tasks that this worker has since delivered singly.  Other entries can stay forever,
 * for example that of a cancelled task, so also remove the oldest ones if there is no more room.
 */
bool
rs_read_started(rs_started *list)
{
	int64_t singles = MIN(list->single_count, RS_MAX_SHARED);
	int stored = 0;
	ssize_t size;

	if (flock(list->file, LOCK_EX | LOCK_NB) != 0)
		return false;
	size = pread(list->file, list->hashes, sizeof(uint64_t) * RS_MAX_STARTED, 0);
	if (size < 0)
		return false;
	while (stored < size / (ssize_t) sizeof(uint64_t) && list->hashes[stored] != 0)
		stored++;

	list->count = 0;
	for (int i = MAX(stored - (RS_MAX_STARTED - RS_MAX_SHARED), 0); i < stored; i++)
	{
		if (!contains(list->singles, singles, list->hashes[i]))
			list->hashes[list->count++] = list->hashes[i];
	}
	list->single_count = 0;
	list->earlier_count = list->count;
	return list->count == stored || write_from(list, 0);
}

/* Add a task.  Return false if an earlier transaction has already started it, or on error. */
bool
rs_add_started(rs_started *list, const rs_row *row)
{
	uint64_t hash = hash_of(row);

	if (contains(list->hashes, list->earlier_count, hash))
		return false;
	list->hashes[list->count++] = hash;
	return write_from(list, list->count - 1);
}

/* Remove the tasks that were added since rs_read_started, because they have committed. */
void
rs_commit_started(rs_started *list)
{
	list->count = list->earlier_count;
	(void) write_from(list, list->count);
}

void
rs_close_started(rs_started *list)
{
	/* Closing is not enough if another thread has forked in the meantime. */
	(void) flock(list->file, LOCK_UN);
	(void) close(list->file);
}

/* Let the next rs_read_started remove a task that has run singly.  SQLite may reuse its id. */
void
rs_forget_started(rs_started *list, const rs_row *row)
{
	list->singles[list->single_count++ % RS_MAX_SHARED] = hash_of(row);
}
