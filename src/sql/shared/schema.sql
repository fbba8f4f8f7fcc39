/*
 * The types of the schema, which each edition's begin.sql has created.
 *
 * Only a new installation runs this file and tables.sql.  The later files also run in an upgrade, so they use
 * CREATE OR REPLACE.  The search path is pg_catalog while the scripts run.
 *
 * The schema ruststream has the interface, which docs/sql/queues.md lists.  Everything else belongs in the
 * schema ruststream_internal.  Other roles can execute some of its functions, which extension/end.sql lists.
 */

COMMENT ON SCHEMA ruststream IS 'makes any table a transactional task queue, and keeps derived data fresh';
COMMENT ON SCHEMA ruststream_internal IS 'the state and the helpers of ruststream; not part of its interface';

-- The way in which workers claim the rows of a queue.
CREATE TYPE ruststream.form AS ENUM ('row_lock', 'lease', 'advisory_lock');

-- The result of a handler.  The functions of outcomes.sql create it.
CREATE TYPE ruststream.outcome AS (
	action text,
	delay interval,
	reason text,
	-- With the remaining fields, a worker outside the server describes a failure.
	sqlstate text, -- if the handler has raised an error
	detail text, -- the traceback
	worker text, -- "host:pid"
	duration interval,
	function text
);

-- A delivery, as its handler sees it.
CREATE TYPE ruststream.delivery AS (
	subscription text,
	queue regclass,
	id text,
	attempt integer,
	headers jsonb,
	claimed_at timestamptz,
	lease_until timestamptz
);

COMMENT ON TYPE ruststream.form IS 'the way in which workers claim the rows of a queue';
COMMENT ON TYPE ruststream.outcome
	IS 'the result of a handler: ruststream.ack(), retry(), retry_after(), snooze(), discard() or dead_letter()';
COMMENT ON TYPE ruststream.delivery
	IS 'a delivery: the second argument of a handler, and the result of ruststream.delivery()';

-- Keeps the calls of publish unambiguous: see publish.sql.
CREATE DOMAIN ruststream_internal.queue_name AS regclass;
