/*-------------------------------------------------------------------------
 *
 * drain_session.c
 *	  Remove anything that a handler has left in the session of a caller of drain,
 *	  but keep the caller's own state: locks, cursors, prepared statements,
 *	  temporary tables and settings.
 *
 * Twin: src/sql/plain/delivery/base/reset.sql
 * Twin: src/sql/plain/delivery/base/temporary.sql
 *
 *-------------------------------------------------------------------------
 */
#include "postgres.h"

#include "backend/api/drain/drain.h"
#include "backend/compat.h"
#include "backend/delivery/delivery.h"
#include "backend/utility.h"

#include "access/xact.h"
#include "catalog/dependency.h"
#include "commands/async.h"
#include "commands/prepare.h"
#include "commands/sequence.h"
#include "lib/stringinfo.h"
#include "miscadmin.h"
#include "storage/lock.h"
#include "storage/proc.h"
#include "utils/builtins.h"
#include "utils/guc.h"
#include "utils/guc_tables.h"
#include "utils/memutils.h"
#include "utils/portal.h"
#include "utils/plancache.h"
#include "utils/snapmgr.h"

/* --------------------------------------------------------------- advisory locks */

/* An advisory lock that this backend holds, at session level or at transaction level. */
typedef struct HeldLock
{
	LOCKTAG tag;
	LOCKMASK modes;
} HeldLock;

typedef struct HeldLocks
{
	int count;
	HeldLock *lock;
} HeldLocks;

/* The locks of the caller, and the locks of a claim whose deliveries share a commit. */
static HeldLocks callers_locks;
static HeldLocks claims_locks;

/*
 * Read the advisory locks of this backend, in the current context.
 *
 * The view pg_locks would lock every partition of the server's lock table.  Each
 * backend has lists of its own locks, one per partition.  Only the backend itself
 * adds advisory locks to them, so an empty list needs no lock.
 */
static HeldLocks
read_locks(void)
{
	HeldLocks held = {0};
	int size = 0;

	for (int partition = 0; partition < NUM_LOCK_PARTITIONS; partition++)
	{
		LWLock *lock = LockHashPartitionLockByIndex(partition);
		PROCLOCK *entry;

		if (!rs_first_own_lock(partition))
			continue;
		LWLockAcquire(lock, LW_SHARED);
		for (entry = rs_first_own_lock(partition); entry != NULL;
			 entry = rs_next_own_lock(partition, entry))
		{
			if (entry->holdMask == 0 || entry->tag.myLock->tag.locktag_type != LOCKTAG_ADVISORY)
				continue;
			if (held.count == size)
			{
				size = Max(8, size * 2);
				if (held.lock == NULL)
					held.lock = palloc(sizeof(HeldLock) * size);
				else
					held.lock = repalloc(held.lock, sizeof(HeldLock) * size);
			}
			held.lock[held.count++] =
				(HeldLock){.tag = entry->tag.myLock->tag, .modes = entry->holdMask};
		}
		LWLockRelease(lock);
	}
	return held;
}

/*
 * Find a lock in the list by its tag, and return its modes, or 0.  Locks keep their order between
 * two calls of read_locks, so start the search at the expected position, "near".
 */
static LOCKMASK
modes_among(const HeldLocks *locks, const LOCKTAG *tag, int near)
{
	for (int i = 0; i < locks->count; i++)
	{
		const HeldLock *lock = &locks->lock[(near + i) % locks->count];

		if (memcmp(&lock->tag, tag, sizeof(LOCKTAG)) == 0)
			return lock->modes;
	}
	return 0;
}

/* Release the session's locks that the caller did not have. */
static void
release_locks(void)
{
	HeldLocks held = read_locks();

	for (int i = 0; i < held.count; i++)
	{
		const LOCKTAG *tag = &held.lock[i].tag;
		LOCKMASK left = held.lock[i].modes & ~modes_among(&callers_locks, tag, i);

		for (LOCKMODE mode = 1; mode <= MaxLockMode; mode++)
		{
			/* A session can hold a lock several times. */
			while ((left & LOCKBIT_ON(mode)) != 0 && rs_lock_held_by_me(tag, mode))
				LockRelease(tag, mode, true);
		}
	}
}

