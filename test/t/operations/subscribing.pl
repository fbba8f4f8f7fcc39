# subscribe refuses a definition that would lose the order of a FIFO group, or take rows from another handler.  Stored
# definitions keep working.  Both editions behave alike.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('subscribing', conf => "ruststream.workers = off\nclient_min_messages = warning");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE plain OWNER app; GRANT CREATE ON SCHEMA public TO app');
$node->safe_psql('plain', slurp_file(plain_script()), extra_params => [ '-U', 'app' ]);
my ($database, $session, $other);

my $NEEDS_POLICY = qr/^22023 .*needs on_error.*HINT: .*'retry', .* keeps its place.*'retry_after', .* overtake/s;
my $SHARES = qr/^55000 .*would share the rows.*HINT: .*shares_rows => true/s;

sub rows { return RuststreamNode::rows_of($session, $_[0]); }

# Call some of our functions in one statement.  Return its warnings, and its error with the SQLSTATE.
sub call
{
	my @calls = @_;
	my $messages = '';
	local $SIG{__WARN__} = sub { $messages .= $_[0] };

	eval {
		$session->do('SELECT ' . join ', ', map { "ruststream.$_" } @calls);
	}
	  or $messages .= $session->state . ' ' . $session->errstr;
	return $messages;
}

# Make the second call while the transaction of the first is open.  Return the second call's SQLSTATE.
sub race
{
	my ($first, $second) = @_;

	$session->do("BEGIN; SELECT ruststream.$first");
	$other->do("SELECT ruststream.$second", { pg_async => PG_ASYNC });
	wait_until($node, "SELECT count(*) > 0 FROM pg_locks WHERE pid = $other->{pg_pid} AND NOT granted");
	$session->do('COMMIT');
	return eval { $other->pg_result } ? '' : $other->state;
}

sub unsubscribe_all { return rows('SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions'); }

# Delete all subscriptions, and run their definitions.
sub redefine
{
	my $definitions = rows('SELECT ruststream.definitions()');

	unsubscribe_all();
	return rows($definitions);
}

# Change the stored subscriptions to a state that only an earlier version could store.
sub store { return $node->safe_psql($database, "UPDATE ruststream_internal.subscription SET $_[0]"); }

sub confirmed
{
	return rows(q{SELECT string_agg(name, ' ' ORDER BY name) FROM ruststream.subscriptions WHERE shares_rows});
}

sub test_fifo
{
	my $fifo = q{create_queue('stream', groups => true, fifo => true)};
	my $bare = q{subscribe('stream', 'stream', 'invoice')};
	my $policy = 'SELECT on_error FROM ruststream.subscriptions';

	call($fifo);
	like(call($bare), $NEEDS_POLICY, 'a subscription to a FIFO queue needs on_error');
	like(call(q{subscribe('stream', 'stream', NULL)}), $NEEDS_POLICY, '.. also without a handler');
	is(call(qq{subscribe('stream', 'stream', 'invoice', on_error => '$_')}), '', ".. which can be $_")
	  for qw(retry_after discard dead_letter retry);
	like(call($bare), $NEEDS_POLICY, 'a repeated call cannot omit it');
	like(call(q{alter_subscription('stream', reset => '{on_error}')}), $NEEDS_POLICY, 'nor can it be reset');

	store('on_error = NULL');
	is(call($fifo, $bare, q{alter_subscription('stream', workers => 2)}, q{resume('stream')}),
		'', 'a stored subscription without on_error can be repeated, altered and resumed');
	is(rows($policy), '', '.. and stays as it is');
	redefine();
	is(rows($policy), 'retry_after', 'its definition names the former default');

	unsubscribe_all();
	call(q{create_queue('stream', groups => true, fifo => false)}, $bare);
	like(call($fifo), $NEEDS_POLICY, 'a queue cannot become FIFO while a subscription lacks on_error');
	is(call(q{alter_subscription('stream', on_error => 'retry')}, $fifo), '', '.. but afterwards it can');

	unsubscribe_all();
	call(q{create_queue('stream', groups => true, fifo => false)});
	is(race($bare, $fifo), '22023', 'a queue does not become FIFO beside a new subscription');
	unsubscribe_all();
	is(race($fifo, $bare), '22023', '.. whichever begins first');
	return;
}

