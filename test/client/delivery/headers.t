# On every engine, the headers of a dead letter contain the reason, and in another group also its origin.  A
# program's message is stored whatever bytes it contains.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use JSON::PP;
use MysqlServer;
use Test::More;

my $drivers = `@{[program()]} --version`;
my $long = 'too much of it: ' . ('x' x 900) . "\x{c3}\x{a9}" x 200;

# The differences between the engines: database, types, the outcome syntax of handlers, and the error for a NULL in a NOT
# NULL column.
my %ENGINE = (
	sqlite => {
		start => sub { new_database(); return (url(), \&sql) },
		id => 'INTEGER PRIMARY KEY AUTOINCREMENT',
		json => ['TEXT'],
		group => 'TEXT',
		lease => 'TEXT',
		state => 'SQLITE_CONSTRAINT',
		handler =>
		  "SELECT ruststream_dead_letter('$long') WHERE :payload = 'dead'; INSERT INTO strict_effect SELECT NULL WHERE :payload = 'error'",
	},
	mysql => {
		start => sub {
			return if MysqlServer::missing();
			my $server = MysqlServer->new;
			return ($server->url, sub { $server->sql(@_) }, $server);
		},
		id => 'BIGINT NOT NULL PRIMARY KEY',
		json => [ 'JSON', 'TEXT' ],
		group => 'VARCHAR(50)',
		lease => 'DATETIME',
		state => '23000',
		handler =>
		  "SET \@ruststream_outcome = IF(:payload = 'dead', 'dead_letter', NULL), \@ruststream_reason = '$long';"
		  . " INSERT INTO strict_effect SELECT NULL FROM (SELECT 1) AS one WHERE :payload = 'error'",
	},);

# Check that a row becomes a dead letter although its column of MySQL lacks the characters or the room for the reason.
sub check_narrow_columns
{
	my ($url, $sql) = @_;

	for my $case (['utf8mb3'], [ 'latin1', qw(--dead-letter graves) ])
	{
		my ($set, @settings) = @$case;

		$sql->(
			"DELETE FROM jobs; DELETE FROM ruststream_failure; ALTER TABLE jobs MODIFY headers TEXT CHARACTER SET $set"
		);
		$sql->('DELETE FROM ruststream_subscription');
		must('subscribe', $url, qw(s jobs), @settings, '--exec',
			q{printf 'dead_letter bad \360\237\230\200 %0900d' | tee $RUSTSTREAM_OUTCOME});
		$sql->(
			"INSERT INTO jobs (id, kind, headers) VALUES (1, 's', NULL), (2, 's', JSON_OBJECT('mine', REPEAT('x', 65000)))"
		);
		must('work', $url, '--drain');
		like(
			$sql->(qq{SELECT JSON_EXTRACT(headers, '\$."ruststream-reason"') FROM jobs ORDER BY id}),
			qr/\A"bad \? 0{900}"\n"bad \? 0{100,500}"\z/,
			"$set: the headers get as much of a reason as they can hold");
		is($sql->('SELECT COUNT(*), MIN(LENGTH(message)) FROM ruststream_failure'),
			'2 909', '.. and the failures have all of it');
	}
	return;
}

# Check that a row becomes a dead letter although a constraint of SQLite refuses its program's output.
sub check_length_constraint
{
	my ($url, $sql) = @_;

	$sql->('DELETE FROM jobs; DELETE FROM ruststream_subscription');
	$sql->('ALTER TABLE jobs ADD COLUMN unused INTEGER CHECK (length(headers) < 500)');
	must('subscribe', $url, qw(s jobs --on-error dead_letter --exec), 'seq 400 >&2; exit 3');
	$sql->("INSERT INTO jobs (id, kind) VALUES (1, 's')");
	must('work', $url, '--drain');
	like(
		$sql->(q{SELECT outcome, json_extract(headers, '$."ruststream-reason"') FROM jobs}),
		qr/^dead\b.*status 3$/,
		'sqlite: a dead task keeps its reason if a constraint refuses its output');
	return;
}

