# publish_many has the same result as one publish for each task, but usually needs only one.  Both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use JSON::PP qw(encode_json);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('publish_many', conf => "track_functions = all\nlog_statement = none\nclient_min_messages = error");
$node->safe_psql('postgres', $_)
  for 'CREATE ROLE app LOGIN', 'CREATE ROLE publisher', 'CREATE DATABASE plain OWNER app';
$node->safe_psql('plain', slurp_file(plain_script()), extra_params => [qw(-U app)]);
$node->safe_psql('plain', <<'SQL');
GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO publisher;
GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream, ruststream_internal TO publisher;
GRANT SELECT ON ruststream_internal.queue TO publisher;
SQL

# outcome adds the tasks in one of the two ways, and rolls back.  It returns the ids and the rows, or the error.
my $harness = <<'SQL';
GRANT CREATE ON SCHEMA public TO app;
CREATE FUNCTION outcome(together boolean, role text, tasks jsonb, OUT result text, OUT calls bigint)
LANGUAGE plpgsql AS $$
DECLARE
	publish regprocedure := 'ruststream.publish(regclass, jsonb, text, int, interval, jsonb, anycompatible, timestamptz, text)';
	ids text[];
	hint text;
BEGIN
	PERFORM setval(pg_get_serial_sequence('job', 'id'), 100), setval('number', 100);
	calls := coalesce(pg_stat_get_xact_function_calls(publish), 0);
	BEGIN
		PERFORM set_config('role', role, true);
		IF together THEN
			SELECT ruststream.publish_many('job', array_agg(t -> 'payload'), options => array_agg(t - 'payload'))
			INTO ids FROM jsonb_array_elements(tasks) AS t;
		ELSE
			SELECT array_agg(ruststream.publish('job'::regclass, t -> 'payload', o.group_name, o.priority, o.delay,
				o.headers, o.partition_key, o.run_at, o.unique_key))
			INTO ids FROM jsonb_array_elements(tasks) AS t, jsonb_to_record(t) AS o (group_name text, priority int,
				delay interval, headers jsonb, partition_key text, run_at timestamptz, unique_key text);
		END IF;
		RESET ROLE;
		-- Each delay is a whole number of hours, and a test takes less than one.
		SELECT concat(ids, E'\n', string_agg(concat(to_jsonb(j) - '{retry_after, published_at}'::text[],
			floor(extract(epoch FROM j.retry_after - now()) / 3600)), E'\n' ORDER BY j.id)) INTO result FROM job AS j;
		RAISE SQLSTATE 'UNDO0';
	EXCEPTION
		WHEN SQLSTATE 'UNDO0' THEN NULL;
		WHEN OTHERS THEN
			GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
			result := concat_ws(' ', 'error', SQLSTATE, SQLERRM, hint);
	END;
	calls := coalesce(pg_stat_get_xact_function_calls(publish), 0) - calls;
END $$;
SET ROLE app;
CREATE SEQUENCE number;
GRANT USAGE ON number TO publisher;
CREATE DOMAIN small AS smallint DEFAULT 3 CHECK (VALUE < 1000);
CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql
	AS $$ BEGIN RETURN CASE WHEN nextval('number') % 3 > 0 THEN NEW END; END $$;
CREATE FUNCTION tasks() RETURNS bigint LANGUAGE plpgsql STABLE SECURITY DEFINER
	AS 'BEGIN RETURN (SELECT count(*) FROM job); END';
SQL

my $traps = <<'SQL';
CREATE SCHEMA trap;
CREATE DOMAIN trap.text AS pg_catalog.text CHECK (false);
CREATE FUNCTION trap.unnest(anyarray) RETURNS int LANGUAGE sql AS 'SELECT 1 / 0';
CREATE FUNCTION trap.fail(text, text) RETURNS boolean RETURN 1 / 0 = 1;
CREATE FUNCTION trap.fail(int, int) RETURNS boolean RETURN 1 / 0 = 1;
CREATE OPERATOR trap.= (FUNCTION = trap.fail, LEFTARG = text, RIGHTARG = text);
CREATE OPERATOR trap.= (FUNCTION = trap.fail, LEFTARG = int, RIGHTARG = int);
CREATE OPERATOR trap.> (FUNCTION = trap.fail, LEFTARG = int, RIGHTARG = int);
SQL

my $created = q{SELECT ruststream.create_queue('job', groups => true, partition_key => true, unique_key => true);
	GRANT INSERT, SELECT (id, unique_key) ON job TO publisher;};

