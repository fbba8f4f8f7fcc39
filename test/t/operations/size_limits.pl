# Both editions accept input up to a limit of docs/limits.md, and refuse more with the limit and a hint.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('limits', extension => 0);
my $edition;

sql_connects_to(
	$node,
	database => \$edition,
	setup => "SET client_min_messages = error; SET statement_timeout = '${PostgreSQL::Test::Utils::timeout_default}s'");

# Return a statement's SQLSTATE, message and hint, or "ok".
sub outcome { return sql("SELECT outcome(\$statement\$ $_[0] \$statement\$)"); }

# Each case has a limit, and a call in which N is the size of the input.  noise(N) cannot be compressed.
my @cases = (
	[ 65_536, q{publish('jobs', '1', 'g', headers => jsonb_build_object('a', repeat('x', N - 9)))} ],
	[
		65_536,
		q{publish('jobs', '1', 'g', headers => jsonb_build_object('a', repeat(chr(1), 10000) || noise(N - 60009)))}
	],
	[ 2500, q{publish('jobs', '1', noise(N))} ],
	[ 2500, q{publish('jobs', '1', 'g', partition_key => noise(N))} ],
	[ 2500, q{publish('jobs', '1', 'g', unique_key => noise(N))} ],
	[ 2500, q{subscribe('long', 'jobs', 'handle', group_name => noise(N))} ],
	[ 2500, q{alter_subscription('long', dead_letter => repeat('d', N))} ],
	[ 2500, q{alter_subscription('long', lpad('handle', N))} ],
	[ 2500, q{create_queue(lpad('padded', N))} ],
	[ 700, q{create_queue('locked', 'advisory_lock', lock_key => lpad('{id}', N, 'x'))} ],
	[ 700, q{attach_queue('own', id_column => 'id', delete_finished => true, lock_key => lpad('{id}', N, 'x'))} ],
	[ 16_384, q{schedule('often', rpad(repeat('1s', 8000), N), command => 'SELECT 1')} ],
	[ 1000, q{schedule('ruler', '1 h', command => 'SELECT 1 /*' || repeat('*', N - 4) || '*/')} ],
	[ 1_000_000, q{schedule('long command', '1 h', command => rpad('SELECT 1', N))} ]);

foreach my $name (qw(extension plain))
{
	$edition = $name;
	$node->safe_psql('postgres', "CREATE DATABASE $edition");
	sql($edition eq 'plain' ? slurp_file(plain_script()) : 'CREATE EXTENSION ruststream');
	sql(<<~'SQL');
		CREATE FUNCTION outcome(statement text) RETURNS text LANGUAGE plpgsql AS $$
		DECLARE
			hint text;
		BEGIN
			EXECUTE 'SELECT ruststream.' || statement;
			RETURN 'ok';
		EXCEPTION WHEN OTHERS THEN
			GET STACKED DIAGNOSTICS hint = PG_EXCEPTION_HINT;
			RETURN format('%s %s -> %s', SQLSTATE, left(SQLERRM, 200), hint);
		END $$;
		CREATE FUNCTION noise(bytes integer) RETURNS text
			RETURN (SELECT left(string_agg(md5(i::text), ''), bytes) FROM generate_series(0, bytes / 32) AS i);
		CREATE FUNCTION handle(jsonb) RETURNS void LANGUAGE sql AS '';
		CREATE TABLE own (id integer PRIMARY KEY);
		SELECT ruststream.create_queue('jobs', groups => true, partition_key => true, unique_key => true);
		SQL

	foreach my $case (@cases)
	{
		my ($limit, $call) = @$case;

		is(outcome($call =~ s/\bN\b/$limit/r), 'ok', "$edition: $call at its limit");
		like(outcome($call =~ s/\bN\b/$limit + 1/r), qr/^54000 .* exceed $limit bytes -> \w/, '.. and above');
	}
	like(
		outcome(q{publish('jobs', to_jsonb(repeat(repeat(chr(1), 1000), 16667)), 'g')}),
		qr/^54000 the payload must not exceed 100000000 bytes -> \w/,
		"$edition: the size of a payload is that of its text");
	like(
		outcome(q{publish('jobs', (repeat('[', 1000000) || repeat(']', 1000000))::jsonb, 'g')}),
		qr/^54001 .*max_stack_depth/,
		'the server limits its nesting');
	like(outcome(q{subscribe(repeat('s', 64), 'jobs', NULL)}), qr/^42622 .* 63 bytes -> \w/, 'a long name');
	is(sql('SELECT count(*) FROM jobs'), 5, 'a refused task is not stored');

	my $create = q{create_queue('pieces', 'advisory_lock', lock_key => repeat('a{{b}}c{id}', N) || 'z')};
	like(outcome($create =~ s/N/100000/r), qr/^54000 .* 700 bytes/, "$edition: a lock_key of 1 MB");
	like(outcome($create =~ s/N/33/r), qr/^54000 .* 32 columns -> \w/, '.. or with too many columns');
	is(outcome($create =~ s/N/32/r), 'ok', '.. but not with the most columns and texts');
	sql(q{SELECT ruststream.subscribe('pieces', 'pieces', 'handle', workers => 0), ruststream.publish('pieces', '1')});
	sql(q{CALL ruststream.drain('pieces')});
	is(sql('SELECT outcome FROM pieces'), 'completed', '.. whose task runs');

	sql(<<~'SQL');
		SELECT ruststream.subscribe('stored', 'jobs', 'handle', workers => 0);
		UPDATE ruststream_internal.subscription SET group_name = repeat('g', 3000) WHERE name = 'stored';
		SELECT ruststream.alter_subscription('stored', retry_delay => '2 s');
		INSERT INTO jobs (payload, group_name, partition_key, headers)
			VALUES ('2', repeat('g', 3000), repeat('k', 3000), jsonb_build_object('a', repeat('x', 100000)));
		CALL ruststream.drain('stored');
		SQL
	is(sql(q{SELECT outcome FROM jobs WHERE payload = '2'}), 'completed', "$edition: stored values may be larger");
}

$edition = 'extension';
sql('CREATE EXTENSION ruststream_derive');
like(outcome(q{derive(lpad('totals', 2501))}), qr/^54000 .* exceed 2500 bytes -> \w/, 'the name of a derived table');

done_testing();
