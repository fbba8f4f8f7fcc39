/*
 * The tables of ruststream.on_change and ruststream.derive.  derive/change/run.h explains how they work together.
 *
 * The C code numbers their columns, so keep their order.
 */

-- A table that a subscription follows.
CREATE TABLE ruststream_internal.source (
	-- A definition that records other columns gets a new id.
	id integer PRIMARY KEY DEFAULT ruststream_internal.next_id(),
	subscription_id integer NOT NULL,
	relation regclass NOT NULL,
	key_query text, -- NULL: the recorded columns are the key, unless is_traced
	recorded name[] NOT NULL, -- the columns of the key, or those that key_query or the traced mappings read
	recorded_numbers smallint[] NOT NULL, -- the same by number, which follows renames, but is not valid in a copy
	watched name[], -- NULL: every column
	watched_numbers smallint[],
	is_traced boolean NOT NULL, -- it belongs to a derived table, whose view says how its rows lead to keys
	partitions oid[] NOT NULL DEFAULT '{}', -- the tables that held its rows when we last looked
	fingerprint jsonb, -- what else we saw in the catalog then
	backfill boolean NOT NULL,
	key_types regtype[], -- what key_query returned when it was given
	UNIQUE (subscription_id, relation)
);

-- A table that a subscription keeps equal to a view.
CREATE TABLE ruststream_internal.derived (
	subscription_id integer PRIMARY KEY,
	target regclass UNIQUE, -- NULL: a restored materialized view that is known only by name (see matview.sql)
	view regclass, -- the target, if that is a materialized view; NULL: it was dropped
	key name[] NOT NULL,
	reset name[] NOT NULL,
	columns name[] NOT NULL, -- those of the view
	numbers smallint[], -- their numbers in the target; NULL: not known, as in a copy
	run_key name[] NOT NULL, -- the columns of the key that runs get; a run replaces all rows with these values
	consistent boolean NOT NULL,
	refresh_interval interval, -- NULL: the default, and the view must have no input that we cannot watch
	deltas boolean, -- as given; NULL: the call and the workers choose
	has_deltas boolean NOT NULL, -- as given or chosen
	target_lag interval, -- NULL: only the cost of runs decides their cooldowns
	is_periodic boolean NOT NULL, -- it has periodic refreshes
	run_types regtype[] NOT NULL,
	fingerprint bigint, -- what we saw in the catalog when we last looked
	dumped_name text -- the qualified name of the target while that is NULL
);

-- A table whose triggers or writers have yet to follow a change in "source".  See src/derive/change/reconcile.c.
CREATE TABLE ruststream_internal.pending (
	id integer PRIMARY KEY DEFAULT ruststream_internal.next_id(),
	subscription_id integer NOT NULL, -- it may have been deleted; 0: the triggers come from a dump
	name text NOT NULL, -- that of the subscription, which is the argument of its triggers
	relation regclass NOT NULL,
	is_restored boolean NOT NULL DEFAULT false, -- it comes from a dump, whose restore may still create the triggers
	added_by xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(),
	added_at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
	old_writers text[], -- the virtual ids of the transactions that must end first; NULL: not listed yet
	retry_at timestamptz, -- the supervisor does not ask for the table's lock before
	error text -- why the triggers could not be changed, other than a lock
);

/*
 * The log.  Its rows are called entries.  Writers only append them, and a run deletes all that it sees.  They can come
 * from an edited dump, so they contain no code.  There are four kinds:
 *
 *	keys	vals has keys
 *	rows	vals has the recorded columns of rows of a source, which must be mapped to keys
 *	table	it stands for all rows of a source, or of its partition "part"
 *	refresh	it stands for all keys.  vals may have the reason for stat_view: fill, request or backlog
 */
