# Runs write a materialized view by the ctids of their snapshot, so they and a REFRESH wait for each other.  Readers
# wait for neither derive nor a run.  A REFRESH that has waited writes old rows, which the next run corrects.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE item (id int PRIMARY KEY, value text);
	INSERT INTO item VALUES (1, 'old');
	CREATE MATERIALIZED VIEW stored AS TABLE item;
	CREATE UNIQUE INDEX ON stored (id);
}

teardown
{
	SET client_min_messages = error;
	DO $$ BEGIN PERFORM ruststream.unsubscribe('stored'); END $$;
	DROP TABLE item CASCADE;
}

session runner
setup { SET client_min_messages = error; }
step begin { BEGIN; }
step derive { SELECT ruststream.derive('stored', workers => 0); }
step change { UPDATE item SET value = 'new'; }
step change_again { UPDATE item SET value = 'newer'; }
step run { DO $$ BEGIN PERFORM ruststream.run_pending('stored'); END $$; }
step drain { CALL ruststream.drain('stored'); }
step state { SELECT state FROM ruststream.status WHERE subscription = 'stored'; }
step end { COMMIT; }

session user
step open { BEGIN; }
step open_old { BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM item; }
step read { TABLE stored; }
step refresh { REFRESH MATERIALIZED VIEW stored; }
step concurrently { REFRESH MATERIALIZED VIEW CONCURRENTLY stored; }
step commit { COMMIT; }

permutation change open read begin derive run read end read commit
permutation derive run begin change run refresh end read run read
permutation derive run begin change run concurrently end read run read
permutation derive run change open concurrently change_again state run commit read
permutation derive run change open concurrently change_again drain commit read
permutation derive run change open_old change_again run concurrently commit read