/* ------------------------------------------------------- state of the session */

/*
 * This query lists the session's prepared statements, cursors, LISTEN channels and temporary
 * objects, which can all outlast a commit.  It runs before the first delivery and again after
 * deliveries.  Anything new was left by a handler.  The query takes longer than a delivery, so it
 * runs only if may_have_left is set.
 */
#define CURSORS "SELECT 'cursor', c.name, 0, 0 FROM pg_catalog.pg_cursors AS c"

static const char cursors_text[] = CURSORS;
static const char session_state_text[] =
	"SELECT 'prepared', p.name, 0, 0 FROM pg_catalog.pg_prepared_statements AS p "
	"UNION ALL " CURSORS
	" UNION ALL SELECT 'channel', l, 0, 0 FROM pg_catalog.pg_listening_channels() AS l "
	"UNION ALL SELECT 'object', '', d.classid::pg_catalog.int8, d.objid::pg_catalog.int8 "
	"FROM pg_catalog.pg_depend AS d "
	"WHERE d.refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass "
	"AND d.refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() "
	"AND NOT EXISTS (SELECT 1 FROM pg_catalog.pg_depend AS i "
	"WHERE i.classid OPERATOR(pg_catalog.=) d.classid "
	"AND i.objid OPERATOR(pg_catalog.=) d.objid AND i.objsubid OPERATOR(pg_catalog.=) 0 "
	"AND i.deptype OPERATOR(pg_catalog.=) 'i')";

#define STATE_COLUMNS 4

/*
 * True if the delivery may have left something in the session.  Set by commands
 * that create such state, and before the commit of a transaction that has used
 * temporary objects.  Always set for procedures, because they can commit themselves.
 */
static bool may_have_left = false;

/* The result of the query before the first delivery, each row as one text. */
static List *callers_state;

/* True if currval and lastval stay.  PostgreSQL can discard them only all together. */
static bool keeps_sequences;

/* The queries, prepared once per backend. */
static SPIPlanPtr cursors_plan;
static SPIPlanPtr session_state_plan;

static void
note_command(Node *command, ProcessUtilityContext context, RsUtilityCall *call)
{
	switch (nodeTag(command))
	{
		case T_PrepareStmt:
		case T_DeclareCursorStmt:
		case T_ListenStmt:
			may_have_left = true;
			break;
		default:
			break;
	}
	rs_utility_continue(call);
}

/* A row of the query: its columns, and all of them as one text. */
typedef struct StateRow
{
	char *columns[STATE_COLUMNS];
	char *key;
} StateRow;

/* Copy the rows of a result to the current memory context. */
static StateRow *
take_rows(int count)
{
	StateRow *rows = palloc(sizeof(StateRow) * Max(count, 1));

	Assert(SPI_tuptable->tupdesc->natts == STATE_COLUMNS);

	for (int i = 0; i < count; i++)
	{
		StringInfoData key;

		initStringInfo(&key);
		for (int n = 0; n < STATE_COLUMNS; n++)
		{
			char *column = SPI_getvalue(SPI_tuptable->vals[i], SPI_tuptable->tupdesc, n + 1);

			rows[i].columns[n] = column;
			appendStringInfo(&key, "%s|", column ? column : "");
		}
		rows[i].key = key.data;
	}
	SPI_freetuptable(SPI_tuptable);
	return rows;
}