CREATE TABLE ruststream_internal.change (
	subscription_id integer NOT NULL,
	is_bulk boolean NOT NULL DEFAULT true, -- it is not among a transaction's first changes, so it skips min_interval
	writer xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(), -- must be the transaction that has written this row
	kind text COLLATE "C" NOT NULL,
	origin_xid xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(), -- the oldest one that led to it, for wait_for
	at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
	source_id integer,
	part regclass,
	rows integer NOT NULL DEFAULT 0,
	vals text[], -- rows by columns
	has_old boolean NOT NULL DEFAULT false -- some of the rows may have been deleted or changed since; with deltas, all
);
-- Compression would cost writers too much.  A publication FOR ALL TABLES needs the replica identity.
ALTER TABLE ruststream_internal.change ALTER vals SET STORAGE EXTERNAL, REPLICA IDENTITY FULL;
CREATE INDEX change_order ON ruststream_internal.change (subscription_id, is_bulk, writer);

/*
 * The set of waiting keys: those that a run has not written itself.  Runs serve the lanes in turn:
 *
 *	live	the keys of small changes
 *	bulk	those of large changes, backfills and refreshes
 *	split	the halves of a run that has failed or backed off.  The rows of one half have the same "due"
 *	failed	single keys that wait for their next attempt
 *
 * With a source, a row is no key, but a changed row whose key_query has failed, or without vals a whole table.
 */
CREATE TABLE ruststream_internal.waiting (
	subscription_id integer NOT NULL,
	lane text COLLATE "C" NOT NULL,
	due timestamptz NOT NULL, -- the order; only a row that has failed or backed off waits for this time
	hash integer NOT NULL, -- equal keys have equal hashes, but only in one database
	origin_xid xid8 NOT NULL,
	failures integer NOT NULL DEFAULT 0,
	waits integer NOT NULL DEFAULT 0, -- how often in a row its run has backed off
	source_id integer,
	part regclass,
	vals text[], -- by columns
	since timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp() -- the time of its oldest change
);
ALTER TABLE ruststream_internal.waiting REPLICA IDENTITY FULL;
CREATE INDEX waiting_order ON ruststream_internal.waiting (subscription_id, lane, due);
CREATE INDEX waiting_hash ON ruststream_internal.waiting (subscription_id, hash);

-- What the runs of a subscription keep between their transactions.  The first run adds the row.
CREATE TABLE ruststream_internal.progress (
	subscription_id integer PRIMARY KEY,
	batch_keys integer NOT NULL DEFAULT 0, -- the size of a batch; 0: not known
	shortest bigint NOT NULL DEFAULT 0, -- the microseconds that a write of hardly any keys takes
	page_time float8 NOT NULL DEFAULT 0, -- those of a write of all keys, per page of the sources; 0: not known
	consumed_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- the last read of the log, if runs are spaced
	periodic_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- the now() of the last periodic refresh
	clock text[], -- the lowest and the highest values of the clock since then; NULL: not known
	-- Identifies the partial aggregates that were at the log's last consumed snapshot; 0: none were.
	partials_id bigint NOT NULL DEFAULT 0,
	partial_bounds text[], -- the values of the clock for which they are right; NULL: they have no such bounds
	fill_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- after an error, they are not created or filled before
	partial_error text,
	has_waiting boolean NOT NULL DEFAULT true, -- false: the set is empty, so runs need not read it
	added bigint NOT NULL DEFAULT 0, -- the keys that have joined the bulk lane since it was last empty
	handled bigint NOT NULL DEFAULT 0, -- those that have left it
	added_since timestamptz NOT NULL DEFAULT '2000-01-01 UTC',
	refresh_origin_xid xid8, -- NULL: no refresh is wanted
	next_origin_xid xid8, -- that of a refresh that begins when this one has ended
	refresh_cools_down boolean NOT NULL DEFAULT false, -- only changes and periodic refreshes have asked for it
	next_cools_down boolean NOT NULL DEFAULT false,
	refresh_keys bigint NOT NULL DEFAULT 0, -- the keys of large changes that it has replaced, for its allowance
	next_keys bigint NOT NULL DEFAULT 0,
	added_by_request boolean NOT NULL DEFAULT false, -- the bulk lane has keys of a fill or of ruststream.refresh
	added_by_range boolean NOT NULL DEFAULT false, -- it has keys of a range, so a refresh cannot replace them
	lookup_time bigint NOT NULL DEFAULT 0, -- the microseconds of batches' lookups since at most failed keys waited
	paced_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- when one of the next three was last set
	live_cooldown timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- the log is not consumed before
	bulk_cooldown timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- no refresh and no bulk batch begins before
	split_cooldown timestamptz NOT NULL DEFAULT '2000-01-01 UTC', -- no half of a failed batch is tried before
	refresh_since timestamptz NOT NULL DEFAULT '2000-01-01 UTC',
	refresh_column integer NOT NULL DEFAULT 0, -- the column of the key whose values the ranges divide
	refresh_position text, -- the end of the last range; NULL: the refresh has not begun
	refresh_rows bigint NOT NULL DEFAULT 0, -- about how many rows these ranges had
	refresh_total bigint NOT NULL DEFAULT 0, -- about how many all have; 0: not known
	refresh_duration bigint NOT NULL DEFAULT 0,
	refresh_lookup_time bigint NOT NULL DEFAULT 0, -- the microseconds of CPU that its ranges have used to read
	failures integer NOT NULL DEFAULT 0, -- these four are for a refresh, and for a run with "consistent"
	waits integer NOT NULL DEFAULT 0,
	failed_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC',
	retry_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC',
	whole_time bigint NOT NULL DEFAULT 0, -- the microseconds of CPU that a recent write of all keys has used to read
	whole_pages bigint NOT NULL DEFAULT 0, -- the pages of the sources at that time; 0: too few to extrapolate
	slow_runs bigint NOT NULL DEFAULT 0, -- so many runs in a row have fallen back to the whole view to save time
	fallback_at timestamptz NOT NULL DEFAULT '2000-01-01 UTC' -- after a failed fallback, none is tried before
);

