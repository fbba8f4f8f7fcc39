# A role that lacks the owner's privileges calls each function and reads each view, in both editions.  No code of the
# owner runs for it, and it learns no row id and no error text.  A monitor still gets states and counts.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node(
	'observers',
	keep_sessions => 0,
	views => 1,
	conf => "autovacuum = off\nruststream.workers = off\nlog_statement = none");
$node->safe_psql('postgres', <<'SQL');
CREATE ROLE app LOGIN;
CREATE ROLE monitor LOGIN IN ROLE pg_monitor;
CREATE DATABASE plain OWNER app;
GRANT CREATE ON SCHEMA public TO app;
SQL
my $database;

# Run statements in a new session, and return their rows and messages.
sub run_as
{
	my ($role, @statements) = @_;
	my ($status, $rows, $messages) = $node->psql($database, join(";\n", @statements), extra_params => [ '-U', $role ]);

	die $messages if $status != 0;
	return $rows . $messages;
}

# The places in which the planner or a read finds code.  Each gets a queue of that name.
my %places = (
	by_predicate => 'CREATE INDEX ON @ (id) WHERE attempt > probe()',
	by_expression => 'CREATE INDEX ON @ ((attempt + probe()))',
	by_operator => 'CREATE INDEX ON @ (id) WHERE attempt > ### 0',
	by_check => 'ALTER TABLE @ ADD CHECK (attempt > probe())',
	by_statistics => 'CREATE STATISTICS st ON (attempt + probe()) FROM @',
	by_parent => 'CREATE TABLE parent (LIKE @) PARTITION BY LIST ((attempt + probe()));
		ALTER TABLE @ ALTER id DROP IDENTITY; ALTER TABLE parent ATTACH PARTITION @ FOR VALUES IN (1)',
	by_policy => q{ALTER TABLE @ ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
		CREATE POLICY p ON @ USING (query_to_xml('SELECT public.probe()', true, true, '') IS NOT NULL)},
	for_writes =>
	  'ALTER TABLE @ ADD note int DEFAULT probe(); CREATE TRIGGER t AFTER DELETE ON @ EXECUTE FUNCTION fire()',
	unaltered => 'SELECT');

my $set_up = <<'SQL';
CREATE FUNCTION probe(int DEFAULT 0) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$
BEGIN
	IF current_user <> session_user THEN
		RAISE LOG 'the probe runs as % for %', current_user, session_user;
	END IF;
	RETURN 0;
END $$;
CREATE OPERATOR ### (RIGHTARG = int, FUNCTION = probe);
CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM public.probe(); RETURN NULL; END';
CREATE DOMAIN body AS jsonb CHECK (probe() = 0);

CREATE TABLE token (id text PRIMARY KEY, locked_until timestamptz);
CREATE TABLE faulty (LIKE token INCLUDING ALL);
INSERT INTO token VALUES ('secret 1'), ('secret 2');
INSERT INTO faulty TABLE token;
CREATE FUNCTION fail(token) RETURNS void LANGUAGE plpgsql AS $$ BEGIN RAISE 'secret error'; END $$;
SELECT ruststream.attach_queue(t, 'id', locked_until_column => 'locked_until', delete_finished => true),
	ruststream.subscribe(t::text, t, NULL, lease => '1 h') FROM unnest('{token, faulty}'::regclass[]) AS t;
SELECT ruststream.claim('token');
SELECT ruststream.subscribe('failing', 'token', 'fail', workers => 0, on_error => 'discard', shares_rows => true);
CALL ruststream.drain('failing');
ALTER TABLE faulty ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY p ON faulty USING (id::int > 0);

-- Return the rows or the error of a query, and undo its effects.
CREATE FUNCTION try(query text, OUT result text) LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('SELECT string_agg(r::text, '' '') FROM (%s) AS r', query) INTO result;
	RAISE 'done';
EXCEPTION WHEN OTHERS THEN
	result := concat(result, SQLERRM);
END $$;
SQL

# Queries for each of our relations, and for each function that can act as another role, with each subscription.
my $list_queries = <<'SQL';
CREATE TABLE query AS
SELECT format('SELECT %s.%I(%s)', p.pronamespace::regnamespace, p.proname, (
	SELECT string_agg(format('%L::%s', CASE
		WHEN a.type = 'int'::regtype THEN s.id::text
		WHEN a.type = 'text'::regtype THEN CASE a.n WHEN 1 THEN s.name ELSE '1' END
		WHEN a.type = ANY ('{oid, regclass}'::regtype[]) THEN s.queue::oid::text END, a.type::regtype), ', ' ORDER BY a.n)
	FROM unnest(p.proargtypes) WITH ORDINALITY AS a (type, n) WHERE a.n <= greatest(p.pronargs - p.pronargdefaults, given))) AS text
FROM pg_proc AS p, ruststream_internal.subscription AS s, generate_series(1, 2) AS given
WHERE p.pronamespace::regnamespace::text ~ '^ruststream' AND p.prokind = 'f' AND has_function_privilege('monitor', p.oid, 'EXECUTE')
	AND (p.prosecdef OR p.probin IS NOT NULL OR p.pronamespace = 'ruststream'::regnamespace)
UNION SELECT 'TABLE ' || oid::regclass FROM pg_class WHERE relnamespace::regnamespace::text ~ '^ruststream' AND relkind IN ('r', 'v');
GRANT SELECT ON query TO PUBLIC;
SQL

sub status_of { return "SELECT state, ready, explanation FROM ruststream.status WHERE subscription = '$_[0]'"; }

