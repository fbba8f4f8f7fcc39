# Periodic refreshes and cooldowns with real workers: no write starts them, and wait_for waits only for changes.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'derive_periodic',
	keep_sessions => 0,
	views => 1,
	conf => "client_min_messages = error\nruststream.max_workers = 4");
need_failpoints($node);
my $session = $node->open_session('postgres');

ask_uses(\$session);

# Let now() return this time in all sessions.  The postmaster signals the newest process first, and this session last.
sub set_clock
{
	ask($_) for "ALTER SYSTEM SET ruststream_derive.clock = '$_[0]'", 'SELECT pg_reload_conf()';
	ask('SELECT pg_sleep(0.01)') until ask("SELECT now() = '$_[0]'") eq 't';
	return;
}

sub progress_of { return "ruststream_internal.progress WHERE subscription_id = ruststream_internal.follower('$_[0]')"; }

# ---------------------------------------------------------------------- periodic refreshes

ask(<<'SQL');
CREATE TABLE visit (account int NOT NULL, at timestamptz NOT NULL);
CREATE INDEX ON visit (account);
CREATE INDEX ON visit (at);
CREATE VIEW soon AS SELECT account, count(*) FROM visit WHERE at > now() GROUP BY 1;
INSERT INTO visit VALUES (1, 'infinity');
SELECT ruststream.derive('quick', 'soon', refresh_interval => '10 ms');
SELECT ruststream.alter_subscription('quick', poll_interval => '1 h');
SQL
ask(q{CALL ruststream.wait_for('quick')});
ask(q{INSERT INTO visit VALUES (2, clock_timestamp() + '200 ms')});
my $end = ask(q{SELECT at FROM visit WHERE account = 2});
wait_for(
	$node,
	"SELECT periodic_at > '$end' FROM " . progress_of('quick'),
	'a worker refreshes without a write or a poll');
is(ask('TABLE quick'), '1|1', 'a row leaves its window');
ask('DROP TABLE quick');

# A run between two periodic refreshes sees a later time than both.
set_clock('2030-01-01 12:00');
ask(q{TRUNCATE visit; INSERT INTO visit VALUES (1, '2030-01-01 12:30'), (1, 'infinity')});
ask(q{SELECT ruststream.derive('slow', 'soon', refresh_interval => '1 h')});
ask(q{CALL ruststream.wait_for('slow')});
set_clock('2030-01-01 12:45');
wait_until($node, q{SELECT count FROM slow, ruststream.refresh('slow', 'SELECT 1')}, 1);
ask(q{CALL ruststream.wait_for('slow')});
set_clock('2030-01-01 11:00');
wait_for($node, 'TABLE slow', 'a periodic refresh covers the clock of each run', '1|2');
ask('DROP TABLE slow');

# In the hour that summer time skips, an index does not have local times in the order of their moments.
set_clock('2030-03-31 00:00Z');
ask(<<'SQL');
BEGIN;
SET LOCAL TimeZone = 'Europe/Berlin';
CREATE TABLE slot (id serial PRIMARY KEY, at timestamp UNIQUE);
INSERT INTO slot (at) SELECT generate_series(timestamp '2030-03-29', '2030-04-02', '1 min');
ANALYZE slot;
CREATE MATERIALIZED VIEW open_slot AS SELECT id, at > now() AS is_open FROM slot;
SELECT ruststream.derive('open_slot', workers => 0);
COMMIT;
SQL
for my $time (qw(00:50 01:10 01:20 01:40 02:30))
{
	set_clock("2030-03-31 ${time}Z");
	ask(q{CALL ruststream.drain('open_slot')});
	is( ask("SELECT count(*) FROM slot JOIN open_slot USING (id) WHERE is_open <> (at AT TIME ZONE 'Europe/Berlin' > '2030-03-31 ${time}Z')"
		),
		0,
		"at $time, a periodic refresh finds the local times around the change to summer time");
}
ask('DROP TABLE slot CASCADE');

# 30 days of a window have 1,000,000 rows in the long form.  Each account has four of them.
my $rows = long_run() ? 1_000_000 : 40_000;
set_clock('2030-02-01');
ask(<<"SQL");
TRUNCATE visit;
INSERT INTO visit SELECT i % ($rows / 4), now() - i * interval '30 days' / $rows FROM generate_series(1, $rows) AS i;
ANALYZE visit;
CREATE MATERIALIZED VIEW month AS SELECT account, count(*) FROM visit WHERE at > now() - interval '30 days' GROUP BY 1;
SELECT ruststream.derive('month', workers => 0);
SQL
ask(q{CALL ruststream.drain('month')});
my $read = q{SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'visit'};
my $written = q{SELECT n_tup_ins + n_tup_upd + n_tup_del FROM pg_stat_xact_user_tables WHERE relname = 'month'};
my $fresh = $node->open_session('postgres');
my (undef, $reads, $writes) =
  map { RuststreamNode::rows_of($fresh, $_) }
  q{BEGIN; SET LOCAL ruststream_derive.clock = '2030-02-01 00:10'; SELECT ruststream.run_pending('month')}, $read,
  $written;
