# Cooldowns with real workers: which runs begin one, which work waits for one, and what ends one.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('derive_pacing', views => 1, conf => 'client_min_messages = error');
my $session = $node->open_session('postgres');

ask_uses(\$session);

sub derive { return ask("SELECT ruststream.derive('offer', 'gross', target_lag => $_[0])"); }
sub progress { return ask("SELECT $_[0] FROM ruststream_internal.progress"); }
sub catch_up { return ask(q{CALL ruststream.wait_for('offer', '3 min')}); }

sub set_progress
{
	return ask(
		qq{BEGIN; SELECT ruststream_internal.stop_runs(ruststream_internal.follower('offer'));
		UPDATE ruststream_internal.progress SET $_[0]; COMMIT});
}

# A session in work has had its turn when the call returns, so what is still left waits for a cooldown.
sub offer_turns { ask(q{CALL ruststream.work('1 ms', 'offer')}) for 1 .. 3; return; }

my $price = 0;
my $is_fresh = 'SELECT NOT EXISTS (TABLE gross EXCEPT TABLE offer)';
my $status = q{SELECT state, explanation ~ 'in a cooldown until' FROM ruststream.status};

sub change { return ask('UPDATE item SET price = ' . ++$price . ' WHERE id = 1'); }

# While "effort" has a row, each write of the target's first row does that much work.
ask(<<'SQL');
CREATE TABLE item (id int PRIMARY KEY, price int);
CREATE TABLE tax (rate int);
CREATE TABLE effort (steps int);
INSERT INTO item VALUES (1, 0);
INSERT INTO tax VALUES (1);
CREATE VIEW gross AS SELECT id, price * (SELECT max(rate) FROM tax) AS price FROM item;
SELECT ruststream.derive('offer', 'gross');
CREATE FUNCTION toil() RETURNS trigger LANGUAGE plpgsql AS
	'BEGIN PERFORM sum(sqrt(n::numeric)) FROM public.effort, generate_series(1, steps) AS n; RETURN NULL; END';
CREATE TRIGGER toil AFTER INSERT OR UPDATE ON offer FOR EACH ROW WHEN (new.id = 1) EXECUTE FUNCTION toil();
INSERT INTO effort VALUES (50000);
SQL

# ---------------------------------------------------------------------- what begins a cooldown

wait_until($node, $is_fresh);
is(progress(q{paced_at < '2001-01-01'}), 't', 'the first fill has no cooldown');

# The first runs use up the saved time.  A slow machine saves more between two runs, so the effort grows.
for my $case (
	[ 'live_cooldown', 'item SET price = price - 1', 'a run that the estimate calls cheap' ],
	[ 'bulk_cooldown', 'tax SET rate = rate + 1', 'a refresh for an untraced source' ])
{
	my ($cooldown, $update, $name) = @$case;

	for (my $runs = 0; $runs < 100 && progress("$cooldown > paced_at") eq 'f'; $runs++)
	{
		ask("UPDATE effort SET steps = 50000 + 5000 * $runs; UPDATE $update");
		wait_until($node, $is_fresh);
	}
	is(progress("$cooldown > paced_at"), 't', "a cooldown follows $name");
	ask("UPDATE $update");
	wait_for($node, $is_fresh, 'a worker continues after it');
}

derive(q{'0'});
change();
wait_until($node, $is_fresh);
is(progress(q{greatest(live_cooldown, bulk_cooldown) < '2001-01-01'}), 't', 'a target_lag of 0 removes cooldowns');

ask('DELETE FROM effort');
derive(q{'2 h'});
change();
wait_for($node, $is_fresh, 'the first change does not wait for target_lag');
is(progress(q{round(extract(epoch FROM live_cooldown - consumed_at) / 600)}), 6, 'the next one waits for half of it');
like(ask('SELECT ruststream.definitions()'), qr/target_lag => '02:00:00'/, 'definitions has target_lag');

# ---------------------------------------------------------------------- what ends one

change();
offer_turns();
is(ask($is_fresh), 'f', 'a change waits');
is(ask($status), 'ok|t', 'status shows the cooldown in a healthy state');
is(ask(q{SELECT cause FROM ruststream.why(subscription => 'offer', key => '1')}), 'cooldown', 'so does why');

for my $call (
	q{CALL ruststream.wait_for('offer', '3 min')},
	q{CALL ruststream.drain('offer')},
	q{SELECT ruststream.run_pending('offer')},
	q{SELECT ruststream.refresh('offer')},
	q{SELECT ruststream.refresh('offer', 'SELECT 1')},
	q{SELECT ruststream.derive('offer', 'gross', target_lag => '1 h')})
{
	set_progress(q{live_cooldown = now() + '1 day', bulk_cooldown = now() + '1 day'});
	change();
	ask($call);
	wait_for($node, $is_fresh, "no cooldown delays $call");
}

derive('NULL');
unlike(ask('SELECT ruststream.definitions()'), qr/target_lag/, 'a call without target_lag removes it');
set_progress(q{paced_at = now() + '1 day', live_cooldown = now() + '1 day 1 s'});
change();
wait_for($node, $is_fresh, 'a clock that is set back ends a cooldown');

# ---------------------------------------------------------------------- a view that fails as a whole

my $gross = 'CREATE OR REPLACE VIEW gross AS SELECT id, price * (SELECT max(rate) FROM tax) AS price FROM item';

