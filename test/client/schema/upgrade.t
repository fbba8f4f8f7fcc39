# install upgrades what the earlier releases (test/releases) have stored, to the schema of a new installation.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance", "$FindBin::Bin/../../releases";
use ClientTest;
use Digest::SHA qw(sha1_hex);
use File::Temp qw(tempdir);
use MysqlServer;
use Releases qw(make_release releases version_of);
use Test::More;

# If a schema.sql changes, raise SCHEMA_VERSION in src/client/driver/schema.c, and then adapt these values.
my $VERSION = 6;
my %DIGEST =
  (sqlite => '5cf17e6f39d89f4b4c4308843ce0a7c43b726776', mysql => 'f9586bcfe7358edd1c4cae5d668a86ae478189c9');

my $MAKE_RUN_DUE =
  q{UPDATE ruststream_schedule SET run_at = '2020-01-01 00:00:00', due = '2020-01-01 00:00:00' WHERE name = '%s'};

my $directory = tempdir('ruststream-upgrade.XXXXXX', TMPDIR => 1, CLEANUP => 1);
my @releases = releases();
my %program_of = map { $_ => build($_) } @releases;
my %is_0_3 = map { $program_of{$_} => version_of($_) eq '0.3' } @releases;

# Build the command line of a release, and return its path.
sub build
{
	my ($release) = @_;
	my @choices = ('CFLAGS=-O0 -w -pipe', 'DRIVERS=sqlite mysql', 'HTTP=');

	return make_release($release, qw(-C src/client), @choices, 'build/ruststream') . '/src/client/build/ruststream';
}

# Run a program, and return its output.  Die if it fails.
sub output_of
{
	my (@command) = @_;

	open(my $out, '-|', 'sh', '-c', '"$@" 2>&1', 'sh', @command) or die "sh: $!\n";
	my $said = join '', <$out>;
	close($out) or die "@command: $said\n";
	return $said;
}

# Start with an empty database, and store each kind of object with a command line.  In each queue, task 1 is done, task 2
# is dead, task 3 is due, and task 4 is delayed.  One schedule is due, and the retry of another waits.
sub fill
{
	my ($db, $program) = @_;
	my $command = sub {
		my ($name, @rest) = @_;
		# A stored subscription keeps the default of 0.3.
		push @rest, qw(--deliveries-per-commit 1) if $name eq 'subscribe' && !$is_0_3{$program};
		output_of($program, $name, $db->{url}, @rest);
	};

	$db->{empty}->();
	$command->('install');
	$db->{sql}->('CREATE TABLE effect (source VARCHAR(20), id BIGINT)');
	for my $queue (@{ $db->{forms} })
	{
		my @key = $queue eq 'advisory_lock' ? qw(--lock-key key-{id}) : ();

		$command->('create-queue', $queue, '--form', $queue, @key, qw(--groups --partition-key --unique-key));
		$command->(
			'subscribe', $queue, $queue,
			qw(--max-attempts 1 --handler),
			"INSERT INTO effect VALUES ('$queue', :id)");
		$command->('publish', $queue, '{}', '--group', $queue);
	}
	$db->{sql}->($db->{own_table});
	$db->{sql}->('CREATE TABLE part (own BIGINT, FOREIGN KEY (own) REFERENCES own (id) ON DELETE CASCADE)');
	# The earlier releases have needed no consent to this key, so the upgrade must give it.
	$command->(
		qw(attach own --id id --retry-after due --locked-until locked_until --delete-finished --create-index),
		$program eq program() ? '--cascade' : ());
	if ($db->{guarded_table})
	{
		$db->{sql}->($db->{guarded_table});
		$command->(qw(attach guarded --id id --locked-until locked_until --processed-at done));
	}
	$command->(qw(subscribe own own --handler), q{INSERT INTO effect VALUES ('own', :id)});
	$command->(qw(subscribe yearly --schedule), '0 0 1 1 *', '--handler', q{INSERT INTO effect VALUES ('yearly', 0)});
	$db->{sql}->(sprintf $MAKE_RUN_DUE, 'yearly');
	$command->(qw(work --drain));

	$db->{sql}->($db->{refuse_effects});
	$command->(
		qw(subscribe retried --max-attempts 3 --retry-delay 1h --schedule),
		'0 0 29 2 *', '--handler', q{INSERT INTO effect VALUES ('retried', :attempt)});
	$db->{sql}->(sprintf $MAKE_RUN_DUE, 'retried');
	$command->('publish', $_, '{}', '--group', $_) for @{ $db->{forms} };
	$command->(qw(work --drain));
	$db->{sql}->('DROP TRIGGER refuse');

	for my $queue (@{ $db->{forms} })
	{
		$command->('publish', $queue, '{}', '--group', $queue, qw(--unique-key once));
		$command->('publish', $queue, '{}', '--group', $queue, qw(--delay 1h));
	}
	$db->{sql}->('INSERT INTO own (id) VALUES (3); DELETE FROM effect');
	$db->{sql}->(sprintf $MAKE_RUN_DUE, 'yearly');
	return;
}

