# A queue that deletes its finished rows deletes no other row without consent, in both editions.  prune.pl and
# sql/prune.sql test pruning, and upgrade.pl the queues of earlier releases.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('cascades');
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app; CREATE DATABASE plain OWNER app');
local $ENV{PGUSER} = 'app';
$node->safe_psql('plain', slurp_file(plain_script()));

my $database;
sql_connects_to($node, database => \$database);

my $refusal = qr/finishing a task of \S*job would also delete rows of \S*invoice/;
my $add_key = 'ALTER TABLE invoice ADD CONSTRAINT cascading FOREIGN KEY (job) REFERENCES job ON DELETE CASCADE';
my %ways = (
	delete_finished => 'delete_finished => true',
	retention => q{processed_at_column => 'done', retention => '0'},
	lease => q{delete_finished => true, locked_until_column => 'lease'});

sub messages { return ($node->psql($database, $_[0]))[2]; }
sub counts { return sql('SELECT (SELECT count(*) FROM job), (SELECT count(*) FROM invoice)'); }
sub attaching { return "SELECT ruststream.attach_queue('job', 'id', $_[0])"; }

sub make_tables
{
	sql(<<'SQL');
DROP TABLE IF EXISTS job, invoice CASCADE;
CREATE TABLE job (id int PRIMARY KEY, done timestamptz, lease timestamptz);
CREATE INDEX ON job (id) WHERE done IS NULL;
CREATE INDEX ON job (done);
CREATE TABLE invoice (job int);
CREATE FUNCTION handle(task job) RETURNS void LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(1); END';
INSERT INTO job VALUES (1), (2);
INSERT INTO invoice VALUES (1), (2);
SQL
	return;
}

sub needs_consent
{
	my ($way) = @_;

	make_tables();
	sql($add_key);
	like(messages(attaching($way)), qr/ERROR: +$refusal.*HINT: .*cascade => true/s, 'attach_queue refuses');

	sql('ALTER TABLE invoice DROP CONSTRAINT cascading');
	sql(attaching($way) . "; SELECT ruststream.subscribe('job', 'job', 'handle', workers => 0); $add_key");
	like(messages(q{CALL ruststream.drain('job')}), $refusal, 'a later key stops the deliveries');
	like(sql(q{SELECT state, explanation FROM ruststream.status WHERE subscription = 'job'}),
		qr/^broken\|.*$refusal/, 'status names it');
	like(messages(q{SELECT ruststream.cancel('job', 1)}), $refusal, 'cancel refuses');
	is(counts(), '2|2', 'no row is lost');

	sql(attaching("$way, cascade => true"));
	sql(attaching("$way, cascade => NULL"));
	like(messages(attaching($way)), $refusal, 'a call cannot remove a consent that is needed');
	sql(sql('SELECT ruststream.definitions()'));
	sql(q{SELECT ruststream.cancel('job', 1); CALL ruststream.drain('job')});
	is(counts(), '0|0', 'with consent, cancel and the ack cascade');
	return;
}

sub key_after_claim
{
	my $worker = $node->open_session($database, 'app');

	make_tables();
	sql(attaching($ways{lease}) . q{; SELECT ruststream.subscribe('job', 'job', NULL)});
	$worker->do(q{CREATE TABLE claimed AS SELECT * FROM ruststream.claim('job')});
	sql($add_key);
	for my $outcome (qw(ack discard))
	{
		my $is_settled = eval {
			$worker->do("SELECT ruststream.settle('job', id, ruststream.$outcome(), lease => lease) FROM claimed");
		};
		like($is_settled ? '' : $worker->errstr, $refusal, "settle refuses the outcome $outcome");
	}
	is(counts(), '2|2', 'no row is lost');
	sql('DROP TABLE claimed');
	return;
}

# Only the extension lets DDL pass while a leased task runs.
sub key_during_delivery
{
	my $blocker = $node->open_session($database, 'app');

	make_tables();
	$blocker->do('SELECT pg_advisory_lock(1)');
	sql(attaching($ways{lease}) . q{; SELECT ruststream.subscribe('job', 'job', 'handle', transactional => false)});
	wait_until($node, q{SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
	sql($add_key);
	$blocker->do('SELECT pg_advisory_unlock(1)');
	wait_until($node, q{SELECT count(*) > 0 FROM ruststream.failure WHERE subscription = 'job' AND id = '1'});
	is(counts(), '2|2', 'a key that is added during a delivery deletes no row');
	return;
}

# The delivery's transaction takes its snapshot, and then waits for the migration that adds the key.
sub key_after_snapshot
{
	my ($migration, $worker) = map { $node->open_session($database, 'app') } 1 .. 2;

	make_tables();
	sql(attaching(q{delete_finished => true, lock_key => 'job-{id}', isolation => 'repeatable read'}));
	sql(q{SELECT ruststream.subscribe('job', 'job', 'handle', workers => 0)});

	# Stop the drain in the transaction before the handler's.
	sql(<<'SQL');
CREATE OR REPLACE FUNCTION ruststream_internal.trace_step(step text) RETURNS void LANGUAGE sql
AS $$ SELECT pg_advisory_xact_lock_shared(2) WHERE step = 'TAKE' $$;
SQL
	my $blocker = $node->open_session($database, 'app');
	$blocker->do('SELECT pg_advisory_lock(2)');
	$worker->do('SET ruststream.trace = on');
	$worker->do(q{CALL ruststream.drain('job')}, { pg_async => 1 });
	wait_until($node, q{SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted});
	$migration->do('BEGIN');
	$migration->do($add_key, { pg_async => 1 });
	wait_until($node, q{SELECT count(*) = 1 FROM pg_locks WHERE mode = 'ShareRowExclusiveLock' AND NOT granted});
	$blocker->do('SELECT pg_advisory_unlock(2)');
	$migration->pg_result;
	wait_until($node, q{SELECT count(*) = 1 FROM pg_locks WHERE mode = 'RowExclusiveLock' AND NOT granted});
	$migration->do('COMMIT');
	like(eval { $worker->pg_result } ? '' : $worker->errstr, $refusal, 'drain refuses');
	is(counts(), '2|2', 'no row is lost');
	return;
}

for my $edition (qw(extension plain))
{
	$database = $edition eq 'plain' ? 'plain' : 'postgres';
	subtest "$edition: $_" => \&needs_consent, $ways{$_} for sort keys %ways;
	subtest "$edition: a key after a claim" => \&key_after_claim;
	key_during_delivery() if $edition eq 'extension';
	subtest "$edition: a key after the snapshot" => \&key_after_snapshot if $edition eq 'plain';

	sql(q{SELECT ruststream.create_queue('made', retention => '0');
		CREATE TABLE line (made bigint REFERENCES made ON DELETE CASCADE)});
	like(
		messages(q{SELECT ruststream.create_queue('made', retention => '0')}),
		qr/ERROR: +finishing a task/,
		"$edition: create_queue refuses too");
}

done_testing();
