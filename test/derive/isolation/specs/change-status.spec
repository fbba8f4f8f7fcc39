# status and why wait neither for a run of on_change nor for a locked source, and keep no lock.
# A change that a run has taken has an age until that run commits.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE watched (id int PRIMARY KEY);
	CREATE FUNCTION follow(id int) RETURNS void LANGUAGE sql AS '';
	SELECT FROM ruststream.on_change('watched', 'follow', workers => 0, backfill => false);
}
setup { INSERT INTO watched VALUES (1); }

teardown
{
	SELECT FROM ruststream.unsubscribe('follow');
	DROP TABLE watched;
	DROP FUNCTION follow;
}

session runner
setup { BEGIN; }
step run { SELECT ruststream.run_pending('follow'); }
step lock { LOCK watched; }
step commit { COMMIT; }

session reader
setup { BEGIN; }
step look { SELECT s.state, w.cause, s.oldest IS NOT NULL AS has_age FROM ruststream.status AS s, ruststream.why(subscription => s.subscription, key => '1') AS w WHERE s.subscription = 'follow'; }
teardown { COMMIT; }

permutation look run look lock look commit look