cmp_ok($writes, '>', 0, 'a periodic refresh writes the keys whose rows have crossed the bound');
cmp_ok($reads, '<', $rows / 100, "and reads less than 1 % of $rows rows");

# Each of these runs stores its clock, and nothing can remove the old versions of the progress.
RuststreamNode::rows_of($fresh, <<'SQL');
CREATE PROCEDURE run(times int) LANGUAGE plpgsql AS $$ BEGIN FOR i IN 1..times LOOP
	PERFORM set_config('ruststream_derive.clock', (now() + '1 ms')::text, true);
	INSERT INTO visit VALUES (1, now());
	PERFORM ruststream.run_pending('month');
END LOOP; END $$;
SQL
my $visited = q{SELECT pg_stat_get_xact_tuples_returned('ruststream_internal.progress_pkey'::regclass)};
my (undef, $before, undef, $after) =
  map { RuststreamNode::rows_of($fresh, $_) } 'CALL run(150)', $visited, 'CALL run(1)', $visited;
cmp_ok($after - $before, '<', 9, 'a run does not read these versions');
RuststreamNode::rows_of($fresh, 'ROLLBACK');
ask(q{SELECT ruststream.unsubscribe('month')});
ask($_) for 'ALTER SYSTEM RESET ruststream_derive.clock', 'SELECT pg_reload_conf()';

# Each computation of these views has other keys, so a list of keys would find no row again.
ask(q{CREATE TABLE player (name text); INSERT INTO player VALUES ('Ann')});
for my $key ('gen_random_uuid()', 'now()')
{
	ask(qq{CREATE VIEW draw AS SELECT $key AS id, name FROM player});
	ask(q{SELECT ruststream.derive('lot', 'draw', key => '{id}', refresh_interval => '1 h')});
	ask(q{CALL ruststream.wait_for('lot')});
	is(ask('SELECT name FROM lot'), 'Ann', "the fill keeps the rows of the key $key");
	ask(q{ALTER TABLE lot ADD CHECK (name <> 'Max'); UPDATE player SET name = 'Max'});
	wait_until($node, q{SELECT state FROM ruststream.status WHERE subscription = 'lot'}, 'failing');
	is(ask('SELECT name FROM lot'), 'Ann', 'so does a refresh that fails');
	ask(q{DROP TABLE lot; DROP VIEW draw; UPDATE player SET name = 'Ann'});
}

# ---------------------------------------------------------------------- cooldowns

ask(<<'SQL');
CREATE TABLE item (id int PRIMARY KEY, price int);
CREATE TABLE tax (rate int);
INSERT INTO item VALUES (1, 10);
INSERT INTO tax VALUES (2);
CREATE VIEW gross AS SELECT id, price * (SELECT max(rate) FROM tax) AS price FROM item;
SELECT ruststream.derive('offer', 'gross');
SQL
ask(q{CALL ruststream.wait_for('offer')});
ask($_) for 'UPDATE tax SET rate = 3', q{CALL ruststream.wait_for('offer')};

sub cool_down_long
{
	ask(q{BEGIN; SELECT ruststream_internal.stop_runs(ruststream_internal.follower('offer'));
		UPDATE ruststream_internal.progress SET bulk_cooldown = clock_timestamp() + '1 day'; COMMIT});
	return;
}

cool_down_long();
ask($_) for 'UPDATE tax SET rate = 4', 'INSERT INTO item VALUES (2, 100)';
wait_for($node, 'TABLE offer ORDER BY id', 'traced changes go on during the cooldown', "1|30\n2|400");
ask(q{CALL ruststream.wait_for('offer')});
is(ask('TABLE offer ORDER BY id'), "1|40\n2|400", 'wait_for ends the cooldown');
cool_down_long();
ask(q{UPDATE tax SET rate = 5; SELECT ruststream.refresh('offer')});
wait_for($node, 'SELECT min(price) FROM offer', 'so does refresh', 50);

# Each periodic refresh wants all keys, and that refresh waits.
ask(q{CREATE OR REPLACE VIEW gross AS SELECT id, price + (0 * random())::int AS price FROM item});
ask(q{SELECT ruststream.derive('offer', 'gross', refresh_interval => '1 ms')});
ask(q{CALL ruststream.wait_for('offer')});
cool_down_long();
wait_until($node, 'SELECT refresh_cools_down AND refresh_origin_xid IS NOT NULL FROM ' . progress_of('offer'));
ask(q{CALL ruststream.wait_for('offer')});
is(ask(q{SELECT bulk_cooldown > clock_timestamp() + '1 h' FROM } . progress_of('offer')),
	't', 'wait_for does not wait for a periodic refresh');

done_testing();