for my $name (sort keys %ENGINE)
{
	my $engine = $ENGINE{$name};
  SKIP:
	{
		skip "this build does not support $name", 1 if $drivers !~ /\b$name\b/;
		my ($url, $sql, $server) = $engine->{start}->();
		skip "there is no server for $name", 1 if !$url;
		must('install', $url);

		for my $json (@{ $engine->{json} })
		{
			for my $case ([ 'in place', "outcome = 'dead'" ],
				[ 'a group', "kind = 'graveyard'", qw(--dead-letter graveyard) ])
			{
				my ($what, $is_dead, @moves) = @$case;
				my $label = "$name, $json, $what";
				$sql->("DROP TABLE IF EXISTS $_") for qw(jobs strict_effect);
				my $columns =
				  "(id $engine->{id}, kind $engine->{group}, headers $json, payload VARCHAR(50), locked_until $engine->{lease}, ended $engine->{lease}, outcome VARCHAR(9))";
				$sql->("CREATE TABLE jobs $columns");
				$sql->('CREATE TABLE strict_effect (id INTEGER NOT NULL)');
				$sql->('DELETE FROM ruststream_subscription');
				must(
					'attach', $url, 'jobs',
					qw(--id id --headers headers --payload payload --locked-until locked_until --create-index),
					qw(--group kind --processed-at ended --outcome outcome --guard --retention 0));
				must(
					'subscribe', $url, 's', 'jobs',
					'--group', 'jobs', '--handler', $engine->{handler},
					'--on-error', 'dead_letter', @moves);
				$sql->(
					"INSERT INTO jobs (id, kind, headers, payload) VALUES (1, 'jobs', '{\"mine\": \"1\"}', 'dead'), (2, 'jobs', NULL, 'dead'),"
					  . " (3, 'jobs', '{\"mine\": \"3\"}', 'error'), (4, 'jobs', '[\"none\"]', 'dead')");
				$sql->(q{INSERT INTO jobs (id, kind, headers, payload) VALUES (5, 'jobs', 'no JSON', 'dead')})
				  if $json eq 'TEXT';
				must('work', $url, '--drain');

				my $headers = sub {
					$sql->("SELECT headers FROM jobs WHERE id = $_[0] AND $is_dead");
				};
				my %of = map {
					$_ => eval { decode_json($headers->($_)) }
					  // {}
				} 1 .. 3;
				like(
					join(' ',
						map { $of{1}{"ruststream-$_"} // () }
						  qw(origin-queue origin-subscription origin-group dead-lettered-at)),
					@moves ? qr/^jobs s jobs \d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?\+00:00$/ : qr/^$/,
					"$label: the origin and the time, if the row has moved");
				like(
					$of{1}{'ruststream-reason'},
					qr/^too much of it: x{900}\x{e9}+\??$/,
					'.. the reason, cut between characters');
				ok(!exists $of{1}{'ruststream-sqlstate'}, '.. no SQLSTATE, because there was no error');
				is($of{1}{mine}, '1', '.. and the original headers');
				like($of{2}{'ruststream-reason'}, qr/^too much/, "$label: headers that were NULL");
				is($of{3}{'ruststream-sqlstate'}, $engine->{state}, "$label: the code of an error");
				like($of{3}{'ruststream-reason'}, qr/null/i, '.. and its message');
				is($headers->(4), '["none"]', "$label: headers that are not an object stay unchanged");
				is($headers->(5), 'no JSON', '.. and so do headers that are not JSON') if $json eq 'TEXT';

				my @odd = (
					'{"a": "\u0000"}',
					'{"\u0000": 1}',
					'"\u0000"', '5',
					$json eq 'TEXT' ? ('{"a": "\ud800"}', '{"a": 1e999999}', '', '{"a":' x 200 . 1 . '}' x 200) : ());
				$sql->('DELETE FROM jobs');
				$sql->(
					'INSERT INTO jobs (id, kind, headers, payload) VALUES ' . join ', ',
					map { "(1$_, 'jobs', '" . ($name eq 'mysql' ? $odd[$_] =~ s/\\/\\\\/gr : $odd[$_]) . "', 'dead')" }
					  keys @odd);
				must('work', $url, '--drain');
				is($sql->("SELECT COUNT(*) FROM jobs WHERE $is_dead"),
					@odd, "$label: rows with odd headers become dead letters");
				must('redrive', $url, 'jobs');
				is($sql->("SELECT COUNT(*) FROM jobs WHERE kind = 'jobs' AND ended IS NULL"), @odd, '.. and move back');
			}
		}

		$sql->('DELETE FROM jobs');
		run('subscribe', $url, 's', 'jobs', '--group', 'jobs', '--on-error', 'discard',
			'--exec', q{printf 'caf\351 \355\240\200 \303\251\n' >&2; exit 3});
		$sql->("INSERT INTO jobs (id, kind, payload) VALUES (9, 'jobs', 'x')");
		run('work', $url, '--drain');
		is( $sql->("SELECT message FROM ruststream_failure WHERE id = '9'"),
			"caf? ??? \x{c3}\x{a9}: the program ended with status 3",
			"$name: a message that is not UTF-8 is repaired");
		is($sql->('SELECT DISTINCT queue FROM ruststream_failure'),
			'jobs', '.. and recorded with the name of the queue');

		my %has_output = (discard => 0, dead_letter => 1, 'dead_letter --dead-letter graveyard' => 1);
		$sql->('UPDATE ruststream_queue SET retention_ms = NULL');
		for my $policy (sort keys %has_output)
		{
			must(
				'subscribe', $url,
				qw(s jobs --group jobs --on-error),
				split(' ', $policy),
				'--exec', q{printf 'caf\351\nlast\n' >&2; exit 3});
			$sql->("DELETE FROM jobs; INSERT INTO jobs (id, kind) VALUES (9, 'jobs')");
			must('work', $url, '--drain');
			is($sql->(q{SELECT COUNT(*) FROM jobs WHERE headers LIKE '%"ruststream-detail":%"caf?%last%'}),
				$has_output{$policy}, "$name: only a dead task keeps its program's output ($policy)");
			next if !$has_output{$policy};
			must('cancel', $url, 'jobs', 9);
			is($sql->(q{SELECT COUNT(*) FROM jobs WHERE headers LIKE '%ruststream-detail%'}), 0, '.. until cancel');
		}
		check_length_constraint($url, $sql) if !$server;
		check_narrow_columns($url, $sql) if $server;
		$server->stop if $server;
	}
}

done_testing();