# Return the rows that an upgrade must not change.
sub rows
{
	my ($db) = @_;
	my @tables = (@{ $db->{forms} }, 'own', map { "ruststream_$_" } qw(schedule failure counter));

	return $db->{sql}->(join ';', map { "SELECT * FROM $_ ORDER BY 1" } @tables);
}

# Return the schema and the stored settings as sorted lines, so that the order of columns does not matter.
sub definitions
{
	my ($db) = @_;
	my @lines = ($db->{schema}->(), $db->{sql}->('SELECT * FROM ruststream_version'));

	for my $table (qw(ruststream_queue ruststream_subscription))
	{
		my @columns = split /\n/, $db->{sql}->(sprintf $db->{columns}, $table);
		push @lines, split /\n/, $db->{sql}->(join ';', map { "SELECT name, '$_', `$_` FROM $table" } @columns);
	}
	return [ sort @lines ];
}

# Upgrade a filled database, and use it.
sub upgrades
{
	my ($db, $name) = @_;
	my @queues = @{ $db->{forms} };
	my $url = $db->{url};

	$db->{sql}->(q{REPLACE INTO ruststream_state (subscription, state, checked_at) VALUES ('own', 'running', 0)});
	my $stored = $db->{sql}->('SELECT MAX(version) FROM ruststream_version');
	# A release need not have changed the tables.
	my @refused = $stored < $VERSION ? ([qw(work --drain)], ['status'], [qw(pause own)], [qw(create-queue other)]) : ();
	for my $command (@refused)
	{
		my ($code, undef, $err) = run($command->[0], $url, @$command[ 1 .. $#$command ]);
		like("$code $err", qr/^5 .*have version $stored.*ruststream install/s, "$name: $command->[0] names install");
	}
	is((run('publish', $url, qw(lease {} --group lease)))[0], 0, "$name: publish works before the upgrade");

	my $before = rows($db);
	must('install', $url);
	is(rows($db), $before, "$name: the upgrade keeps all rows");
	is_deeply(definitions($db), $db->{wanted}, "$name: .. and gives the definitions of a new installation");
	is($db->{sql}->(q{SELECT state FROM ruststream_state WHERE subscription = 'own'}),
		'ok', "$name: .. and renames a stored state");
	must('install', $url);
	is_deeply(definitions($db), $db->{wanted}, "$name: a second install changes nothing");

	is( $db->{sql}->('SELECT COUNT(*) FROM ruststream_status WHERE last_error IS NOT NULL'),
		@queues + 1,
		"$name: the view shows the earlier failures");
	must('redrive', $url, $_) for @queues;
	must('work', $url, '--drain');
	is_deeply(
		[ sort split /\n/, $db->{sql}->('SELECT * FROM effect') =~ tr/|/ /r ],
		[ sort 'lease 5', 'own 3', 'yearly 0', map { ("$_ 2", "$_ 3") } @queues ],
		"$name: the due tasks, the dead tasks and the schedule run once, and the retry waits");

	$db->{sql}
	  ->(q{DELETE FROM effect; UPDATE ruststream_schedule SET due = run_at WHERE name = 'retried' AND attempt = 2});
	must('work', $url, '--drain');
	is( $db->{sql}->(q{SELECT * FROM effect; SELECT attempt FROM ruststream_schedule WHERE name = 'retried'}) =~
		  tr/|/ /r,
		"retried 2\n1",
		"$name: the retry of a schedule completes its run");
	$db->{check}->($name);
	return;
}

# A broken view must not stop SQLite's DROP COLUMN.
sub upgrades_with_broken_view
{
	my ($db) = @_;

	fill($db, $program_of{a9434558});
	$db->{sql}->('CREATE TABLE gone (n INT); CREATE VIEW broken AS SELECT n FROM gone; DROP TABLE gone');
	must('install', $db->{url});
	$db->{sql}->('DROP VIEW broken');
	is_deeply(definitions($db), $db->{wanted}, "the application's broken view does not stop an upgrade");
	must('work', $db->{url}, '--drain');
	return;
}

sub refuses_newer_tables
{
	my ($db) = @_;
	my $newer = $VERSION + 1;
	my $worker = start({}, 'work', $db->{url}, 'own');

	eventually { $db->{sql}->(q{SELECT workers FROM ruststream_status WHERE subscription = 'own'}) > 0 };
	$db->{sql}->("UPDATE ruststream_version SET version = $newer");
	ok(said($worker, qr/have version $newer/), 'a running worker notices newer tables');
	$db->{sql}->('INSERT INTO own (id) VALUES (4)');
	for my $command (['install'], [qw(work --drain)], ['status'], [qw(pause own)], [qw(publish lease {})])
	{
		my ($name, @rest) = @$command;
		my ($code, undef, $err) = run($name, $db->{url}, @rest);
		like(
			"$code $err",
			qr/^5 .*have version $newer, but this program needs version $VERSION\n.*Use a newer version/s,
			"$name refuses newer tables");
	}
	kill 'TERM', $worker->{pid};
	finish($worker);
	is($db->{sql}->('SELECT * FROM ruststream_version; SELECT id FROM own'),
		"$newer\n4", 'no command and no worker has changed the version or the queue');
	return;
}

sub test_engine
{
	my ($engine, $db) = @_;

	fill($db, program());
	$db->{wanted} = definitions($db);
	is( $db->{sql}->('SELECT * FROM ruststream_version') . ' ' . sha1_hex(must('install', $db->{url}, '--print')),
		"$VERSION $DIGEST{$engine}",
		'the schema has not changed without a new version');

	for my $release (@releases)
	{
		fill($db, $program_of{$release});
		$db->{dump}->();
		upgrades($db, $release);
		$db->{restore}->();
		upgrades($db, "a dump of $release");
	}

	fill($db, $program_of{'56321bac'});
	output_of($program_of{a9434558}, 'install', $db->{url});
	upgrades($db, '56321bac after the install of a9434558');

	fill($db, $program_of{'56321bac'});
	$db->{sql}->(must('install', $db->{url}, '--print'));
	upgrades($db, '56321bac after the SQL of install --print');

	fill($db, $program_of{'56321bac'});
	$db->{interrupt}->();
	upgrades($db, 'an interrupted upgrade');

	upgrades_with_broken_view($db);
	refuses_newer_tables($db);
	return;
}

# Return a line for each column and constraint of a table, and for each other object.
sub sqlite_schema
{
	my $query = q{SELECT type, name, replace(sql, char(10), ' ') FROM sqlite_schema WHERE sql IS NOT NULL};
	my @lines;

	for my $object (split /\n/, sql($query))
	{
		my ($table, $body, $options) = $object =~ /^(table\|[^|]*)[^(]*\((.*)\)(.*)/;

		push @lines, $table ? "$table $options" : $object;
		push @lines, "$table $1" =~ s/\s+$//r while $table && $body =~ /\s*((?:[^,()]|(\((?:[^()]|(?2))*\)))+)/g;
	}
	return @lines;
}

sub mysql_schema
{
	my ($mysql) = @_;
	my @queries = (
		'table_name, table_type, engine, table_collation FROM information_schema.tables WHERE table_schema',
		'table_name, column_name, column_type, is_nullable, column_default, collation_name, extra, column_comment'
		  . ' FROM information_schema.columns WHERE table_schema',
		'table_name, index_name, non_unique, seq_in_index, column_name, sub_part'
		  . ' FROM information_schema.statistics WHERE table_schema',
		'constraint_name, check_clause FROM information_schema.check_constraints WHERE constraint_schema',
		'table_name, constraint_name, referenced_table_name, update_rule, delete_rule'
		  . ' FROM information_schema.referential_constraints WHERE constraint_schema',
		'table_name, security_type, view_definition FROM information_schema.views WHERE table_schema',
		'trigger_name, event_object_table, action_statement FROM information_schema.triggers WHERE trigger_schema');

	return split /\n/, $mysql->sql(join ';', map { "SELECT $_ = 'app'" } @queries);
}

# A schema tool that copies the table of 0.3 spells its column differently.
sub keeps_deliveries_per_commit
{
	my ($empty) = @_;
	my $values = 'SELECT group_concat(quote(deliveries_per_commit)) FROM ruststream_subscription';
	my $ours = 'deliveries_per_commit INTEGER NOT NULL DEFAULT 1';
	my $old = $program_of{a9434558};

	for my $column ($ours, '"deliveries_per_commit" int DEFAULT (1) NOT NULL')
	{
		$empty->();
		output_of($old, 'install', url());
		output_of($old, 'create-queue', url(), $_) for qw(a b);
		output_of($old, 'subscribe', url(), qw(a a --deliveries-per-commit 7 --handler), 'SELECT 1');
		output_of($old, 'subscribe', url(), qw(b b --handler), 'SELECT 1');
		output_of(
			'sqlite3', '-bail',
			url() =~ s/^sqlite://r,
			'.dbconfig defensive off',
			"PRAGMA writable_schema = on; UPDATE sqlite_schema SET sql = replace(sql, '$ours', '$column')");
		like(sql(q{SELECT sql FROM sqlite_schema WHERE name = 'ruststream_subscription'}),
			qr/\Q$column\E/, "the old table has $column");
		must('install', url());
		is(sql("$values; PRAGMA integrity_check"), "7,1\nok", '.. and its values stay');
		must('subscribe', url(), qw(a a --handler), 'SELECT 1');
		sql(q{INSERT INTO ruststream_subscription (name, queue) VALUES ('c', 'a')});
		is(sql($values), 'NULL,1,NULL', '.. and new subscriptions get the default');
	}
	return;
}

subtest sqlite => sub {
	my $file = url() =~ s/^sqlite://r;
	my $empty = sub { unlink $file, "$file-wal", "$file-shm"; sql('PRAGMA journal_mode = wal') };

	test_engine(
		sqlite => {
			url => url(),
			sql => \&sql,
			forms => [qw(lease advisory_lock)],
			own_table => 'CREATE TABLE own (id INTEGER PRIMARY KEY, due TEXT, locked_until TEXT)',
			guarded_table => 'CREATE TABLE guarded (id INTEGER PRIMARY KEY, locked_until TEXT, done TEXT)',
			refuse_effects => q{CREATE TRIGGER refuse BEFORE INSERT ON effect BEGIN SELECT RAISE(ABORT, 'no'); END},
			columns => q{SELECT name FROM pragma_table_info('%s')},
			schema => \&sqlite_schema,
			empty => $empty,
			dump => sub { output_of('sqlite3', $file, ".once $file.dump", '.dump') },
			restore => sub {
				$empty->();
				# A newer shell accepts its own dump only if no other statement precedes it.
				output_of('sqlite3', '-bail', $file, ".read $file.dump");
			},
			interrupt => sub {
				my $before = sql('SELECT sql FROM sqlite_schema');

				sql(q{CREATE TRIGGER gate BEFORE UPDATE ON ruststream_version BEGIN SELECT RAISE(ABORT, 'gate'); END});
				like(join(' ', run('install', url())), qr/^[1-9] .*gate/s, 'an upgrade fails at its last statement');
				sql('DROP TRIGGER gate');
				is(sql('SELECT sql FROM sqlite_schema'), $before, '.. and leaves no change');
			},
			check => sub { is(sql('PRAGMA integrity_check'), 'ok', "$_[0]: the file is intact") },
		});
	keeps_deliveries_per_commit($empty);
};

subtest mysql => sub {
	plan skip_all => MysqlServer::missing() if MysqlServer::missing();
	# With a binary log, the server refuses some defaults.
	my $mysql = MysqlServer->new(log_bin => 'binlog', binlog_format => 'ROW');
	my $sql = sub { return $mysql->sql(@_); };
	my $empty = sub { $sql->('DROP DATABASE app; CREATE DATABASE app', '') };
	my $privileges = documented('editions/mysql.md', qr/`install` and `create-queue` need (.*?)\./) =~ s/ and /, /r;

	$sql->("CREATE USER installs, reader; GRANT $privileges ON app.* TO installs");
	fill({ mysql_engine($mysql), empty => $empty }, $program_of{'56321bac'});
	$sql->('GRANT SELECT ON app.ruststream_status TO reader; GRANT INSERT ON app.lease TO reader');
	my $grants = $sql->('SHOW GRANTS FOR reader');
	# MySQL lets only root replace a view that root has defined.
	$sql->('DROP VIEW ruststream_status');
	is(join('', (run('install', $mysql->url('installs')))[ 0, 2 ]), '0', 'the documented privileges allow an upgrade');

	fill({ mysql_engine($mysql), empty => $empty }, $program_of{'56321bac'});
	$sql->('RENAME TABLE lease TO renamed; CREATE VIEW lease AS SELECT * FROM renamed');
	is(join('', (run('install', $mysql->url))[ 0, 2 ]), '0', 'a view in the place of a queue does not stop an upgrade');

	fill({ mysql_engine($mysql), empty => $empty }, $program_of{'56321bac'});
	$sql->( q{UPDATE ruststream_subscription SET paused = 1 WHERE name IN ('lease', 'own');}
		  . q{UPDATE ruststream_subscription SET pause_reason = 'a commit' WHERE name = 'own'});
	must('install', $mysql->url);
	my $states = q{SELECT state FROM ruststream_status WHERE subscription IN ('lease', 'own') ORDER BY subscription};
	is($sql->($states), "paused\nfailing", 'a subscription that a worker has paused stays unhealthy');
	must($_, $mysql->url, 'own') for qw(resume pause);
	is($sql->($states), "paused\npaused", '.. until it is resumed');

	if ($mysql->is_mariadb)
	{
		fill({ mysql_engine($mysql), empty => $empty }, $program_of{'56321bac'});
		read_and_write_during_upgrade($mysql);
	}

	test_engine(
		mysql => {
			mysql_engine($mysql),
			empty => $empty,
			dump => sub {
				my @dumper = $mysql->is_mariadb ? qw(mariadb-dump --skip-ssl) : qw(mysqldump --set-gtid-purged=OFF);

				output_of(
					MysqlServer::tool($dumper[0]),
					'--no-defaults', $dumper[1], '-S', $mysql->socket, qw(-u root app -r),
					"$directory/dump.sql");
			},
			restore => sub {
				$empty->();
				must('install', $mysql->url);
				output_of('sh', '-c', qq{"\$@" < "$directory/dump.sql"}, 'sh', $mysql->client('app'));
			},
			interrupt => sub { interrupt_on_mysql($mysql) },
			check => sub { is($sql->('SHOW GRANTS FOR reader'), $grants, "$_[0]: the grants remain") },
		});
	$mysql->stop;
};

sub mysql_engine
{
	my ($mysql) = @_;

	return (
		url => $mysql->url,
		sql => sub { $mysql->sql(@_) },
		forms => [qw(row_lock lease advisory_lock)],
		own_table => 'CREATE TABLE own (id BIGINT PRIMARY KEY, locked_until DATETIME(6),'
		  . q{ due DATETIME(6) NOT NULL DEFAULT '2000-01-01')},
		refuse_effects => q{CREATE TRIGGER refuse BEFORE INSERT ON effect FOR EACH ROW SIGNAL SQLSTATE '45000'},
		columns => q{SELECT column_name FROM information_schema.columns WHERE table_schema = 'app'}
		  . q{ AND table_name = '%s'},
		schema => sub { mysql_schema($mysql) });
}

# If ALTER TABLE waited for this transaction, the INSERT would be the victim of a deadlock.
sub read_and_write_during_upgrade
{
	my ($mysql) = @_;
	my $application = $mysql->session;

	$application->do('BEGIN');
	$application->do('SELECT COUNT(*) FROM row_lock');
	my $install = start({}, 'install', $mysql->url);
	$mysql->wait_for(
		q{SELECT COUNT(*) FROM information_schema.processlist}
		  . q{ WHERE info LIKE 'ALTER TABLE `row_lock`%' OR info LIKE 'DO SLEEP%'},
		1);
	$application->do(q{INSERT INTO row_lock (group_name) VALUES ('other')});
	$application->do('COMMIT');
	$application->close;
	is($mysql->sql(q{SELECT COUNT(*) FROM row_lock WHERE group_name = 'other'}),
		1, 'a transaction reads and then writes a queue during an upgrade');
	is((finish($install))[0], 0, '.. and the upgrade succeeds');
	return;
}

# Kill an upgrade while it waits for a transaction of the application.
sub interrupt_on_mysql
{
	my ($mysql) = @_;
	my $application = $mysql->session;

	$application->do('BEGIN');
	$application->do('SELECT COUNT(*) FROM row_lock');
	my $install = start({}, 'install', $mysql->url);
	$mysql->wait_for(q{SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'ALTER TABLE `row_lock`%'},
		1);
	is( $mysql->sql(
			q{SET lock_wait_timeout = 20; INSERT INTO row_lock (group_name) VALUES ('other'); SELECT ROW_COUNT()}),
		1,
		'the application inserts while an upgrade waits for a long transaction');
	kill 'KILL', $install->{pid};
	finish($install);
	$mysql->wait_for(q{SELECT IS_FREE_LOCK('app.ruststream install')}, 1);
	$application->close;
	return;
}

done_testing();