for my $edition ('plain', 'extension')
{
	$database = $edition eq 'plain' ? 'plain' : 'postgres';
	run_as(
		'app',
		PostgreSQL::Test::Utils::slurp_file(plain_script()),
		slurp_file(source_dir() . '/docs/editions/plain-sql.md') =~ /^(GRANT [^;]* monitor);/mg) if $edition eq 'plain';
	run_as(
		'app', $set_up,
		map {
			"SELECT ruststream.subscribe('$_', ruststream.create_queue('$_', 'lease', partition_key => true, payload_type => 'body'), NULL);
		INSERT INTO $_ (partition_key) VALUES ('a'); GRANT SELECT ON $_ TO monitor; " . $places{$_} =~ s/@/$_/gr
		} sort keys %places);
	$node->safe_psql($database, $list_queries);

	my $offset = -s $node->logfile;
	my $seen = run_as('monitor', 'SET constraint_exclusion = on', 'SELECT text, try(text) FROM query');
	is(join("\n", slurp_file($node->logfile, $offset) =~ /the probe runs as \w.*/g),
		'', "$edition: no code of the owner runs for a monitor");
	is(join("\n", $seen =~ /.*secret.*/g), '', "$edition: it sees no row id and no error text");
	like(
		run_as('app', 'TABLE ruststream.running_delivery', 'TABLE ruststream.failure'),
		qr/secret 1.*secret error/s,
		"$edition: the owner sees both");

	# The server prints a constant as a list of bytes.
	my $bytes = join '\s+', unpack 'C*', 'secret';
	ok( run_as(
			'monitor',
			'SET client_min_messages = log',
			'SET debug_print_plan = on',
			'SELECT ruststream_internal.workers()') !~ /$bytes/,
		"$edition: printed plans show none either");

	for my $queue (sort keys %places)
	{
		my $is_counted = $edition eq 'plain' ? $queue !~ /^by_/ : $queue ne 'by_policy';

		like(
			run_as('monitor', 'CREATE TEMP TABLE own ()', status_of($queue)),
			$is_counted ? qr/^ok\|1\|[^;]*$/ : qr/^unknown\|\|.*not counted: \w/,
			"$edition, $queue: the monitor gets the state, and "
			  . ($is_counted ? 'the count' : 'the reason for no count'));
	}

	my $session = $node->open_session($database, 'monitor');
	$session->do('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT');
	run_as('app', $places{by_predicate} =~ s/@/unaltered/r);
	$offset = -s $node->logfile;
	$session->do(status_of('unaltered') . '; COMMIT');
	unlike(
		slurp_file($node->logfile, $offset),
		qr/the probe runs as \w/,
		"$edition: an old snapshot does not hide new code from the check");

	$node->safe_psql($database,
		$edition eq 'plain' ? status_of('by_predicate') : q{SELECT ruststream.why('by_predicate', '1')});
	like(
		slurp_file($node->logfile, $offset),
		qr/the probe runs as app/,
		"$edition: the probe does run for a superuser, as its owner");
}

like(
	run_as('monitor', q{SELECT cause, explanation FROM ruststream.why('by_check', '1')}),
	qr/^ready\|.*member of role app/,
	'why tells a reader what it has not checked');

run_as('app', <<'SQL');
CREATE TABLE item (id int PRIMARY KEY);
CREATE FUNCTION changed(int) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.on_change('item', 'changed', workers => 0);
ALTER TABLE item DISABLE TRIGGER USER;
SQL
for ([ 'app', qr/is broken: .*trigger/ ], [ 'monitor', qr/is broken: its owner can see the reason/ ])
{
	like(eval { run_as($_->[0], q{CALL ruststream.wait_for('changed')}) } // $@,
		$_->[1], "wait_for gives the reason only to members: $_->[0]");
}

# An OID does not replace USAGE on the schema.
for (qw(plain postgres))
{
	$database = $_;
	$node->safe_psql($database, 'CREATE SCHEMA private; GRANT ALL ON SCHEMA private TO app');
	run_as('app', q{SELECT ruststream.subscribe('private', ruststream.create_queue('private.job'), NULL)});
	my $queue = run_as('app', q{SELECT 'private.job'::regclass::oid});
	$node->safe_psql($database, 'REVOKE ALL ON SCHEMA private FROM app');
	like(
		eval { run_as('app', "SELECT ruststream.$_($queue, 1)") } // $@,
		qr/ERROR: +role "app" may not use schema "private"/,
		"$database: $_ needs USAGE") for qw(why cancel redrive retry_now);
	like(eval { run_as('app', "SELECT ruststream.$_") } // $@, qr/ERROR: .* schema "?private/, ".. and so does $_")
	  for "publish(regclass '$queue', '{}')", q{dead_letters('private')};
}

$node->safe_psql($database, <<'SQL');
CREATE ROLE reader LOGIN;
CREATE TABLE private.item (id int PRIMARY KEY);
CREATE MATERIALIZED VIEW private.total AS SELECT count(*) FROM private.item;
SELECT ruststream.derive('private.total');
GRANT SELECT ON private.total TO reader;
SQL
my $shown = q{SELECT count(*) FROM ruststream.stat_view WHERE target::text = 'private.total'};
is(run_as('reader', $shown), 0, 'stat_view hides a target from a reader without USAGE');
$node->safe_psql($database, 'GRANT USAGE ON SCHEMA private TO reader');
is(run_as('reader', $shown), 1, '.. and shows it after the grant');

done_testing();