/* Read the session's state, or part of it. */
static StateRow *
read_rows(SPIPlanPtr *plan, const char *text, int *count)
{
	MemoryContext save_context = CurrentMemoryContext;
	int rc;

	PushActiveSnapshot(GetTransactionSnapshot());
	if (*plan == NULL)
	{
		SPIPlanPtr prepared = SPI_prepare(text, 0, NULL);

		if (prepared == NULL || SPI_keepplan(prepared) != 0)
			elog(ERROR, "could not prepare the query of the session's state: %s",
				 SPI_result_code_string(SPI_result));
		*plan = prepared;
	}
	rc = SPI_execute_plan(*plan, NULL, NULL, false, 0);
	PopActiveSnapshot();
	/* SPI has switched to its own memory context. */
	MemoryContextSwitchTo(save_context);
	if (rc != SPI_OK_SELECT)
		elog(ERROR, "could not read the session's state: %s", SPI_result_code_string(rc));
	*count = (int) SPI_processed;
	return take_rows(*count);
}

void
rs_drain_remember_session(MemoryContext context, bool keeps_currval)
{
	int count;
	StateRow *rows = read_rows(&session_state_plan, session_state_text, &count);
	MemoryContext save = MemoryContextSwitchTo(context);

	callers_state = NIL;
	for (int i = 0; i < count; i++)
		callers_state = lappend(callers_state, pstrdup(rows[i].key));
	callers_locks = read_locks();
	claims_locks = (HeldLocks){0};
	MemoryContextSwitchTo(save);
	may_have_left = false;
	keeps_sequences = keeps_currval;
	rs_utility_wrap(note_command);
}

static bool
is_callers(const char *key)
{
	ListCell *cell;

	foreach (cell, callers_state)
	{
		if (strcmp(lfirst(cell), key) == 0)
			return true;
	}
	return false;
}

static void
drop_cursor(char **columns)
{
	Portal portal = GetPortalByName(columns[1]);

	if (PortalIsValid(portal))
		PortalDrop(portal, false);
}

/* Drop the handler's cursors WITH HOLD before a commit.  The commit closes other cursors. */
void
rs_drain_drop_cursors(void)
{
	int count;
	StateRow *cursors;

	if ((MyXactFlags & XACT_FLAGS_ACCESSEDTEMPNAMESPACE) != 0)
		may_have_left = true;
	if (!may_have_left)
		return;
	cursors = read_rows(&cursors_plan, cursors_text, &count);
	for (int i = 0; i < count; i++)
	{
		if (!is_callers(cursors[i].key))
			drop_cursor(cursors[i].columns);
	}
}

/* Remove one object.  The objects in the temporary schema are removed together at the end. */
static void
remove_from_session(char **columns, ObjectAddresses *temporary)
{
	if (strcmp(columns[0], "prepared") == 0)
		DropPreparedStatement(columns[1], false);
	else if (strcmp(columns[0], "cursor") == 0)
		drop_cursor(columns);
	else if (strcmp(columns[0], "channel") == 0)
		Async_Unlisten(columns[1]);
	else
	{
		ObjectAddress address = {(Oid) strtoul(columns[2], NULL, 10),
								 (Oid) strtoul(columns[3], NULL, 10), 0};

		add_exact_object_address(&address, temporary);
	}
}

static void
remove_what_was_left(void)
{
	int count;
	StateRow *state = read_rows(&session_state_plan, session_state_text, &count);
	ObjectAddresses *temporary = new_object_addresses();

	for (int i = 0; i < count; i++)
	{
		if (!is_callers(state[i].key))
			remove_from_session(state[i].columns, temporary);
	}
	PushActiveSnapshot(GetTransactionSnapshot());
	performMultipleDeletions(temporary, DROP_CASCADE,
							 PERFORM_DELETION_INTERNAL | PERFORM_DELETION_QUIETLY);
	PopActiveSnapshot();
	free_object_addresses(temporary);
	/* If we have dropped a table, the handler's plans may still refer to its row type. */
	if (TransactionIdIsValid(GetTopTransactionIdIfAny()))
		ResetPlanCache();
	/* The next transaction must start without a snapshot. */
	SPI_commit();
}

/*
 * Discard the handler's currval.  Return true if the handler has left nothing else, so that the
 * next delivery can use the same transaction.  Otherwise, the transaction must end first.
 *
 * A lock at transaction level also counts, because it looks like one at session level.
 */
