# Call every function that an ordinary role may call with unusual arguments: NULL, empty, very long
# and invalid values.  Attach its trigger functions to tables, views and foreign tables in every way
# that the server allows.  The server must not crash, and each statement must succeed or raise an
# ordinary error.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('arguments', keep_sessions => 0, views => 1, conf => <<'CONF');
log_statement = none
log_min_messages = log
CONF

sql_connects_to($node);

sql(<<"SQL");
CREATE ROLE somebody LOGIN;
ALTER ROLE somebody SET client_min_messages = error;
ALTER ROLE somebody SET search_path = odd;
CREATE SCHEMA odd AUTHORIZATION somebody;
CREATE EXTENSION postgres_fdw;
CREATE SERVER itself FOREIGN DATA WRAPPER postgres_fdw
	OPTIONS (host '@{[ $node->host ]}', port '@{[ $node->port ]}', dbname 'postgres');
GRANT USAGE ON FOREIGN SERVER itself TO somebody;
CREATE USER MAPPING FOR somebody SERVER itself OPTIONS (user 'somebody', password_required 'false');
SQL
sql(<<'SQL', role => 'somebody');
SELECT ruststream.create_queue('odd.jobs');
CREATE TABLE odd.copy (LIKE odd.jobs);
CREATE FUNCTION odd.handle(job odd.jobs) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('odd', 'odd.jobs', 'odd.handle', workers => 0);
CREATE TABLE odd.unattached (id bigint PRIMARY KEY, payload jsonb);
CREATE TABLE odd.plain (id bigint);
CREATE TABLE odd.parts (id bigint) PARTITION BY RANGE (id);
CREATE TABLE odd.part PARTITION OF odd.parts DEFAULT;
CREATE TABLE odd.remote (id bigint);
CREATE VIEW odd.view AS SELECT * FROM odd.plain;
CREATE FOREIGN TABLE odd.elsewhere (id bigint) SERVER itself OPTIONS (table_name 'remote');
SQL

# ruststream.wait would otherwise wait for its whole timeout.
sql(q{ALTER ROLE somebody SET statement_timeout = '200 ms'});

# Execute lines of statements in one session of this role.  Return how many lines have raised an
# error.
sub run_all
{
	my ($what, @lines) = @_;
	my ($status, undef, $errors) = $node->psql(
		'postgres', join('', map { "$_\n" } @lines),
		on_error_stop => 0,
		extra_params => [ '-U', 'somebody', '-v', 'VERBOSITY=sqlstate', '-o', '/dev/null' ]);
	my %failed;

	$failed{$1} //= $2 while $errors =~ /^psql:<stdin>:(\d+): ERROR:  (\w+)/mg;
	is($status, 0, "$what: the server survives " . @lines . ' lines') or diag(substr($errors, -1000));
	is( join('',
			map { substr("$failed{$_} $lines[$_ - 1]", 0, 1000) . "\n" }
			grep { $failed{$_} =~ /^XX/ } sort keys %failed),
		'',
		"$what: no internal error");
	return scalar keys %failed;
}

# ------------------------------------------------------------------- arguments

# Use these values for arguments of every type.  The server refuses a value that the type does not
# allow.
my @values = (
	'NULL', map { "'$_'" } '', ' ', '.',
	'"', '""', '(', '()',
	'*', 'odd', 'odd.jobs', 'odd.copy',
	'odd.view', 'odd.handle', 'odd.handle(odd.jobs)', 'pg_class',
	'a.b.c.d', 'id', 'payload', '0',
	'1', '-1', '2147483647', '4294967295',
	'-9223372036854775808', '9223372036854775807', '-178000000 years', '178000000 years',
	'true', '{}', '{NULL}', '[]',
	'null', '{"a": {"b": 1}}', 'lease', 'advisory_lock',
	'retry', 'serializable', 'jobs-{id}', '{',
	'x' x 10000);

# With these values, a call gets far enough to use its other arguments.
my %usual = (
	name => 'odd',
	subscription => 'odd',
	queue => 'odd.jobs',
	handler => 'odd.handle',
	source => 'odd.copy',
	id_column => 'id',
	older_than => '0',
	payload => '{}',
	sql => 'SELECT 1',
	delete_finished => 'true',
	'ruststream.attach_queue queue' => 'odd.unattached');

