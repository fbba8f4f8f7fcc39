# A transaction cannot commit while a row that it has claimed with a row lock is not settled.  In both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('unsettled', conf => "log_statement = none\nmax_prepared_transactions = 2");
$node->safe_psql(
	'postgres', 'CREATE ROLE tenant; CREATE ROLE app LOGIN IN ROLE tenant; ALTER DATABASE postgres OWNER TO app;
	CREATE DATABASE plain OWNER app; GRANT SET ON PARAMETER session_replication_role TO app');

my $database;
sql_connects_to($node, database => \$database, role => 'app', setup => 'SET client_min_messages = error');
sql(slurp_file(plain_script()), database => 'plain');

sub claim { return "SELECT * FROM ruststream.claim('$_[0]', @{[ $_[1] // 1 ]})"; }

sub settle { return "SELECT ruststream.settle('$_[0]', '$_[1]', ruststream.@{[ $_[2] // 'ack()' ]})"; }

# Run statements on full queues, in a transaction that also writes.  Return "committed", or the unsettled row that the
# last statement has named.  Return any other error, also that of an earlier statement.
sub result_of
{
	my @statements = @_;
	my $last = $statements[-1] =~ /^(?:PREPARE|COMMIT)/ ? pop @statements : 'COMMIT';
	my $session = $node->open_session($database, 'app');

	ask($session,
		'TRUNCATE a, b, leased, invoice RESTART IDENTITY',
		map { "SELECT ruststream.publish('$_', '1') FROM generate_series(1, 3)" } qw(a b leased));
	eval { ask($session, 'BEGIN', 'INSERT INTO invoice DEFAULT VALUES', @statements); 1 } or return $@;

	my $error = eval { ask($session, $last); 1 } ? '' : $session->state . " $@";
	ask($session, "COMMIT PREPARED 'p'") if !$error && $last =~ /^PREPARE/;

	my $invoices = sql('SELECT count(*) FROM invoice');
	return 'committed' if !$error && $invoices == 1;
	return "$2 $1"
	  if $invoices == 0 && $error =~ /^2D000 .*row (\d+) of subscription "(\w+)" is claimed, but not settled/s;
	return "$invoices invoices: $error";
}

my $check = 'SET CONSTRAINTS ALL IMMEDIATE';
my $prepare = "PREPARE TRANSACTION 'p'";
my ($save, $undo) = ('SAVEPOINT s', 'ROLLBACK TO s');
my @cases = (
	[ 'a claim', 'a 1', claim('a') ],
	[ 'an ack', 'committed', claim('a'), settle(a => 1) ],
	[ 'a failure', 'committed', claim('a'), $save, $undo, settle(a => 1, "failed('no')") ],
	[ 'an empty claim', 'committed', 'DELETE FROM a', claim('a') ],
	[ 'a lease', 'committed', claim('leased') ],
	[ 'one of two rows', 'a 2', claim(a => 2), settle(a => 1) ],
	[ 'one of two claims', 'a 1', claim('a'), claim('a'), settle(a => 2) ],
	[ 'a claim after a settlement', 'a 2', claim('a'), settle(a => 1), claim('a') ],
	[ 'one of two subscriptions', 'a 1', claim('a'), claim('b'), settle(b => 1) ],
	[ 'all rows', 'committed', claim(a => 2), claim('b'), $check, settle(a => 2), settle(b => 1), settle(a => 1) ],
	[
		'the ack of another task', 'a 1', claim('a'), "SELECT ruststream.settle('leased', id, lease => lease)
		FROM ruststream.claim('leased')"
	],
	[ 'an undone claim', 'committed', $save, claim('a'), $undo ],
	[ 'an undone second claim', 'a 1', claim('a'), $save, claim('b'), $undo ],
	[ 'a claim after an undone one', 'a 1', $save, claim('a'), $undo, claim('a') ],
	[ 'a released claim', 'a 1', $save, claim('a'), 'RELEASE s' ],
	[ 'an undone ack', 'a 1', claim('a'), $save, 'SAVEPOINT t', settle(a => 1), 'RELEASE t', $undo ],
	[ 'a repeated ack', 'committed', claim('a'), $save, settle(a => 1), $undo, settle(a => 1) ],
	[ 'checks of constraints', 'a 1', $check, claim('a'), $check, $check ],
	[ 'an undone check', 'a 1', claim('a'), $save, $check, $undo ],
	[ 'checks and an ack', 'committed', $check, claim('a'), $check, $save, $check, $undo, $check, settle(a => 1) ],
	[ 'another role', 'a 1', claim('a'), 'SET LOCAL ROLE tenant', $check ],
	[ 'a reset of the session', 'a 1', claim('a'), 'RESET ALL', 'CLOSE ALL' ],
	[ 'a reset after the ack', 'committed', claim('a'), settle(a => 1), 'RESET ALL' ],
	[ 'disabled triggers', 'a 1', 'SET LOCAL session_replication_role = replica', claim('a') ],
	[ 'a chained commit', 'a 1', claim('a'), 'COMMIT AND CHAIN' ],
	[ 'a prepared claim', 'a 1', claim('a'), $prepare ],
	[ 'a prepared ack', 'committed', claim('a'), settle(a => 1), $prepare ]);

for (qw(postgres plain))
{
	$database = $_;
	sql(<<'SQL');
CREATE TABLE invoice ();
SELECT ruststream.create_queue('a'), ruststream.create_queue('b'), ruststream.create_queue('leased', form => 'lease');
SELECT ruststream.subscribe(name, name::regclass, NULL) FROM unnest('{a,b,leased}'::text[]) AS name;
SQL
	for my $case (@cases)
	{
		my ($name, $expected, @statements) = @$case;

		is(result_of(@statements), $expected, "$database: $name");
	}
	like(
		eval { sql(claim('b')) } // $@,
		qr/is claimed, but not settled/,
		"$database: a claim without a transaction block fails");
}

$node->stop;
done_testing();