bool
rs_drain_clean_within(void)
{
	HeldLocks held = read_locks();

	if (!keeps_sequences)
		ResetSequenceCaches();
	if (may_have_left || (MyXactFlags & XACT_FLAGS_ACCESSEDTEMPNAMESPACE) != 0)
		return false;
	for (int i = 0; i < held.count; i++)
	{
		const HeldLock *lock = &held.lock[i];

		if ((lock->modes & ~modes_among(&callers_locks, &lock->tag, i) &
			 ~modes_among(&claims_locks, &lock->tag, i)) != 0)
			return false;
	}
	return true;
}

void
rs_drain_remember_claimed(MemoryContext context)
{
	MemoryContext save = MemoryContextSwitchTo(context);

	claims_locks = read_locks();
	MemoryContextSwitchTo(save);
}

/* Remove the handler's state from the caller's session, but keep the caller's own state. */
void
rs_drain_clean(void)
{
	release_locks();
	if (!keeps_sequences)
		ResetSequenceCaches();
	claims_locks = (HeldLocks){0};
	if (may_have_left)
		remove_what_was_left();
	may_have_left = false;
}

/* ----------------------------------------------------------------- settings */

/*
 * The settings of the caller's session before a procedure that may SET and COMMIT, as
 * pairs of a name and a value.
 */
static List *callers_settings;
static Oid callers_session_user;

/*
 * Return the settings that a session can change and RESET ALL would reset.  The result is a list
 * of (name, value) pairs in the current context.  Do not use pg_settings, because that view omits
 * custom settings that no library has defined ("my.own").
 */
static List *
read_settings(void)
{
	List *settings = NIL;
	int count;
	struct config_generic **variables = rs_guc_variables(&count);

	for (int i = 0; i < count; i++)
	{
		const char *value;

		if (variables[i]->context < PGC_SUSET || (variables[i]->flags & GUC_NO_RESET_ALL) != 0)
			continue;
		/*
		 * Skip settings that this role cannot change, and has not changed.  A
		 * procedural language defines such settings when its first handler runs.
		 */
		if (variables[i]->context == PGC_SUSET && variables[i]->source < PGC_S_SESSION &&
			!superuser())
			continue;
		value = GetConfigOption(variables[i]->name, true, false);
		settings =
			lappend(settings, list_make2(pstrdup(variables[i]->name), pstrdup(value ? value : "")));
	}
	return settings;
}

/* Return the caller's value.  Return false if the handler has created the setting. */
static bool
callers_setting(const char *name, const char **value)
{
	ListCell *cell;

	foreach (cell, callers_settings)
	{
		if (strcmp(linitial(lfirst(cell)), name) == 0)
		{
			*value = lsecond(lfirst(cell));
			return true;
		}
	}
	*value = NULL;
	return false;
}

/* SET the value, or RESET if there is none. */
static void
set_for_session(const char *name, const char *value)
{
	(void) set_config_option(name, value, superuser() ? PGC_SUSET : PGC_USERSET, PGC_S_SESSION,
							 GUC_ACTION_SET, true, 0, false);
}

void
rs_drain_restore_settings(void)
{
	List *settings;
	ListCell *cell;

	/* Restore the role first, so that the following statements have the caller's privileges. */
	if (GetSessionUserId() != callers_session_user)
		set_for_session("session_authorization", GetUserNameFromId(callers_session_user, false));
	set_for_session("role", "none");

	settings = read_settings();
	foreach (cell, settings)
	{
		const char *now = lsecond(lfirst(cell));
		const char *before;

		if (!callers_setting(linitial(lfirst(cell)), &before) || strcmp(before, now) != 0)
			set_for_session(linitial(lfirst(cell)), before);
	}
	SPI_commit();
}

void
rs_drain_remember_settings(void)
{
	may_have_left = true;
	callers_session_user = GetSessionUserId();
	callers_settings = read_settings();
}
