/*
 * The tables that only the extension has.
 */

-- The definitions of distributed queues, for the nodes of Citus: see nodes.sql.
CREATE TABLE ruststream_internal.node_definition (
	queue oid, -- on the coordinator
	name text, -- of a subscription; empty in the row of the queue
	definition jsonb NOT NULL,
	resumes bigint NOT NULL DEFAULT 0, -- ruststream.resume counts here, because it may change nothing else
	PRIMARY KEY (queue, name)
);

-- The coordinator reads this local copy, because a read through Citus restricts what the user's transaction can do
-- afterwards.
CREATE TABLE ruststream_internal.sent_definition (
	queue oid,
	name text,
	definition jsonb NOT NULL,
	PRIMARY KEY (queue, name)
);

-- This table stays empty.  Only its dump has rows: see restore.sql.
CREATE TABLE ruststream_internal.dumped (
	rows jsonb NOT NULL -- rows that are restored together: an array for each name of one of our tables
);
ALTER TABLE ruststream_internal.dumped REPLICA IDENTITY FULL;
COMMENT ON TABLE ruststream_internal.dumped IS 'carries the rows of the other tables through a dump';
