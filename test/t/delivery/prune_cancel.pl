# A cancelled step of pruning loses no claim, and the next steps get past its slow rows.  Each call has a new session,
# as under pg_cron or behind a pooler.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('prune_cancel', keep_sessions => 0);
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE SCHEMA AUTHORIZATION app; CREATE DATABASE plain OWNER app');
local $ENV{PGUSER} = 'app';
$node->safe_psql('plain', slurp_file(plain_script()));
$node->safe_psql('plain', 'CREATE SCHEMA app');

my $database;
sql_connects_to($node, database => \$database);

# Create a queue with 30 expired rows of the same time.  Deleting row 15 runs this code, and row 20 raises an error.
sub queue
{
	my ($name, $form, $code) = @_;

	sql(<<"SQL");
SELECT ruststream.subscribe('$name', ruststream.create_queue('$name', '$form'), 'nothing', workers => 0);
INSERT INTO $name (processed_at) SELECT '2000-01-01' FROM generate_series(1, 30);
CREATE FUNCTION $name() RETURNS trigger LANGUAGE plpgsql AS \$\$
BEGIN
	IF OLD.id = 15 THEN $code; ELSIF OLD.id = 20 THEN RAISE 'it must stay'; END IF;
	RETURN NULL;
END \$\$;
CREATE TRIGGER clean_up AFTER DELETE ON $name FOR EACH ROW EXECUTE FUNCTION $name();
SQL
	return;
}

sub expired { return sql("SELECT string_agg(id::text, ',' ORDER BY id) FROM $_[0] WHERE id <= 30"); }

# Publish a task and run a statement, until only the two bad rows remain.  Return the output of each call.
sub repeat
{
	my ($name, $what, $statement, $timeout) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;
	my @calls;

	while (expired($name) ne '15,20' && time < $deadline)
	{
		sql("SELECT ruststream.publish('$name', '1')") if $name ne 'waited';
		my (undef, $output, $errors) = $node->psql($database, "SET statement_timeout = '$timeout'; $statement");
		push @calls, join '', $output, $errors =~ /ERROR:.*/g;
	}
	is(expired($name), '15,20', "$database: $what deletes all rows that can be deleted");
	like(
		sql("SELECT last_error FROM ruststream.status WHERE subscription = '$name'"),
		qr/could not delete expired rows: task 15: canceling statement/,
		"$database: .. and status names the slow row");
	return @calls;
}

for my $edition (qw(plain postgres))
{
	my $hangs = 'PERFORM pg_sleep(3600)';
	# With this, the test waits for no timeout, and a slow machine cannot time out elsewhere.
	my $cancels = "PERFORM pg_cancel_backend(pg_backend_pid()); $hangs";

	$database = $edition;
	sql(q{CREATE FUNCTION nothing(jsonb) RETURNS void LANGUAGE sql AS ''});

	queue('claimed', 'lease', $cancels);
	my @calls = repeat('claimed', 'claim', q{SELECT count(*) FROM ruststream.claim('claimed')}, 0);
	is_deeply(\@calls, [ ('1') x @calls ], "$edition: .. and each claim returns its task");

	queue('settled', 'row_lock', $cancels);
	repeat('settled', 'settle', q{SELECT ruststream.settle('settled', id) FROM ruststream.claim('settled')}, 0);
	is(sql('SELECT count(*) FROM settled WHERE processed_at IS NULL'), '0', "$edition: .. and no settlement is lost");

	queue('waited', 'lease', $cancels);
	@calls = repeat('waited', 'wait', q{CALL ruststream.wait('waited', '100 ms')}, 0);
	is(join('', @calls), '', "$edition: .. and raises no error");

	queue('worked', 'lease', $cancels);
	@calls = repeat('worked', 'work', q{CALL ruststream.work('100 ms', 'worked')}, 0);
	like($calls[0], qr/canceling statement/, "$edition: .. and raises the cancel");
	is(sql('SELECT count(*) FROM worked WHERE processed_at IS NULL'), '0', "$edition: .. after its tasks have run");

	queue('sliced', 'lease', $hangs);
	my $slice = q{CALL ruststream_internal.drain_slice('sliced', 1, '{}')};
	@calls = repeat('sliced', 'under statement_timeout, a worker', $slice, '1 s');
	like($calls[0], qr/^\{/, "$edition: .. and the cancelled time slice returns its progress");

	# Without a timeout, only the size of a statement limits the wait.
	sql(<<'SQL');
SELECT ruststream.subscribe('sized', ruststream.create_queue('sized'), 'nothing', workers => 0);
INSERT INTO sized (processed_at) SELECT '2000-01-01' FROM generate_series(1, 300);
CREATE TABLE size (rows bigint, job bigint REFERENCES sized ON DELETE SET NULL);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql
	AS 'BEGIN INSERT INTO app.size SELECT count(*) FROM gone; RETURN NULL; END';
CREATE TRIGGER note AFTER DELETE ON sized REFERENCING OLD TABLE AS gone EXECUTE FUNCTION note();
CALL ruststream.drain('sized');
SQL
	is(sql('SELECT max(rows), sum(rows) FROM size'),
		'1|300', "$edition: if a key has an action, a DELETE takes one row");
}

done_testing();
