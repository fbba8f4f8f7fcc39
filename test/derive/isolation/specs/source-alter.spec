# ALTER TABLE notes the new file of a source before it waits for the table.  A transaction that has locked the table, and
# then compares the source with the catalog, must not wait for that command in turn.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE rewritten (id int PRIMARY KEY);
	CREATE FUNCTION follow(id int) RETURNS void LANGUAGE sql AS '';
	SELECT FROM ruststream.on_change('rewritten', 'follow', workers => 0, backfill => false);
}

teardown
{
	SELECT FROM ruststream.unsubscribe('follow');
	DROP TABLE rewritten;
	DROP FUNCTION follow;
}

session migration
step rewrite { VACUUM FULL rewritten; }
step alter { ALTER TABLE rewritten ADD value int; }

session runner
step read { BEGIN; SELECT count(*) FROM rewritten; }
step look { SELECT ruststream.run_pending('follow'); }
step commit { COMMIT; }
step state { SELECT state = 'broken' AS is_broken FROM ruststream.status WHERE subscription = 'follow'; }

permutation rewrite read alter look commit state
