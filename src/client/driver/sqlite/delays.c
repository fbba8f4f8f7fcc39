/*-------------------------------------------------------------------------
 *
 * delays.c
 *	  The SQLite driver: let searches begin after the priorities that have only delayed rows.
 *
 * A search visits each priority until it finds a due row.  After an expensive search, the session
 * therefore remembers the last of the delayed priorities, and the earliest time of their rows.
 * Searches begin after that priority only while no row before it can be due, so the order is exact:
 *
 * - The memory ends at that earliest time, and with any commit of another connection.
 * - The update hook lists the rows of the queue that our own connection writes, also in handlers
 *	 and triggers.  The next search first reads their times.
 * - The hook misses tables WITHOUT ROWID, and the application can replace it.  Each delivery writes
 *	 its row, so the memory ends if the connection has written and the hook has listed no row.
 * - A rollback can bring back a due row, so it ends what its transaction has learned.
 *
 *-------------------------------------------------------------------------
 */
#include "client/driver/priority_walk.h"
#include "client/driver/sqlite/internal.h"

/* A search of more steps of the virtual machine is expensive.  An ordinary one has about 200. */
#define EXPENSIVE_SEARCH 600

/* Searching fewer priorities is as cheap as checking the memory. */
#define LEAST_PRIORITIES 4

static void
note_write(void *arg, int action, const char *database, const char *table, sqlite3_int64 rowid)
{
	rs_sqlite_delays *delays = arg;

	(void) action;
	if (delays->last.kind == RS_NULL || strcmp(database, "main") != 0 ||
		sqlite3_strnicmp(table, delays->table, sizeof(delays->table) - 1) != 0)
		return;
	if (delays->written_count > 0 && delays->written[delays->written_count - 1] == rowid)
		return;
	if (delays->written_count < RS_COUNT_OF(delays->written))
		delays->written[delays->written_count++] = rowid;
}

static void
forget_delays(rs_sqlite_delays *delays)
{
	delays->last = RS_VALUE_NULL;
	delays->written_count = 0;
	delays->is_uncommitted = false;
	delays->needs_walk = true;
}

void
rs_sqlite_register_delays(rs_session *base)
{
	forget_delays(&rs_sqlite_of(base)->delays);
	(void) sqlite3_update_hook(base->native, note_write, &rs_sqlite_of(base)->delays);
}

void
rs_sqlite_roll_back_delays(rs_session *base)
{
	if (rs_sqlite_of(base)->delays.is_uncommitted)
		forget_delays(&rs_sqlite_of(base)->delays);
}

void
rs_sqlite_note_search(rs_session *base)
{
	rs_sqlite_session *session = rs_sqlite_of(base);

	session->delays.needs_walk |= session->steps > EXPENSIVE_SEARCH;
}

/* Statements compare milliseconds, so a row may count as due that much earlier. */
static bool
may_be_due(const rs_binding *with, int64_t time)
{
	return time <= with->now + RS_MILLISECOND;
}

/* Return true if the hook has listed all rows that our connection has written to the queue. */
static bool
has_listed_writes(const rs_session *base, const rs_sqlite_delays *delays)
{
	if (delays->written_count == 0)
		return sqlite3_total_changes(base->native) == delays->total_changes;
	return delays->written_count < RS_COUNT_OF(delays->written);
}

/* Lower the earliest time to those of the listed rows that have one of the delayed priorities. */
static bool
read_written_rows(rs_binding with, rs_sqlite_delays *delays)
{
	with.value[RS_PARAM_PRIORITY] = delays->last;
	while (delays->written_count > 0)
	{
		with.value[RS_PARAM_ID] = rs_integer(delays->written[delays->written_count - 1]);
		if (!rs_run(&with, RS_OP_NEW_DELAYS, NULL))
			return false;
		if (with.session->found > 0)
			delays->due = MIN(delays->due, with.session->number);
		delays->written_count--;
	}
	return true;
}

/* Forget the delayed priorities if one of them may have a due row now. */
static bool
check_delays(rs_binding *with, rs_sqlite_delays *delays)
{
	rs_session *base = with->session;
	bool is_current;

	/* Read this before any row, so that the next check notices a commit in between. */
	if (!rs_execute(base, NULL, "PRAGMA data_version", NULL, 0))
		return false;
	is_current = delays->last.kind != RS_NULL && with->plan->has_sqlite_delays &&
				 base->number == delays->data_version && has_listed_writes(base, delays);
	delays->data_version = base->number;
	delays->total_changes = sqlite3_total_changes(base->native);
	if (is_current && !read_written_rows(*with, delays))
		return false;
	if (!is_current || may_be_due(with, delays->due))
		forget_delays(delays);
	return true;
}

/* Extend the memory up to the next priority that has a due row, or that is no number. */
static bool
walk_priorities(rs_binding with, rs_sqlite_delays *delays)
{
	bool is_new = delays->last.kind == RS_NULL;
	rs_priority_walk walk = {.priority = delays->last};
	int passed = 0;
	bool done;

	if (is_new)
		delays->due = INT64_MAX;
	while ((done = rs_next_priority(&with, &walk)) && !walk.is_over &&
		   !may_be_due(&with, walk.due) &&
		   (walk.priority.kind == RS_INTEGER || walk.priority.kind == RS_REAL))
	{
		delays->last = (rs_value){.kind = walk.priority.kind,
								  .integer = walk.priority.integer,
								  .real = walk.priority.real};
		delays->due = MIN(delays->due, walk.due);
		passed++;
	}
	rs_end_walk(&walk);
	if (is_new && passed < LEAST_PRIORITIES)
		delays->last = RS_VALUE_NULL;
	(void) snprintf(delays->table, sizeof(delays->table), "%s", with.plan->table.name);
	with.plan->has_sqlite_delays = true;
	delays->is_uncommitted |= passed > 0 && sqlite3_get_autocommit(with.session->native) == 0;
	delays->needs_walk = false;
	return done;
}

/* Set :lower_bound_priority to the last delayed priority, or to NULL if searches pass none. */
bool
rs_sqlite_skip_delays(rs_binding *with)
{
	rs_sqlite_delays *delays = &rs_sqlite_of(with->session)->delays;

	with->value[RS_PARAM_LOWER_BOUND_PRIORITY] = RS_VALUE_NULL;
	if (delays->last.kind == RS_NULL && !delays->needs_walk)
		return true;
	/* A FIFO group has only one row that can be claimed. */
	if (with->plan->table.fifo || with->plan->table.column[RS_ROLE_PRIORITY] == NULL ||
		with->plan->table.column[RS_ROLE_RETRY_AFTER] == NULL)
		return true;
	if (!rs_bind_now(with) || !check_delays(with, delays))
		return false;
	if (delays->needs_walk && !walk_priorities(*with, delays))
		return false;
	with->value[RS_PARAM_LOWER_BOUND_PRIORITY] = delays->last;
	return true;
}
