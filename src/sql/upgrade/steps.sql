
/*
 * The steps that bring the tables and types of shared/schema.sql and shared/tables.sql up to date, oldest first.  Both
 * editions run them before they replace their routines and views.
 *
 * Each update runs all steps, whichever release it starts from, so each step tests for its own object.  A step also
 * drops what CREATE OR REPLACE cannot change, such as a function that returns another type.  Only append columns,
 * because C numbers some, and a running CALL of the plain edition finishes its time slice with the old code.
 */

ALTER TABLE ruststream_internal.schedule_run ADD COLUMN IF NOT EXISTS row_count bigint;

/*
 * A queue that deletes its finished rows now needs consent to cascades.  A stored one keeps its foreign keys.  With
 * Citus, the UPDATE sends the queue's definitions to nodes that are not updated yet, so it must precede new columns.
 */
DO $$
BEGIN
	IF EXISTS (SELECT FROM pg_attribute AS a
		WHERE a.attrelid = 'ruststream_internal.queue'::regclass AND a.attname = 'cascade' AND a.attnotnull)
	THEN
		ALTER TABLE ruststream_internal.queue ALTER cascade DROP NOT NULL;
		UPDATE ruststream_internal.queue AS q SET cascade = true
		WHERE (q.processed_at_column IS NULL OR q.retention = '0') AND NOT q.cascade
			AND ruststream_internal.cascading_tables(q.relation) IS NOT NULL;
	END IF;
END $$;

-- confirm_pairs.sql fills it.
ALTER TABLE ruststream_internal.subscription ADD COLUMN IF NOT EXISTS shares_rows boolean;

CREATE TABLE IF NOT EXISTS ruststream_internal.refused_row (
	subscription_id integer,
	row_id text,
	failures integer NOT NULL,
	until timestamptz NOT NULL,
	subscription_version xid NOT NULL,
	sqlstate text NOT NULL,
	message text NOT NULL,
	PRIMARY KEY (subscription_id, row_id)
);
COMMENT ON TABLE ruststream_internal.refused_row IS 'the tasks that cannot be claimed; ruststream.why explains them';

ALTER TABLE ruststream_internal.subscription ADD COLUMN IF NOT EXISTS rate_limit_per_key integer;

ALTER TABLE ruststream_internal.external_worker
	ADD COLUMN IF NOT EXISTS stuck_slots integer NOT NULL DEFAULT 0,
	ADD COLUMN IF NOT EXISTS stops_cron boolean NOT NULL DEFAULT false;

CREATE INDEX IF NOT EXISTS failure_history_row ON ruststream_internal.failure_history USING hash (row_id);
