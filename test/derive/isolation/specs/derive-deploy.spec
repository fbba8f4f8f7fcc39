# No reader or writer of a source waits for an open migration, and a migration waits for none of them.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE item (id int PRIMARY KEY, price int) PARTITION BY RANGE (id);
	CREATE TABLE item_all PARTITION OF item DEFAULT;
	CREATE TABLE tag (id int PRIMARY KEY);
	INSERT INTO item VALUES (1, 10);
	CREATE MATERIALIZED VIEW stored AS SELECT price, count(*) FROM item GROUP BY price;
	CREATE VIEW wanted AS SELECT id FROM item;
	CREATE PROCEDURE define(deltas boolean = false) LANGUAGE sql AS $$
		SELECT ruststream.derive('stored', deltas => deltas, workers => 0), ruststream.derive('copy', 'wanted', workers => 0) $$;
}

teardown
{
	SET client_min_messages = error;
	DO $$ BEGIN PERFORM ruststream.unsubscribe(subscription) FROM ruststream.status WHERE subscription IN ('stored', 'copy'); END $$;
	DROP TABLE IF EXISTS copy, item, tag CASCADE;
	DROP PROCEDURE define;
}

session migration
setup { SET client_min_messages = error; }
step begin { BEGIN; }
step derive { CALL define(); }
step deltas { CALL define(deltas => true); }
step recreate { DROP MATERIALIZED VIEW stored; CREATE MATERIALIZED VIEW stored AS SELECT id, sum(price) FROM item GROUP BY id; }
step replace { CREATE OR REPLACE VIEW wanted AS SELECT id, price, id IN (TABLE tag) AS is_tagged FROM item; }
step unsubscribe { DO $$ BEGIN PERFORM ruststream.unsubscribe('stored'), ruststream.unsubscribe('copy'); END $$; }
step drop { DROP MATERIALIZED VIEW stored; DROP TABLE copy; }
step disable { ALTER TABLE item_all DISABLE TRIGGER ALL; }
step locks { SELECT count(*) AS above_access_share FROM pg_locks WHERE pid = pg_backend_pid() AND relation::regclass::text IN ('item', 'item_all', 'tag') AND mode <> 'AccessShareLock'; }
step commit { COMMIT; }
step status { SELECT state, regexp_replace(explanation, '\d+', 'N') AS explanation FROM ruststream.status WHERE subscription = 'stored'; }
step run { DO $$ BEGIN PERFORM ruststream.run_pending(); END $$; }
step result { SELECT (SELECT s::text FROM stored AS s) AS stored, (SELECT c::text FROM copy AS c) AS copy; }

session application
step open { BEGIN; }
step use { UPDATE item SET price = price + 1; INSERT INTO tag SELECT max(id) FROM item ON CONFLICT DO NOTHING; }
step close { COMMIT; }

# The migration is open.
permutation begin derive locks use commit run result
permutation derive begin recreate derive replace locks use commit run result
permutation derive begin deltas locks use commit run result
permutation derive disable begin derive locks use commit run result
permutation derive begin unsubscribe locks use commit
permutation derive begin drop locks use commit

# The application's transaction is open.  Only run_pending waits for it.
permutation open use derive status use run close result
permutation derive open use begin recreate derive commit status use run close result
# The triggers stay for now, but warn of nothing, and the next subscription takes them over.
permutation derive open use unsubscribe status use derive status close run result
