# Four recipes keep their promises with concurrent publishers and late commits, in both editions.
#
# No worker runs, and the recipes' delays are an hour, so the test alone decides when a task is due and when it runs.
use strict;
use warnings;

use DBD::Pg qw(:async);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('recipe_races', extension => 0, conf => "ruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE ROLE writer LOGIN; CREATE DATABASE extension OWNER app; CREATE DATABASE plain OWNER app'
);
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');
$node->open_session('plain', 'app')->do(slurp_file(plain_script()));

# $early and $late are publishers.  If one of them must wait for a lock, the test dies.
my ($edition, $main, $early, $late, $worker);
sql_connects_to($node, database => \$edition, role => 'app', setup => 'SET client_min_messages = error');
ask_uses(\$main);

# Run the definitions of a recipe.
sub define
{
	my ($definitions) = slurp_file(source_dir() . "/examples/$_[0].sql") =~ /\A(.*?)^-- Try it/ms;

	return sql($definitions =~ s/'1 s'/'1 h'/gr);
}

sub drain
{
	return ask(map { "CALL ruststream.drain('$_')" } @_);
}

# Make the open tasks of a queue due, or only those that meet a condition.
sub make_due
{
	my ($queue, $condition) = @_;

	return ask("UPDATE $queue SET retry_after = now() WHERE processed_at IS NULL AND " . ($condition // 'true'));
}

# Deliver one task, and run some code after its transaction has written to a table, but before that transaction commits.
sub during_delivery
{
	my ($subscription, $table, $code) = @_;

	ask("CREATE OR REPLACE TRIGGER hold AFTER INSERT ON $table FOR EACH ROW EXECUTE FUNCTION hold()",
		'SELECT pg_advisory_lock(1)');
	$worker->do("CALL ruststream.drain('$subscription', 1)", { pg_async => PG_ASYNC });
	wait_until($node, "SELECT cardinality(pg_blocking_pids($worker->{pg_pid})) > 0");
	$code->();
	ask('SELECT pg_advisory_unlock(1)');
	$worker->pg_result;
	return;
}

sub check_debounce
{
	my $oldest = 'id = (SELECT min(id) FROM changed_invoice)';
	my $totals = sub {
		make_due('changed_invoice', @_);
		drain('rebuild');
		return ask('DELETE FROM rebuilt RETURNING invoice, total');
	};

	define('debounce');
	ask($late, 'BEGIN', 'INSERT INTO line VALUES (7, 100)');
	ask($early, ('INSERT INTO line VALUES (7, 1)') x 2);
	is($totals->($oldest), '', "$edition, debounce: no rebuild starts while a later change waits");
	is($totals->(), '7|2', '.. and the last change causes one');
	ask($late, 'COMMIT');
	is($totals->(), '7|102', '.. a late commit gets its own rebuild, although its task has a lower id');

	ask($early, 'INSERT INTO line VALUES (7, 1)');
	make_due('changed_invoice');
	during_delivery('rebuild', 'rebuilt', sub { ask($late, 'INSERT INTO line VALUES (7, 100)') });
	is($totals->(), "7|103\n7|203", '.. a change during a rebuild does not wait, and gets another rebuild');

	# The handler sees this state if a transaction commits between the claim and the check.
	ask($early, ('INSERT INTO line VALUES (8, 1)') x 2);
	make_due('changed_invoice');
	is(ask("SELECT postpone(task, '1 h') FROM changed_invoice AS task WHERE $oldest"),
		't', '.. a task that is already due postpones the rebuild too');
	is($totals->(), '8|2', '.. and then rebuilds');

	ask($early, ('INSERT INTO line VALUES (9, 1)') x 4);
	ask(q{UPDATE changed_invoice SET published_at = published_at - interval '1 h'});
	is($totals->($oldest), '', '.. the old tasks of a long transaction are a new burst');
	ask(q{UPDATE burst SET since = since - interval '1 min'});
	is($totals->($oldest), '9|4', '.. a burst that lasts for a minute gets a rebuild');
	is($totals->($oldest), '', '.. after which the minute starts again');
	is($totals->(), '9|4', '.. and the end of the burst gets another');

	ask('GRANT INSERT ON line TO writer');
	sql('INSERT INTO line VALUES (10, 1)', role => 'writer');
	is($totals->(), '10|1', '.. a writer needs no privilege on the queue');
	return;
}

sub check_reminder
{
	my $move = sub { "UPDATE appointment SET remind_at = '$_[0]-06-01'" };
	my $sent = sub {
		drain('remind');
		return ask('DELETE FROM sent RETURNING extract(year FROM remind_at)');
	};

	define('reminder');
	ask($early, q{INSERT INTO appointment VALUES (1, '2001-06-01')}, $move->(2002), $move->(2001));
	is($sent->(), 2001, "$edition, reminder: a time that was moved and restored gets one reminder");
	ask($early, $move->(2001) . ', task_id = 1');
	is($sent->() . ask('SELECT task_id FROM appointment'), 3, '.. saving an outdated copy of the row changes nothing');

	ask($early, 'BEGIN', $move->(2003));
	$late->do('SET LOCAL lock_timeout = 0; ' . $move->(2004), { pg_async => PG_ASYNC });
	wait_until($node, "SELECT cardinality(pg_blocking_pids($late->{pg_pid})) > 0");
	ask($early, 'COMMIT');
	$late->pg_result;
	is($sent->(), 2004, '.. of two concurrent writers, the last to commit wins');

	ask($early, $move->(2005));
	ask($late, 'BEGIN', $move->(2006));
	is($sent->(), 2005, '.. a move has no effect before its commit');
	ask($late, 'COMMIT');
	during_delivery('remind', 'sent', sub { ask($early, $move->(2007)) });
	is($sent->(), "2006\n2007", '.. a late commit gets its reminder, and so does a move during a delivery');

	for my $withdrawal ('UPDATE appointment SET remind_at = NULL', 'DELETE FROM appointment')
	{
		ask($early, $move->(2008), 'ALTER TABLE sent ADD CONSTRAINT outage CHECK (false)');
		drain('remind');
		ask($late, $withdrawal, 'ALTER TABLE sent DROP CONSTRAINT outage');
		make_due('reminder');
		is($sent->(), '', ".. $withdrawal withdraws a reminder that waits for a retry");
	}

	ask('GRANT INSERT ON appointment TO writer');
	sql(q{INSERT INTO appointment VALUES (2, '2009-06-01')}, role => 'writer');
	is($sent->(), 2009, '.. a writer needs no privilege on the queue');
	return;
}

sub check_failure
{
	my $is_dead = q{SELECT outcome = 'dead' FROM refund WHERE payload = '4'};
	my $alerts = sub {
		ask(q{SELECT ruststream.run_now('watch')});
		drain('watch', 'alerts');
		return ask('DELETE FROM alerted RETURNING *');
	};
	my $fail_run = sub {
		$node->safe_psql($edition, <<"SQL");
UPDATE ruststream.schedule SET run_at = least(run_at, now()), due = now() WHERE id = '$_[0]'
SQL
		drain($_[0]);
	};

	define('after-failure');
	sql(<<'SQL');
CREATE FUNCTION pay_back(task jsonb) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE '%', task; END $$;
SELECT ruststream.subscribe('refunds', 'refund', 'pay_back', max_attempts => 2, retry_delay => '1 h');
SELECT ruststream.schedule(name, '0 0 29 2 *', command => 'SELECT 1 / 0', max_attempts => 2, retry_delay => '1 h')
FROM unnest('{slow, fast}'::text[]) AS name;
SQL
	ask($late, 'BEGIN', q{SELECT ruststream.publish('refund', '1')});
	ask($early, q{SELECT ruststream.publish('refund', '2')});
	drain('refunds');
	$fail_run->('slow');
	is($alerts->(), '', "$edition, failure: a task or a run that will be retried causes no alert");

	make_due('refund');
	during_delivery(
		'refunds',
		'alert',
		sub {
			ask($late, 'COMMIT');
			is($alerts->(), '', '.. nor does a dead task before its commit');
		});
	is($alerts->(), 'refund|2', '.. a dead task causes one');
	drain('refunds');
	make_due('refund');
	drain('refunds');
	ask(q{UPDATE refund SET payload = '3' WHERE id = 2});
	is($alerts->(), 'refund|1', '.. so does a task that commits late, but not the repair of a dead task');

	$fail_run->('fast') for 1 .. 2;
	is($alerts->(), 'fast|division by zero', '.. a run causes one alert after its last attempt');
	$fail_run->('slow');
	is($alerts->(), 'slow|division by zero', '.. also if a later run was already reported');
	is($alerts->(), '', '.. and no run is reported twice');

	sql(<<'SQL');
CREATE OR REPLACE FUNCTION pay_back(task jsonb) RETURNS void LANGUAGE sql AS 'SELECT pg_terminate_backend(pg_backend_pid())';
SELECT ruststream.alter_subscription('refunds', max_attempts => 1), ruststream.publish('refund', '4');
SQL

	# The plain edition may not count the first lost session.
	$node->psql($edition, work_until($is_dead), extra_params => [ '-U', 'app' ]) until ask($is_dead) eq 't';
	like($alerts->(), qr/\Arefund\|.+\z/, '.. a task that kills its session causes one alert too');
	return;
}

sub check_summary
{
	my $part = sub { qq{SELECT ruststream.publish('part', '{"import": $_[0], "part": $_[1]}')} };
	my $reports = sub {
		make_due('summary');
		drain('report');
		return ask('WITH gone AS (DELETE FROM report RETURNING *) SELECT * FROM gone ORDER BY 1');
	};

	define('after-others');
	ask($early, 'BEGIN', $part->(7, 1));
	ask($late, 'BEGIN', $part->(8, 1), $part->(7, 2));
	ask($early, $part->(8, 2), 'COMMIT');
	drain('load');
	ask($late, q{SELECT ruststream.publish('summary', to_jsonb(i)) FROM generate_series(7, 8) AS i}, 'COMMIT');
	is($reports->(), '', "$edition, summary: it waits for parts that commit late");
	ask(q{SELECT ruststream.cancel('part', 2)});
	is($reports->(), '8|0', '.. but not for a cancelled part, or the parts of another import');
	drain('load');
	is($reports->(), '7|1', '.. and counts a dead part');

	ask(<<'SQL', q{SELECT ruststream.redrive('part')});
CREATE OR REPLACE FUNCTION load_part(task jsonb) RETURNS void LANGUAGE sql AS $$
    INSERT INTO part (payload) SELECT '{"import": 9, "part": 2}' WHERE task = '{"import": 9, "part": 1}' $$
SQL
	drain('load');
	is($reports->(), '', '.. a redrive does not repeat it');

	ask($early, $part->(9, 1), q{SELECT ruststream.publish('summary', '9')});
	during_delivery('load', 'part', sub { is($reports->(), '', '.. it waits for a running part') });
	is($reports->(), '', '.. and for a part that another has published');
	drain('load');
	is($reports->(), '9|0', '.. and is then written once');
	return;
}

for my $name (qw(extension plain))
{
	$edition = $name;
	($main, $early, $late, $worker) = map { $node->open_session($edition, 'app') } 1 .. 4;
	ask($_, "SET lock_timeout = '${PostgreSQL::Test::Utils::timeout_default}s'") for $main, $early, $late;
	ask(<<'SQL');
CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1);
	RETURN NULL;
END $$
SQL
	check_debounce();
	check_reminder();
	check_failure();
	check_summary();
}

$node->stop;
done_testing();
