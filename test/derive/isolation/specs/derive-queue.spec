# A run changes a text while a worker handles the old one.  In every order, the old result does not stay, and the row is due.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE doc (id int PRIMARY KEY, body text);
	INSERT INTO doc VALUES (1, 'old');
	CREATE VIEW texts AS TABLE doc;
	CREATE TABLE vec (id int PRIMARY KEY, body text, result text, done timestamptz, until timestamptz);
	CREATE INDEX ON vec (id) WHERE done IS NULL;
	CREATE TABLE claimed (lease text, body text);
	CREATE PROCEDURE attach(lease name) LANGUAGE plpgsql AS $$
	BEGIN
		PERFORM ruststream.attach_queue('vec', 'id', processed_at_column => 'done', locked_until_column => lease);
		PERFORM ruststream.subscribe('embed', 'vec', NULL);
	END $$;
	DO $$ BEGIN
		PERFORM ruststream.derive('vec', 'texts', ARRAY['id'], ARRAY['result', 'done', 'until'], workers => 0);
	END $$;
}
setup { DO $$ BEGIN PERFORM ruststream.run_pending('vec'); END $$; UPDATE doc SET body = 'new'; }

teardown
{
	SET client_min_messages = error;
	DO $$ BEGIN PERFORM ruststream.unsubscribe('vec'), ruststream.detach_queue('vec'); END $$;
	DROP TABLE doc, vec, claimed CASCADE;
	DROP PROCEDURE attach;
}

session worker
step leases { CALL attach('until'); }
step row_locks { CALL attach(NULL); }
step begin { BEGIN; }
step claim { INSERT INTO claimed SELECT lease, "row" ->> 'body' FROM ruststream.claim('embed'); }
step store { UPDATE vec SET result = (SELECT upper(body) FROM claimed); }
step settle { DO $$ BEGIN PERFORM ruststream.settle('embed', '1', lease => lease) FROM claimed; EXCEPTION WHEN OTHERS THEN RAISE '%', SQLSTATE; END $$; }
step end { COMMIT; }

session runner
step open { BEGIN; }
step run { SELECT ruststream.run_pending('vec'); }
step commit { COMMIT; }
step result { SELECT body, result, done, until FROM vec; }

# The run does not wait for the slow step.
permutation leases claim begin run store settle end result
# The settlement waits for the run, and then finds no lease.
permutation leases claim open run begin settle commit end result
# The run waits for the worker's write, and then resets it.
permutation leases claim begin store run settle end result
# With a row lock, the run waits for the whole delivery.
permutation row_locks begin claim run store settle end result