ask("$gross WHERE (SELECT sum(sqrt(n::numeric)) / min(rate) FROM tax, generate_series(1, 20000) AS n) > 0");
for my $case ([ 'true', 'live_cooldown', 'a consistent run' ], [ 'false', 'bulk_cooldown', 'a refresh' ])
{
	my ($consistent, $cooldown, $name) = @$case;

	ask("SELECT ruststream.derive('offer', 'gross', consistent => $consistent)");
	catch_up();
	ask(q{UPDATE tax SET rate = 0; SELECT ruststream.refresh('offer')});
	wait_for(
		$node,
		'SELECT failures > 0 AND paced_at >= failed_at FROM ruststream_internal.progress',
		"$name that was requested cools down after a failure");

	set_progress("$cooldown = now() + '1 day', retry_at = now() + '1 day'");
	ask(q{SELECT ruststream.alter_subscription('offer', retry_delay => '1 ms')});
	ask('UPDATE tax SET rate = ' . (1000 + ++$price));
	offer_turns();
	is(ask($is_fresh), 'f', 'a change does not end that cooldown');
	ask(q{SELECT ruststream.resume('offer')});
	wait_for($node, $is_fresh, 'resume does');
}
ask($gross);

# ---------------------------------------------------------------------- a key that fails

ask(q{CREATE TRIGGER toil_first BEFORE UPDATE ON offer FOR EACH STATEMENT EXECUTE FUNCTION toil();
	ALTER TABLE offer ADD CONSTRAINT not_free CHECK (price <> 0); INSERT INTO effort VALUES (20000)});
catch_up();
set_progress('bulk_cooldown = DEFAULT');
ask('UPDATE item SET price = 0');
wait_for(
	$node,
	q{SELECT bulk_cooldown > '2001-01-01' FROM ruststream_internal.progress},
	'the retries of a key cool down');
set_progress(q{bulk_cooldown = now() + '1 day'});
change();
ask('ALTER TABLE offer DROP CONSTRAINT not_free; DROP TRIGGER toil_first ON offer; DELETE FROM effort');
offer_turns();
is(ask($is_fresh), 'f', 'a change of the key does not end that cooldown');
ask(q{SELECT ruststream.resume('offer')});
wait_for($node, $is_fresh, 'resume does');

# ---------------------------------------------------------------------- large changes

# With a timeout, a run writes only one batch.  The source is too small to measure, so no run writes the whole view.
ask('INSERT INTO item SELECT generate_series(2, 2400), 0; ANALYZE item');
catch_up();
ask('ANALYZE offer');
set_progress(q{bulk_cooldown = now() + '1 day', batch_keys = 10, page_time = 0});
ask(q{SELECT ruststream.alter_subscription('offer', timeout => '1 h')});
ask('UPDATE item SET price = -1 WHERE id > 1250');
wait_until($node, 'SELECT added > 0 FROM ruststream_internal.progress');
change();
wait_for($node, "SELECT price = $price * (TABLE tax) FROM offer WHERE id = 1", 'a small change passes a large one');
offer_turns();
is(ask($is_fresh) . ask($status), 'fok|t', 'the large one waits for its own cooldown');
ask(q{SELECT ruststream.refresh('offer', 'SELECT generate_series(1251, 2400)')});
wait_for($node, $is_fresh, 'a refresh of many keys does not');

# ---------------------------------------------------------------------- the halves of a failed batch

ask(q{SELECT ruststream.derive('offer', 'gross');
	CREATE TRIGGER toil_first BEFORE UPDATE ON offer FOR EACH STATEMENT EXECUTE FUNCTION toil();
	ALTER TABLE offer ADD CONSTRAINT not_second CHECK (id <> 2 OR price = 0)});
catch_up();
set_progress(q{split_cooldown = now() + '1 day'});
ask('UPDATE item SET price = 1 WHERE id IN (2, 3)');
wait_until($node, q{SELECT count(*) = 2 FROM ruststream_internal.waiting WHERE lane = 'split'});
change();
wait_for($node, "SELECT price = $price * (TABLE tax) FROM offer WHERE id = 1", 'a change passes the halves of a batch');
offer_turns();
is(ask('SELECT price FROM offer WHERE id = 3') . ask($status), '0ok|t', 'these wait for their own cooldown');
is(ask(q{SELECT cause FROM ruststream.why(subscription => 'offer', key => '3')}), 'cooldown', 'why says so');
ask(q{INSERT INTO effort VALUES (100000); SELECT ruststream.resume('offer')});
wait_for($node, 'SELECT price > 0 FROM offer WHERE id = 3', 'resume ends it');
is(progress(q{split_cooldown > '2001-01-01'}), 't', 'an expensive half begins the next one');
ask('ALTER TABLE offer DROP CONSTRAINT not_second; DROP TRIGGER toil_first ON offer; DELETE FROM effort');
ask(q{SELECT ruststream.resume('offer')});
catch_up();

# ---------------------------------------------------------------------- compiling

# Only compiling calls this function.
ask(<<'SQL');
CREATE OR REPLACE FUNCTION ruststream_internal.check_sources(subscription_id integer) RETURNS void LANGUAGE plpgsql AS
	'BEGIN PERFORM sum(sqrt(n::numeric)) FROM generate_series(1, 1000000) AS n; END';
SQL
set_progress('live_cooldown = DEFAULT');
ask(q{SELECT ruststream.alter_subscription('offer', timeout => '2 h')});
change();
wait_until($node, $is_fresh);
is(progress('live_cooldown > paced_at'), 't', 'a cooldown follows a cheap run after expensive compiling');

# ---------------------------------------------------------------------- refusals

like(
	($node->psql('postgres', q{SELECT ruststream.derive('offer', 'gross', target_lag => '-1 s')}))[2],
	qr/ERROR: .*target_lag/,
	'target_lag cannot be negative');
like(
	($node->psql('postgres', q{SELECT ruststream.alter_subscription('offer', min_interval => '1 s')}))[2],
	qr/Pass target_lag/,
	'a derived table has no min_interval');

done_testing();