sub attached
{
	my ($id, $payload, $key, $partitions) = @_;
	my $scope = $partitions ? ', "Te%nant"' : '';

	return <<"SQL";
CREATE TABLE job (id $id, kind varchar(9) NOT NULL DEFAULT 'usual', t small NOT NULL, "Te%nant" int DEFAULT 1,
	retry_after timestamptz NOT NULL DEFAULT clock_timestamp(), q json, "order" $payload, ordinality $key,
	PRIMARY KEY (id$scope), UNIQUE (ordinality$scope)) @{[ $partitions ? 'PARTITION BY HASH ("Te%nant")' : '' ]};
@{[ $partitions // '' ]}
SELECT ruststream.attach_queue('job', 'id', group_column => 'kind', priority_column => 't',
	partition_key_column => 'Te%nant', retry_after_column => 'retry_after', headers_column => 'q',
	payload_column => 'order', unique_key_column => 'ordinality', delete_finished => true);
GRANT INSERT, SELECT (id, ordinality$scope) ON job TO publisher;
SQL
}

my $serial = q{bigint DEFAULT nextval('number')};
my $uuid = q{uuid DEFAULT md5(nextval('number')::text)::uuid};
my $partitions = join '',
  map { "CREATE TABLE job_$_ PARTITION OF job FOR VALUES WITH (MODULUS 2, REMAINDER $_);" } 0, 1;
my $skip = 'CREATE TRIGGER skip BEFORE INSERT ON %s FOR EACH ROW EXECUTE FUNCTION skip()';
my $secured = "$created ALTER TABLE job ENABLE ROW LEVEL SECURITY; CREATE POLICY only_one ON job";

# Each table says for which tasks one INSERT must suffice.
my @tables = (
	[ 'create_queue', 'all', $created ],
	[ 'a uuid and bytea', 'all', attached($uuid, 'bytea', 'text') ],
	[ 'an id of text', 'all', attached(q{text DEFAULT 'id ' || nextval('number')}, 'json', 'varchar') ],
	[ 'partitions', 'all', attached($serial, 'text', 'text', $partitions) ],
	[ 'a column that shortens keys', 'without keys', attached($serial, 'varchar(99)', 'varchar(3)') ],
	[ 'a trigger that skips rows', 'none', $created . sprintf($skip, 'job') ],
	[
		'such a trigger on a partition',
		'none', attached($serial, 'jsonb', 'text', $partitions) . sprintf($skip, 'job_1')
	],
	[ 'a policy for tenants', 'all', "$secured USING (priority > -9 OR group_name = current_setting('role'))" ],
	[ 'a policy that hides a key', 'all', "$secured USING (payload <> '0')" ],
	[ 'a policy with a quota', 'none', "$secured USING (true) WITH CHECK (tasks() < 12)" ],
	[
		'a quota in a subquery',
		'none',
		"$secured FOR INSERT WITH CHECK ((SELECT count(id) FROM job) < 12); CREATE POLICY reader ON job FOR SELECT USING (true)"
	],
	[ 'a policy that refuses the fifth row', 'none', "$secured USING (true) WITH CHECK (id <> 105)" ]);

my %values = (
	payload => [ 1, undef, 'it\'s \\', [ [1], [2] ], { a => 1.5 } ],
	group_name => [qw(a b)],
	priority => [ -1, 0, 7 ],
	delay => [ '0', '1 h', '200 days' ],
	run_at => [ '2001-01-01 00:00+00', '2100-01-01 00:00+05' ],
	headers => [ {}, { a => 'b' } ],
	partition_key => [ 1, '01', 2, 3 ],
	unique_key => [ (map { ("k$_", "K$_") } 1 .. 9), 'k1  ' ]);

# One task among ordinary ones gets such a value.
my @odd = (
	[ group_name => undef ],
	[ group_name => 'g' x 2501 ],
	[ group_name => 'too long for some' ],
	[ priority => undef ],
	[ priority => 1000 ],
	[ delay => '-1 s' ],
	[ delay => '36501 days' ],
	[ delay => '13 months' ],
	[ run_at => 'infinity' ],
	[ headers => [] ],
	[ headers => { a => 1 } ],
	[ headers => { a => 'h' x 65_536 } ],
	[ partition_key => 'no number' ],
	[ partition_key => '1' x 2501 ],
	[ unique_key => undef ],
	[ unique_key => 'k' x 2501 ]);

sub any_of { my @values = @_; return $values[ rand @values ]; }

sub tasks_with
{
	my @names = ('payload', @_);

	return [
		map {
			+{ map { $_ => any_of(@{ $values{$_} }) } @names }
		} 1 .. 24
	];
}

my $session;
ask_uses(\$session);

# Compare both ways, and return the number of calls of publish that publish_many has needed.
sub compare
{
	my ($name, $tasks) = @_;
	my $arguments = sprintf '%s, $j$%s$j$', any_of(qw('none' 'app' 'publisher' 'publisher')), encode_json($tasks);

	ask('BEGIN');    # Both get the same now().
	my ($calls, $result) = split /\|/, ask("SELECT calls, result FROM outcome(true, $arguments)"), 2;
	is($result, ask("SELECT result FROM outcome(false, $arguments)"), $name);
	ask('COMMIT');
	return $result =~ /^error/ ? 'an error' : $calls;
}

for my $database ('postgres', 'plain')
{
	srand 1;
	$session = $node->open_session($database);
	ask($harness, q{RESET ROLE; SET TimeZone = 'Europe/Berlin'});
	for (@tables)
	{
		my ($table, $fast, $definition) = @$_;
		my $name = "$database, $table";

		ask("SET ROLE app; ALTER SEQUENCE number RESTART; $definition");
		ask(q{SELECT ruststream.publish('job', '0', 'a', partition_key => 1, unique_key => 'k2'); RESET ROLE});
		for my $round (1 .. 6)
		{
			my @names = grep { rand() < 0.5 } qw(priority headers partition_key), any_of(qw(delay run_at));
			my $has_keys = $round % 2;

			push @names, 'group_name' if $definition =~ /create_queue/ || rand() < 0.5;
			push @names, qw(unique_key partition_key) if $has_keys;
			my $calls = compare("$name: @names", tasks_with(@names));
			is($calls, 1, '.. with one INSERT for the rest') if $fast eq 'all' || $fast eq 'without keys' && !$has_keys;
		}
		for ($table =~ /create_queue|uuid/ ? @odd : ())
		{
			my ($option, $value) = @$_;
			my $tasks = tasks_with('group_name', $option);

			$tasks->[ 1 + rand 23 ]{$option} = $value;
			compare("$name: an odd $option", $tasks);
		}
		ask(q{SELECT ruststream.detach_queue('job'); DROP TABLE job});
	}

	ask("SET ROLE app; $created REVOKE SELECT (unique_key) ON job FROM publisher; SET ROLE publisher");
	my $payloads = 'ARRAY(SELECT to_jsonb(generate_series(1, 30)))';
	is( ask(qq{SELECT cardinality(ruststream.publish_many('job', $payloads, 'g', 5, '1 h', '{"a": "b"}', 7,
			options => '{"{\\"priority\\": 6}"}' || array_fill(NULL::jsonb, '{29}')))}),
		30,
		"$database: INSERT and SELECT (id) suffice");
	is( ask('RESET ROLE', q{SELECT group_name, priority, retry_after > now(), headers, partition_key, count(*)
			FROM job GROUP BY 1, 2, 3, 4, 5 ORDER BY min(id)}),
		qq{g|6|t|{"a": "b"}|7|1\ng|5|t|{"a": "b"}|7|29},
		'.. and the arguments apply to each task, unless its options override them');
	is(ask(q{SELECT ruststream.publish_many('job', '{}'), ruststream.publish_many('job', NULL)}),
		'{}|{}', "$database: no payloads add no task");
	like(
		eval { ask("SELECT ruststream.publish_many('job', '{1}', 'g', options => $_)") } // $@,
		qr/one object of options per payload/,
		"$database: these options are refused: $_"
	) for q{'{}'}, q{'{NULL, NULL}'}, q{'{1}'}, q{ARRAY[jsonb '{"key": "k"}']}, q{ARRAY[jsonb '{"payload": 1}']};
	like(
		eval {
			ask(q{SELECT ruststream.publish_many('job', array_fill(jsonb '1', '{20000}'), 'g',
				headers => jsonb_build_object('a', repeat('h', 60000)))});
		} // $@,
		qr/tasks of one call must not exceed/,
		"$database: too many copies of the headers are refused");

	# Neither a running delivery of the key's task nor the caller's search path may matter.
	my $worker = $node->open_session($database);
	ask(q{SELECT ruststream.publish('job', '0', 'g', unique_key => '2')}, $traps);
	$worker->do($_) for 'BEGIN', q{UPDATE job SET attempt = 2 WHERE unique_key = '2'};
	is(ask(<<'SQL'), '{2}', "$database: a duplicate waits for no worker");
SET LOCAL lock_timeout = '1 s';
SET LOCAL search_path = trap, pg_catalog, public;
SELECT array_positions(ruststream.publish_many('job', array_agg(to_jsonb(n)), 'g', delay => '1 h',
	options => array_agg(jsonb_build_object('unique_key', n))), NULL) FROM generate_series(1, 30) AS n
SQL
	$worker->do('ROLLBACK');
}

# The extension's publish leaves such numbers to the claim.
like(
	eval {
		ask(q{SELECT ruststream.publish_many('job', array_fill(jsonb '1', '{20}')
			|| to_jsonb(array_fill(1e131071, '{800}')), 'g')});
	} // $@,
	qr/the payload must not exceed/,
	'plain: the limit applies to the text of a later payload');

# The worker polls less often than the test waits.
$session = $node->open_session('postgres', 'app');
ask(<<'SQL');
CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
SELECT ruststream.subscribe('woken', ruststream.create_queue('woken', unique_key => true), 'handle', poll_interval => '1 h');
SQL
for my $round (1, 2)
{
	ask(qq{SELECT ruststream.publish_many('woken', array_agg(to_jsonb(n)),
		options => array_agg(jsonb_build_object('unique_key', n))) FROM generate_series(1, 30 * $round) AS n});
	ok( $node->poll_query_until('postgres', "SELECT count(processed_at) = 30 * $round FROM woken"),
		$round == 1 ? 'a worker gets the tasks' : '.. and wakes up although the first task is a duplicate');
}

done_testing();
