/*
 * The tables and types of ruststream.on_change and ruststream.derive.  change_run.sql explains how they work together.
 */

-- A table that a subscription follows.  src/backend/catalog/catalog.h numbers the first columns, so keep their order.
CREATE TABLE ruststream_internal.source (
	id integer PRIMARY KEY DEFAULT pg_catalog.nextval('ruststream_internal.subscription_id'), -- a new definition gets a new id
	subscription_id integer NOT NULL,
	relation regclass NOT NULL,
	key_query text, -- NULL: the recorded columns are the key; empty, for a derived table: all keys
	recorded name[] NOT NULL, -- the columns of the key, or those that key_query reads
	recorded_numbers smallint[] NOT NULL, -- the same by number, which follows renames, but is not valid in a copy
	watched name[], -- NULL: every column
	watched_numbers smallint[],
	partitions oid[] NOT NULL DEFAULT '{}', -- the tables that held its rows when we last looked
	shape jsonb, -- what else we saw in the catalog then
	backfill boolean NOT NULL,
	key_types regtype[], -- what key_query returned when it was given
	is_traced boolean, -- true for a derived table, otherwise NULL
	reason text, -- why key_query is empty, or has to ask view and target for the rest of a key
	missing_index text,
	advice text, -- how to rewrite the view, so that a key does not read the whole table
	UNIQUE (subscription_id, relation)
);

-- A table that a subscription keeps equal to a view.  src/backend/catalog/catalog.h numbers the first columns, so keep their order.
CREATE TABLE ruststream_internal.derived (
	subscription_id integer PRIMARY KEY,
	target regclass NOT NULL UNIQUE,
	view regclass, -- NULL: it was dropped
	key name[] NOT NULL,
	reset name[] NOT NULL,
	columns name[] NOT NULL, -- those of the view
	run_key name[] NOT NULL, -- the columns of the key that runs get; a run replaces all rows with these values
	run_types regtype[] NOT NULL,
	reads_whole boolean NOT NULL, -- even one key makes the view read a whole table
	shape bigint, -- what we saw in the catalog when we last looked
	version integer NOT NULL -- counts the changes of this row
);

/*
 * The log.  Its rows are called entries.  An entry holds keys, or rows of a source that key_query must map to keys, or
 * it stands for all rows of a source.  Entries are never updated.  They can come from an edited dump, so they contain no
 * code.  Workers take the lanes in turn:
 *
 *	live	small changes
 *	rest	keys for which a run had no time, and the halves of a run that has failed
 *	bulk	large changes, backfills and refreshes
 *	failed	single keys or rows that wait for their next attempt
 *	lost	no work, but the reason why keys may have vanished unrecorded; ruststream.refresh removes it
 *
 * src/backend/change/buffer.c numbers the columns, so keep their order.
 */
CREATE TABLE ruststream_internal.change (
	subscription_id integer NOT NULL,
	lane text COLLATE "C" NOT NULL,
	slice integer NOT NULL DEFAULT -1, -- the slice that should take it; -1: any
	due timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(), -- the order; only failed entries wait for this time
	writer xid8, -- the transaction whose trigger has recorded it; NULL: no trigger has
	cause xid8 NOT NULL DEFAULT pg_catalog.pg_current_xact_id(), -- the oldest transaction that has led to it, for wait_for
	attempt integer NOT NULL DEFAULT 0, -- above 0: the number of its next attempt, and no run combines it with others
	source_id integer, -- NULL: it holds keys
	part regclass, -- if vals is NULL: the partition that it stands for; NULL: the whole source
	total bigint, -- the number of keys of the large result from which it was cut
	rows integer NOT NULL DEFAULT 0,
	vals text[], -- rows by columns
	has_old boolean DEFAULT false -- some of the rows may have been deleted or changed, so that their table no longer has them
);
-- Compression would cost writers too much.  A publication FOR ALL TABLES needs the replica identity.
ALTER TABLE ruststream_internal.change ALTER vals SET STORAGE EXTERNAL, REPLICA IDENTITY FULL;
CREATE INDEX change_order ON ruststream_internal.change (subscription_id, lane, slice, due);

/*
 * The hash of a key assigns it to one of a subscription's slices.  A run locks the row of a slice, and handles only keys
 * of that slice.  These are row locks, because any role could take an advisory lock.
 */
CREATE TABLE ruststream_internal.slice (
	subscription_id integer,
	number integer,
	slices integer NOT NULL,
	turn integer NOT NULL DEFAULT 0, -- the position in the round of lanes
	size integer NOT NULL DEFAULT 10, -- the number of keys for the next run
	shortest interval, -- the duration of a run with hardly any keys
	ran_at timestamptz NOT NULL DEFAULT '-infinity',
	live_at timestamptz NOT NULL DEFAULT '-infinity', -- when the last run of the live lane ended
	PRIMARY KEY (subscription_id, number)
);

-- The objects of users that our statements may name.  src/backend/delivery/run.c numbers the fields.
CREATE TYPE ruststream_internal.named_objects AS (
	tables regclass[], -- each stands for its partitions too
	functions regprocedure[],
	types regtype[],
	collations regcollation[],
	names text -- their names at that time, which the plain edition compares
);

-- The parts of the statements that map and run the keys of a subscription.  The arrays have one element per source.
CREATE TYPE ruststream_internal.plan AS (
	subscription_id integer,
	settings jsonb,
	setting_names text[], -- all but search_path
	timeout interval,
	key_types text[],
	takes_arrays boolean,
	call text, -- calls the function for the keys in $1
	source_ids integer[],
	relations oid[],
	key_queries text[],
	columns text[], -- the select list that makes "changed" from the table
	logged text[], -- the query that makes "changed" from the entries in $1
	named ruststream_internal.named_objects, -- NULL for a derived table, whose statements are not checked
	derived ruststream_internal.derived, -- this and the rest are NULL for on_change
	whole_call text, -- like call, for all keys
	all_keys text, -- the query for all keys of view and target
	old_rows text[], -- the common table expressions for a source's old rows
	joined_by text[], -- the ids of the sources whose key queries need them, as the text of an array
	key_positions integer[], -- if a key query only returns one recorded column, the position of that column
	traced_ids integer[],
	partial_ids integer[] -- the sources whose key queries read the target
);

-- A result of trace: how one use of a table in a view leads to keys.
CREATE TYPE ruststream_internal.mapping AS (
	source regclass,
	key_columns name[],
	query text,
	reason text,
	read_tables oid[],
	read_columns smallint[]
);

-- What a run has taken from the log.
CREATE TYPE ruststream_internal.run AS (
	entries ruststream_internal.change[], -- NULL: nothing, for one of the next three reasons or because nothing waits
	next_due timestamptz,
	is_blocked boolean, -- other runs have locked what waits
	is_resliced boolean, -- commit, and try again
	slice ruststream_internal.slice,
	is_inline boolean, -- for run_pending: the caller holds all slices, and gets the errors
	version integer -- of the derived table, read after the entries were taken
);

COMMENT ON TABLE ruststream_internal.source IS 'the tables that subscriptions follow; read them in ruststream.sources';
COMMENT ON TABLE ruststream_internal.derived IS 'the tables that are kept equal to views';
COMMENT ON TABLE ruststream_internal.change IS 'recorded changes that wait for a run';
COMMENT ON TABLE ruststream_internal.slice IS 'the locks that keep two runs from having a key in common';