my @routines;
for (split /\n/, sql(<<'SQL'))
SELECT p.oid::regproc, p.prokind, a.n, regexp_replace(a.type::regtype::text, '^("any"|anycompatible)$', 'text'), p.proargnames[a.n],
	a.n > p.pronargs - p.pronargdefaults
FROM pg_proc AS p LEFT JOIN LATERAL unnest(p.proargtypes) WITH ORDINALITY AS a (type, n) ON true
WHERE p.pronamespace::regnamespace::text ~ '^ruststream' AND has_function_privilege('somebody', p.oid, 'EXECUTE')
	AND p.prorettype NOT IN ('trigger'::regtype, 'event_trigger'::regtype)
ORDER BY p.oid, a.n
SQL
{
	my ($name, $kind, $n, $type, $argument, $has_default) = split /\|/;

	push @routines, { name => $name, kind => $kind, arguments => [] } if $n eq '' || $n == 1;
	push @{ $routines[-1]{arguments} },
	  {
		type => $type,
		usual => $usual{"$name $argument"} // $usual{$argument},
		name => $has_default eq 't' ? "$argument => " : ''
	  }
	  if $n ne '';
}
cmp_ok(scalar @routines, '>', 20, 'the catalog contains the functions');

# Arguments that are left out have their defaults, or are NULL.  Roll back functions.  Procedures
# end their transactions themselves.
sub call
{
	my ($routine, @given) = @_;
	my @arguments = @{ $routine->{arguments} };
	my @list = map { "$arguments[$_]{name}" . ($given[$_] // 'NULL') . "::$arguments[$_]{type}" }
	  grep { defined $given[$_] || $arguments[$_]{name} eq '' } 0 .. $#arguments;
	my $call = "$routine->{name}(" . join(', ', @list) . ')';

	return $routine->{kind} eq 'p' ? "CALL $call;" : "BEGIN; SELECT * FROM $call; ROLLBACK;";
}

my @calls;
srand(1);
for my $routine (@routines)
{
	my @arguments = @{ $routine->{arguments} };
	my @usual = map { defined $_->{usual} ? "'$_->{usual}'" : undef } @arguments;

	push @calls, call($routine, @usual), call($routine, ('NULL') x @arguments);
	for my $i (0 .. $#arguments)
	{
		push @calls, call($routine, @usual[ 0 .. $i - 1 ], $_, @usual[ $i + 1 .. $#usual ]) for @values;
	}
	for (1 .. 10 * @arguments)
	{
		push @calls, call($routine, map { rand() < 0.5 ? $_ : $values[ rand @values ] } @usual);
	}
}
cmp_ok(run_all('arguments', @calls), '<', @calls, 'some calls succeed');

# -------------------------------------------------------------------- triggers

my @attachments;
for my $function (split /\n/, sql(<<'SQL'))
SELECT oid::regproc FROM pg_proc
WHERE pronamespace::regnamespace::text ~ '^ruststream' AND prorettype = 'trigger'::regtype
	AND has_function_privilege('somebody', oid, 'EXECUTE')
SQL
{
	for my $table (qw(plain parts part view elsewhere))
	{
		for my $time ('BEFORE', 'AFTER', 'INSTEAD OF')
		{
			for my $unit ('ROW', 'STATEMENT')
			{
				for my $events ('INSERT OR UPDATE OR DELETE', 'TRUNCATE')
				{
					push @attachments,
						"BEGIN; INSERT INTO odd.plain VALUES (1); INSERT INTO odd.parts VALUES (1);"
					  . " CREATE TRIGGER odd $time $events ON odd.$table FOR EACH $unit EXECUTE FUNCTION $function('', 'x');"
					  . " $_; DROP TRIGGER odd ON odd.$table; COMMIT;"
					  for "INSERT INTO odd.$table VALUES (1)", "UPDATE odd.$table SET id = 2", "DELETE FROM odd.$table",
					  "TRUNCATE odd.$table";
				}
			}
		}
	}
}
cmp_ok(run_all('triggers', @attachments), '<', @attachments, 'some triggers are fired');

my (undef, undef, $error) = $node->psql('postgres', <<'SQL', extra_params => [ '-U', 'somebody' ]);
SET statement_timeout = 0;
CREATE TRIGGER odd BEFORE INSERT ON odd.plain FOR EACH ROW EXECUTE FUNCTION ruststream.wake();
INSERT INTO odd.plain VALUES (1);
SQL
like($error, qr/can only be called by an AFTER trigger/, 'a trigger that would discard rows is refused');

$node->stop;
done_testing();
