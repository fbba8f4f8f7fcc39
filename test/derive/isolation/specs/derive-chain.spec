# The fill of a new follower of a materialized view waits for the writers of that view, so that no change is lost.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE item (id int PRIMARY KEY, value text);
	INSERT INTO item VALUES (1, 'old');
	CREATE MATERIALIZED VIEW stored AS TABLE item;
	CREATE UNIQUE INDEX ON stored (id);
	CREATE VIEW wanted AS TABLE stored;
	CREATE TABLE follower (id int PRIMARY KEY, value text);
}

teardown
{
	SET client_min_messages = error;
	DO $$ BEGIN PERFORM ruststream.unsubscribe(subscription) FROM ruststream.status WHERE subscription IN ('stored', 'follower'); END $$;
	DROP TABLE follower, item CASCADE;
}

session writer
setup { SET client_min_messages = error; }
step change { UPDATE item SET value = 'new'; }
step open { BEGIN; }
step open_old { BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM item; }
step refresh { REFRESH MATERIALIZED VIEW CONCURRENTLY stored; }
step derive { DO $$ BEGIN PERFORM ruststream.derive('stored', key => ARRAY['id'], workers => 0), ruststream.run_pending('stored'); END $$; }
step run { SELECT ruststream.run_pending('stored'); }
step commit { COMMIT; }

session definer
setup { SET client_min_messages = error; }
step begin { BEGIN; }
step follow { SELECT ruststream.derive('follower', 'wanted', ARRAY['id'], workers => 0); }
step catch_up { DO $$ BEGIN PERFORM ruststream.run_pending('follower'); END $$; }
step end { COMMIT; }
step entries { SELECT c.vals FROM ruststream_internal.change AS c JOIN ruststream_internal.source AS s ON s.id = c.source_id WHERE s.relation = 'stored'::regclass; }
step result { TABLE follower; }

permutation change open refresh follow catch_up commit result
permutation change begin follow catch_up refresh end catch_up result
# The snapshot of the REFRESH does not show the follower.
permutation change open_old follow catch_up refresh commit catch_up result
# A repeated call does not wait.
permutation follow change open refresh follow commit catch_up result
# A run is such a writer.  It finds a follower that was added while it waited.
permutation derive change open run follow catch_up commit result
permutation derive begin follow catch_up change run end entries