# The table has no outcome column, so an undecodable task is tried again.
sub test_undecodable
{
	my ($order) = @_;

	rows(<<"SQL");
CREATE TABLE log (id int PRIMARY KEY, part text DEFAULT 'log', payload text,
	due timestamptz NOT NULL DEFAULT clock_timestamp());
CREATE INDEX ON log (part, due, id);
CREATE INDEX ON log (due, id);
SELECT ruststream.attach_queue('log', 'id', $order, retry_after_column => 'due', payload_column => 'payload',
	delete_finished => true);
SELECT ruststream.subscribe('log', 'log', 'invoice', on_error => 'retry', retry_delay => '1 h');
INSERT INTO log (id, payload) VALUES (1, 'no JSON'), (2, '2');
SQL
	$node->psql($database, q{CALL ruststream.drain('log', 2)}, extra_params => [ '-U', 'app' ]);
	is(rows(q{SELECT count(*) > 0 FROM ruststream.failure WHERE subscription = 'log'}), 't', 'a task is undecodable');
	is(rows('SELECT count(*) FROM log'), 2, ".. and keeps its place with on_error => 'retry' and $order");
	rows(q{SELECT ruststream.detach_queue('log'); DROP TABLE log});
	return;
}

sub test_shared_rows
{
	my $invoice = q{subscribe('invoice', 'orders', 'invoice')};
	my $mail = q{subscribe('mail', 'orders', 'mail')};

	call($_) for q{create_queue('orders')}, $invoice;
	like(call($mail), $SHARES, 'a second handler is refused');
	like(call(q{subscribe('mail', 'orders', NULL)}), $SHARES, '.. also one outside the server');
	is(call(q{subscribe('mail', 'orders', 'invoice')}), '', 'the same handler may subscribe twice');
	rows('ALTER FUNCTION invoice RENAME TO bill');
	is(call(q{subscribe('mail', 'orders', 'bill')}), '', '.. also after a rename');
	rows('ALTER FUNCTION bill RENAME TO invoice');
	like(call(q{alter_subscription('mail', handler => 'mail')}), $SHARES, 'alter_subscription is refused too');
	is(call(q{alter_subscription('mail', handler => 'mail', shares_rows => true)}), '', '.. unless it confirms');
	is(call($invoice), '', 'the first subscription can be repeated');
	like(call($_), $SHARES, "the pair keeps its confirmation: $_")
	  for $mail, q{alter_subscription('mail', shares_rows => false)},
	  q{alter_subscription('mail', reset => '{shares_rows}')};

	call(q{alter_subscription('invoice', shares_rows => true)});
	like(call(q{subscribe('third', 'orders', NULL)}), $SHARES, 'a third handler needs its own confirmation');
	is(call($mail), '', 'one confirmation is enough for a pair');
	redefine();
	is(confirmed(), 'invoice', 'the definitions work if only the older subscription has it');

	store('shares_rows = false');
	is(call($mail, q{resume('mail')}), '', 'a stored pair without a confirmation can be repeated and resumed');
	redefine();
	is(confirmed(), 'invoice', '.. and its definitions confirm it');

	unsubscribe_all();
	is(race($invoice, $mail), '55000', 'the second of two concurrent handlers is refused');
	unsubscribe_all();
	like(
		call(q{schedule('tick', '@yearly', 'tick')}, q{alter_subscription('tick', shares_rows => true)}),
		qr/^22023 .*only a subscription to a queue/,
		'a schedule has no shares_rows');
	return;
}

sub test_shared_groups
{
	is( call(
			q{subscribe('all', 'stream', 'invoice', '*', dead_letter => 'dead', on_error => 'retry')},
			q{subscribe('dead', 'stream', 'mail', on_error => 'retry')}),
		'',
		'the group * does not include its dead letters');
	like(call(qq{alter_subscription($_)}), $SHARES, "a change of the groups is refused: $_")
	  for q{'all', reset => '{dead_letter}'}, q{'dead', group_name => 'live'};
	like(
		call(q{attach_queue('stream', 'id', processed_at_column => 'processed_at', outcome_column => 'outcome')}),
		qr/^55006 .*cannot change the group_column/m,
		'attaching again cannot merge the groups');
	unsubscribe_all();
	return;
}

for my $name (qw(postgres plain))
{
	$database = $name;
	note "database $database";
	($session, $other) = map { $node->open_session($database, 'app') } 1 .. 2;
	rows(<<'SQL');
CREATE FUNCTION invoice(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION mail(jsonb) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION tick() RETURNS void LANGUAGE sql AS '';
SQL
	test_fifo();
	test_undecodable($_) for q{group_column => 'part', fifo => true}, q{partition_key_column => 'part'};
	test_shared_rows();
	test_shared_groups();
}

done_testing();