-- The reasons why keys of a subscription of on_change may have vanished unrecorded.  ruststream.refresh deletes them.
CREATE TABLE ruststream_internal.loss (
	subscription_id integer NOT NULL,
	at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(),
	reason text NOT NULL
);
ALTER TABLE ruststream_internal.loss REPLICA IDENTITY FULL;

-- Sessions cache the rows of these tables.
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.source
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream_internal.source ENABLE ALWAYS TRIGGER changed;
CREATE TRIGGER changed BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON ruststream_internal.derived
	FOR EACH STATEMENT EXECUTE FUNCTION ruststream_internal.changed();
ALTER TABLE ruststream_internal.derived ENABLE ALWAYS TRIGGER changed;

-- Statistics would keep values of the sources long after a run has deleted their rows.  No plan needs them.
ALTER TABLE ruststream_internal.change ALTER vals SET STATISTICS 0;
ALTER TABLE ruststream_internal.waiting ALTER vals SET STATISTICS 0;
ALTER TABLE ruststream_internal.progress ALTER refresh_position SET STATISTICS 0, ALTER partial_error SET STATISTICS 0;

COMMENT ON TABLE ruststream_internal.source IS 'the tables that subscriptions follow; read them in ruststream.sources';
COMMENT ON TABLE ruststream_internal.derived IS 'the tables that are kept equal to views';
COMMENT ON TABLE ruststream_internal.pending IS 'the tables whose triggers or writers must follow a new definition';
COMMENT ON TABLE ruststream_internal.change IS 'recorded changes that wait for a run';
COMMENT ON TABLE ruststream_internal.waiting IS 'keys that wait for a later run';
COMMENT ON TABLE ruststream_internal.progress IS 'the state of the runs of each subscription';
COMMENT ON TABLE ruststream_internal.loss IS 'the reasons why changes may have been lost';

-- This table stays empty.  Only its dump has rows: see restore.sql.
CREATE TABLE ruststream_internal.dumped_view (LIKE ruststream_internal.dumped);
ALTER TABLE ruststream_internal.dumped_view REPLICA IDENTITY FULL;
COMMENT ON TABLE ruststream_internal.dumped_view IS 'carries the rows of ruststream_derive through a dump';
