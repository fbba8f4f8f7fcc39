# create-queue on SQLite and MySQL.  postgres_commands.t tests it on PostgreSQL.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use Test::More;

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $create = sub { join '', run('create-queue', $url, @_) };
	my $retention = sub { $sql->("SELECT COALESCE(retention_ms, -1) FROM ruststream_queue WHERE name = 'jobs'") };
	my %options = (
		jobs => [],
		leased => [qw(--form lease --partition-key --unique-key --payload-type BLOB)],
		ordered => [ qw(--groups --fifo --retention 2h), $server ? ('--isolation', 'READ COMMITTED') : () ],
		"o'dd name" => [ qw(--form advisory_lock --lock-key), q{it's\n-{id}} ]);

	for my $name (sort keys %options)
	{
		my @queue = ($name, @{ $options{$name} });
		my $structure = $server ? "SHOW CREATE TABLE `$name`" : 'SELECT sql FROM sqlite_master ORDER BY name';
		my $definition = "$structure; SELECT * FROM ruststream_queue ORDER BY name";

		$sql->(must('create-queue', $url, @queue, '--print'));
		my $migrated = $sql->($definition);
		must('detach', $url, $name);
		$sql->("DROP TABLE `$name`");
		is($create->(@queue), 0, "create-queue @queue gives no warning");
		is($sql->($definition), $migrated, '.. and does the same as the SQL of --print');

		must('subscribe', $url, $name, $name, qw(--on-error retry_after --handler), "SELECT :payload ->> 'a'");
		must('publish', $url, $name, '{}', $name eq 'ordered' ? qw(--group ordered) : ());
		is($create->(@queue), 0, '.. can be repeated');
		must('work', $url, $name, '--drain');
		is($sql->("SELECT outcome FROM `$name`"), 'completed', '.. and its task is delivered');
	}

	$sql->("INSERT INTO jobs (payload) VALUES ('1')");
	like(
		$sql->('SELECT priority, attempt, headers, retry_after, published_at FROM jobs WHERE id = 2'),
		qr/^0.1.\{\}(.\d{4}-\d\d-\d\d [\d:.]+){2}$/,
		'an INSERT gets the defaults');
	must('publish', $url, qw(leased 1 --unique-key), $_) for qw(a A a);
	is($sql->('SELECT COUNT(unique_key) FROM leased'), 2, 'unique keys can differ in case');

	is($retention->(), 86_400_000, 'the retention is a day');
	$create->(qw(jobs --retention), $_) for qw(2d 1h);
	is($retention->(), 172_800_000, '.. and a repetition only lengthens it');
	$sql->("UPDATE ruststream_queue SET retention_ms = NULL, `cascade` = 1 WHERE name = 'jobs'");
	$create->('jobs');
	is($retention->(), -1, '.. also if it is unlimited');
	is($sql->('SELECT name FROM ruststream_queue WHERE `cascade` = 1'), 'jobs', 'a repetition keeps --cascade');
	must('create-queue', $url, qw(ordered --groups));
	is($sql->('SELECT name FROM ruststream_queue WHERE fifo = 1'), 'ordered', '.. and --fifo');
	is($sql->('SELECT name FROM ruststream_queue WHERE isolation IS NOT NULL'), 'ordered', '.. and --isolation')
	  if $server;

	$sql->(must('create-queue', $url, qw(half --print)) =~ s/;.*//sr);
	like($create->('half'), qr/^0.*created the index/, 'a repetition completes an interrupted one');

	my @keyed = qw(leased --form lease --partition-key --unique-key);
	my $indexes =
	  $server
	  ? "SELECT DISTINCT index_name FROM information_schema.statistics WHERE table_name = 'leased' AND index_name <> 'PRIMARY'"
	  : "SELECT name FROM pragma_index_list('leased')";
	my $all = $sql->("$indexes ORDER BY 1");
	$sql->("DROP INDEX $_" . ($server ? ' ON leased' : '')) for split /\n/, $all;
	$sql->("UPDATE leased SET unique_key = 'a'");
	like($create->(@keyed), qr/^[1-9].*\nhint: .*Set unique_key to NULL/, 'repeated keys get a remedy');
	$sql->('UPDATE leased SET unique_key = NULL WHERE id > 1');
	like($create->(@keyed), qr/^0.*created the index for unique keys/, '.. after which a repetition succeeds');
	is($sql->("$indexes ORDER BY 1"), $all, '.. and restores each index');

	# On SQLite, the indexes of all tables share their names.
	my $printed = must('create-queue', $url, @keyed, '--print');
	like($printed, qr/\b$_\b/, '--print keeps the name of an existing index') for split /\n/, $all;
	for my $year (2025, 2026)
	{
		$sql->("ALTER TABLE leased RENAME TO leased_$year");
		is($create->(@keyed), 0, 'a new queue can take the name of a renamed one');
	}
	$all = $sql->("$indexes ORDER BY 1");
	$sql->("DROP INDEX $_" . ($server ? ' ON leased' : '')) for split /\n/, $all;
	like($create->(@keyed), qr/^0.*created the index for unique keys/, '.. and a repetition succeeds');
	is($sql->("$indexes ORDER BY 1"), $all, '.. and restores each index');

	is($create->('long' x 15 . $_, '--unique-key'), 0, 'long names may differ only at their end') for 1, 2;
	my $names =
	  $server
	  ? "SELECT index_name FROM information_schema.statistics WHERE table_schema = 'app' AND index_name <> 'PRIMARY'"
	  : "SELECT i.name FROM sqlite_schema AS t, pragma_index_list(t.name) AS i WHERE i.origin <> 'pk'";
	like(
		$sql->($names) . "\n",
		qr/\A(ruststream_\w{1,51}\n)+\z/a,
		'each index has a short and plain name with our prefix');

	if ($server)
	{
		$sql->('ALTER TABLE half DROP COLUMN priority; ALTER TABLE half ADD priority INT NOT NULL DEFAULT 0');
		like(
			$create->('half'),
			qr/^0.*created the index/,
			'an index that has lost a column does not block its successor');
		my ($unique) = $all =~ /(ruststream_unique\w+)/;
		$sql->("ALTER TABLE leased ALTER INDEX $unique " . ($server->is_mariadb ? 'IGNORED' : 'INVISIBLE'));
		like($create->(@keyed), qr/^0.*created the index for unique keys/, '.. nor does an invisible one');
	}

	for my $name (qw(race1 race2 race3))
	{
		my @calls = map { start({}, 'create-queue', $url, $name, qw(--form lease --partition-key)) } 1 .. 5;
		is(join('', map { finish($_) } @calls), '00000', 'simultaneous first calls succeed');
	}

	like($create->(qw(jobs --groups)), qr/^4.*exists without a column "group_name"/, 'a missing column is refused');
	like($create->('ordered'), qr/^4.*exists with a column "group_name"/, '.. and so is that of an omitted option');
	like($create->('bad', split), qr/^4.*\nhint: /, "$_ is refused")
	  for '--form x', '--fifo', '--form advisory_lock', '--lock-key {id}', '--isolation x',
	  $server ? () : '--form row_lock';
	like($create->(qw(bad --colocate-with jobs)), qr/^2.*needs PostgreSQL/, '--colocate-with is refused');
	is($sql->('CREATE TABLE bad (id INT)'), '', 'these refusals leave no table');
};

done_testing();
