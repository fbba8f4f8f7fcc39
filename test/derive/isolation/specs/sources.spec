# A look at the sources waits for no DDL, and works with an old snapshot.  A changed definition waits for writers, and
# so misses none of their changes.

setup
{
	SET client_min_messages = error;
	CREATE EXTENSION IF NOT EXISTS ruststream_derive;
	CREATE TABLE looked_at (id int PRIMARY KEY, title text, price int);
	INSERT INTO looked_at VALUES (1), (2);
	CREATE FUNCTION looker(int) RETURNS void LANGUAGE sql AS '';
	SELECT ruststream.on_change('looked_at', 'looker', columns => ARRAY['title']::name[], backfill => false, workers => 0);
}

teardown
{
	SELECT ruststream.unsubscribe('looker');
	DROP TABLE looked_at;
	DROP FUNCTION looker;
}

session writer
step w_begin	{ BEGIN; }
step w_rewrite	{ ALTER TABLE looked_at ALTER title TYPE text USING 'new'; }
step w_update	{ UPDATE looked_at SET price = 1; }
step w_look		{ SELECT ruststream_internal.follow(id) FROM ruststream_internal.subscription WHERE name = 'looker'; }
step w_commit	{ COMMIT; }

session looker
step l_snapshot	{ BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1 AS one; }
step l_look		{ SELECT ruststream_internal.follow(id), ruststream_internal.check_sources(id) FROM ruststream_internal.subscription WHERE name = 'looker'; }
step l_commit	{ COMMIT; }
step l_repeat	{ SELECT ruststream.on_change('looked_at', 'looker', columns => ARRAY['title']::name[], backfill => false); }
step l_widen	{ SELECT ruststream.on_change('looked_at', 'looker', columns => ARRAY['title', 'price']::name[]); }
step l_run		{ SELECT ruststream.run_pending('looker'); }

permutation w_begin w_rewrite w_look l_look w_commit l_run l_run
permutation l_snapshot w_rewrite w_look l_look l_commit l_run l_run
permutation w_begin w_update l_repeat l_widen w_commit l_run
