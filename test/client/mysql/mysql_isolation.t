# A handler on MariaDB or MySQL fails if it asks for a stricter isolation level than its transaction has.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must);
use CountingProxy;
use MysqlTest;
use Test::More;

my $VARIABLE = $server->is_mariadb ? 'tx_isolation' : 'transaction_isolation';
my $SET = 'SET SESSION TRANSACTION ISOLATION LEVEL';
my $STRICT = "$SET SERIALIZABLE";
my $HINT = qr/asked for the isolation level serializable, .* begun at read committed.*--isolation 'serializable'/s;

# Deliver one task.  Return the worker's log.
sub deliver
{
	my ($handler, $worker_url, @options) = @_;

	sql('DELETE FROM jobs; DELETE FROM effect; DELETE FROM ruststream_failure; INSERT INTO jobs (id) VALUES (1)');
	subscribe($handler, qw(--retry-delay 1h --max-retry-delay 1h), @options);
	return (run('work', $worker_url // $url, '--drain'))[2];
}

sub fails
{
	my ($name, $expected, @delivery) = @_;

	like(deliver(@delivery), $expected, "$name fails with a hint");
	is(left() . sql('SELECT COUNT(*) FROM ruststream_failure'), '101', '.. as one failure without writes');
	return;
}

sub succeeds
{
	my ($name, @delivery) = @_;
	my $log = deliver(@delivery);

	is(left(), '01', "$name succeeds") or diag($log);
	return;
}

new_queue('row_lock', qw(--retry-after retry_after));
sql(<<"SQL");
DELIMITER //
CREATE PROCEDURE asks () BEGIN $STRICT; SELECT 1; END//
CREATE PROCEDURE restores () $SET READ COMMITTED//
CREATE PROCEDURE asks_once () SET TRANSACTION ISOLATION LEVEL SERIALIZABLE//
CREATE FUNCTION asking () RETURNS INT DETERMINISTIC BEGIN $STRICT; RETURN 1; END//
DELIMITER ;
SQL

subtest 'wherever the statement stands' => sub {
	my %handlers = (
		'the first statement' => "$STRICT; $EFFECT",
		'the last statement' => "$EFFECT; $STRICT",
		'a procedure' => "CALL asks(); $EFFECT",
		'a function' => "$EFFECT; SELECT asking()",
		'dynamic SQL' => "PREPARE s FROM '$STRICT'; EXECUTE s; $EFFECT",
		'an executable comment' => "$EFFECT; /*! $STRICT */",
		'a quoted variable' => "SET \@a = IF(1, 2, 3), SESSION `$VARIABLE` = 'SERIALIZABLE'; $EFFECT",
		'a level that a later statement restores' => "$STRICT; $EFFECT; $SET READ COMMITTED",
		'a level that a later procedure restores' => "CALL asks(); $EFFECT; CALL restores()",
		'a handler that then discards its task' => "$STRICT; $EFFECT; SET \@ruststream_outcome = 'discard'");

	$handlers{'SET STATEMENT'} = "$EFFECT; SET STATEMENT sql_big_selects = 1 FOR $STRICT" if $server->is_mariadb;
	fails($_, $HINT, $handlers{$_}) for sort keys %handlers;
	fails('a restored level without pipelining', $HINT, "$STRICT; $EFFECT; CALL restores()", "$url&pipeline=off");
	fails('SET TRANSACTION without SESSION', qr/Remove SET TRANSACTION.*--isolation/, "$EFFECT; CALL asks_once()");
};

subtest 'without the reports of the server, which ProxySQL drops' => sub {
	my $proxy = CountingProxy->new($server,
		change => sub { $_[0] =~ /^query (.*), session_track_system_variables = /s ? $1 : undef });

	fails('a procedure', $HINT, "CALL asks(); $EFFECT", $proxy->url);
	succeeds('another handler', $EFFECT, $proxy->url);
};

subtest 'other requests have no effect on the task' => sub {
	succeeds("the queue's level", "CALL restores(); $EFFECT");
	succeeds('a weaker level', "$SET READ UNCOMMITTED; $EFFECT");
	succeeds('READ ONLY', "SET SESSION TRANSACTION READ ONLY; $EFFECT");
	succeeds('a string that names the level', "SELECT '$VARIABLE', 'SERIALIZABLE'; $EFFECT");
};

subtest 'the next task is not affected' => sub {
	sql('INSERT INTO jobs (id) VALUES (1), (2); DELETE FROM effect');
	subscribe("SET SESSION $VARIABLE = IF(:id = 1, 'SERIALIZABLE', \@\@$VARIABLE); $EFFECT",
		qw(--retry-delay 1h --max-retry-delay 1h));
	work();
	is(sql('SELECT id FROM effect'), 2, 'only the first task fails');
};

subtest "the queue's level decides" => sub {
	new_queue('advisory_lock', qw(--retry-after retry_after --isolation serializable));
	succeeds('serializable on such a queue', "CALL asks(); $EFFECT");
	succeeds('a handler that reads its level',
		"INSERT INTO effect (id) SELECT 1 FROM DUAL WHERE \@\@$VARIABLE = 'SERIALIZABLE'");

	new_queue('lease', qw(--retry-after retry_after --isolation read_uncommitted));
	succeeds('a plain handler at read uncommitted', $EFFECT);
	fails('read committed on that queue', qr/--isolation 'read committed'/, "CALL restores(); $EFFECT");
	succeeds('any level without our transaction', "CALL asks(); $EFFECT", undef, qw(--transactional off));
};

done_testing();
