# ruststream.wait in both editions: which subscriptions are due, what ends the wait, and what it costs.
use strict;
use warnings;

use DBD::Pg qw(PG_ASYNC);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use Pooler;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node =
  new_node('wait', conf => "autovacuum = off\nstatement_timeout = ${PostgreSQL::Test::Utils::timeout_default}s");
$node->safe_psql('postgres', 'CREATE DATABASE plain; CREATE ROLE app LOGIN SUPERUSER');
$node->safe_psql('plain', slurp_file(plain_script()));
my $pooler = start_pooler($node, 2);

my ($database, $session, $waiter);
sub sql { return scalar $session->selectrow_array($_[0]) }
sub call { return "CALL ruststream.wait('{$_[0]}'::text[], '$_[1]')" }
sub due { return scalar $waiter->selectrow_array(call($_[0], $_[1] // '0')) }
sub next_xid { return sql('SELECT pg_snapshot_xmax(pg_current_snapshot())') }
sub publish { return $session->do("SELECT ruststream.publish('$_[0]', '{}' @{[ $_[1] // '' ]})") }

sub queue
{
	my ($name, $options, $settings) = (@_, '', '');

	return $session->do(<<"SQL");
SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', form => 'lease' $options), NULL,
	poll_interval => '1 h' $settings)
SQL
}

# Return the number of transactions that the waiter has begun.
sub transactions
{
	return
	  scalar $waiter->selectrow_array(
		q{SELECT split_part(virtualxid, '/', 2) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'virtualxid'}
	  );
}

# Run an action while the waiter sleeps, and return the due names.  The extension looks by itself only after 20 s.
sub due_after
{
	my ($names, $action) = @_;
	my $statement = $waiter->prepare(call($names, '1 h'), { pg_async => PG_ASYNC });

	$statement->execute;
	poll_until($node, <<'SQL') or die 'the waiter does not sleep';
SELECT count(*) = 1 FROM pg_stat_activity WHERE query LIKE 'CALL%'
	AND (wait_event = 'PgSleep' OR wait_event_type = 'Extension' AND backend_xmin IS NULL)
SQL
	$action->();
	$statement->pg_result;
	return $statement->fetchall_arrayref->[0][0];
}

for (qw(postgres plain))
{
	$database = $_;
	($session, $waiter) = map { $node->open_session($database) } 1, 2;
	$waiter->do(q{SET statement_timeout = '19 s'});

	queue($_) for qw(empty ready paused leased later held broken other);
	queue('keyed', ', partition_key => true');
	queue('limited', '', q{, rate_limit => 1, rate_period => '1 h'});
	publish($_) for qw(ready paused leased later held limited limited);
	publish('keyed', q{, partition_key => 'k'}) for 1, 2;
	$session->do(<<'SQL');
SELECT ruststream.pause('paused'), ruststream.claim('leased'), ruststream.claim('keyed'), ruststream.claim('limited');
UPDATE later SET retry_after = now() + interval '1 h';
UPDATE leased SET locked_until = now() + interval '1 h';
UPDATE keyed SET locked_until = locked_until + interval '1 h';
ALTER TABLE broken DROP COLUMN locked_until;
SELECT ruststream.create_queue('shared', form => 'lease', groups => true);
SELECT ruststream.subscribe(name, 'shared', NULL, poll_interval => '1 h') FROM unnest('{a,b,c}'::text[]) AS name
SQL

	my $xid = next_xid();
	is(due('empty,paused,leased,later,keyed', '200 ms'), '{}', "$database: the timeout returns no name");
	is(due('empty,ready'), '{ready}', 'a due subscription is named');
	is(next_xid(), $xid, 'neither call has written');
	is(due('missing,empty,broken,ready'), '{missing,broken,ready}', 'missing and broken subscriptions are due');
	is(due(''), '{}', 'an empty array only waits');
	eval { due('ready,NULL') };
	is($waiter->state, '22004', 'a name must not be null');

	$session->do('BEGIN; SELECT FROM held FOR UPDATE; LOCK other');
	my $before = transactions();
	is(due('paused,leased,keyed,limited,held,other', '300 ms'), '{}', 'rows that no claim can take are not due');
	cmp_ok(transactions() - $before, '<', 25, 'and the wait does not spin on them');
	is(due('other,ready'), '{ready}', 'a locked table does not delay the others');
	$session->do('COMMIT');
	is(due('held'), '{held}', 'a released row is due');

	$session->do(q{UPDATE later SET retry_after = now() + interval '200 ms'});
	is(due('empty,later', '1 h'), '{later}', 'a due time ends the wait');
	queue('returned', '', q{, lease => '1 h'});
	publish('returned');
	my $lease = sql(q{SELECT lease FROM ruststream.claim('returned')});
	is(due_after('empty,returned', sub { $session->do("SELECT ruststream.release('returned', '1', '$lease')") }),
		'{returned}', 'a release ends the wait');
	for my $name (qw(leased keyed))
	{
		$session->do("UPDATE $name SET locked_until = now() + interval '200 ms' WHERE locked_until IS NOT NULL");
		is(due("empty,$name", '1 h'), "{$name}", "$name: the end of a lease ends the wait");
	}
	is(due_after('empty,paused', sub { sql(q{SELECT ruststream.resume('paused')}) }), '{paused}', 'resume ends it');
	is(due_after('empty,a,b,c', sub { publish('shared', q{, group_name => 'b'}) }), '{b}', 'a publisher ends it');

	$session->do(q{UPDATE ready SET retry_after = 'epoch', published_at = 'epoch'});
	due('empty,ready');
	is(sql(q{SELECT state FROM ruststream.status WHERE subscription = 'ready'}),
		'behind', 'a waiter counts as a worker');

	queue('expired');
	$session->do(q{INSERT INTO expired (processed_at) VALUES ('epoch')});
	due('empty,expired');
	is(sql('SELECT count(*) FROM expired'), 0, 'a waiter prunes');

	if ($database eq 'plain')
	{
		for my $call (call('empty,a,c', '0'), q{CALL ruststream.work('0')})
		{
			$before = transactions();
			$waiter->do($call);
			is(transactions() - $before, 3, "$call: the poll, the return and this count take one transaction each");
		}

		queue('rare');
		my ($id, $began) = $session->selectrow_array(
			q{SELECT id, extract(epoch FROM now()) FROM ruststream_internal.subscription WHERE name = 'rare'});
		due('rare' . ',empty' x 49);
		cmp_ok($waiter->selectrow_array("SHOW ruststream_session.check_after_$id") - $began,
			'>=', 25, 'each of many subscriptions is checked less often');
		$waiter->do('SET default_transaction_read_only = on');
		is(due('rare'), '{rare}', 'but a demoted server is noticed immediately');
	}
	else
	{
		$before = transactions();
		due_after('empty', sub { publish($_) for ('other') x 200, 'empty' });
		cmp_ok(transactions() - $before, '<', 15, 'the publishers of another queue do not wake the waiter');

		# Each publisher races with a look at several groups of its table.
		my $found = 0;
		for (1 .. 200)
		{
			my $statement = $waiter->prepare(call('a' . ',c' x 30, '1 h'), { pg_async => PG_ASYNC });

			$statement->execute;
			publish('shared', q{, group_name => 'a'});
			$statement->pg_result;
			$found++ if $statement->fetchall_arrayref->[0][0] eq '{a}';
			$session->do('DELETE FROM shared');
		}
		is($found, 200, 'no wake-up is lost');
	}

	$waiter = DBI->connect("dbi:Pg:host=$pooler port=6432 dbname=$database",
		'app', undef, { RaiseError => 1, pg_expand_array => 0 });
	is(due_after('a,c', sub { publish('shared', q{, group_name => 'c'}) }), '{c}', 'wait works through PgBouncer');
	$_->disconnect for $session, $waiter;
}

done_testing();
