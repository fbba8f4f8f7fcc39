# Upgrades of the client's tables.  If the tables have an earlier version, all commands except install fail.
# install upgrades the tables and keeps their rows.  schema_1/ contains the released schema of version 1.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest;
use MysqlServer;
use Test::More;
use Time::HiRes qw(sleep time);

my $VERSION = 3;
my @TABLES = map { "ruststream_$_" } qw(queue subscription failure counter worker);

sub text_of
{
	my ($file) = @_;
	open(my $in, '<', "$FindBin::Bin/$file") or die "$file: $!\n";
	local $/;
	return scalar readline $in;
}

# ------------------------------------------------------------- the engines
#
# For each engine: sql runs a statement, empty creates a database without the client's tables, catalog returns the full
# description of these tables, and time is the column type for times.

my $file = url() =~ s/^sqlite://r;
my %sqlite = (
	name => 'sqlite', driver => 'sqlite', url => url(), time => 'TEXT', id => 'INTEGER PRIMARY KEY',
	missing => sub { return ''; },
	# It must not start with "--", which the shell would read as an option.
	sql => sub { return sql("\n" . join(';', @_)); },
	empty => sub { unlink map { "$file$_" } '', '-wal', '-shm', '-journal', '-ruststream'; sql('PRAGMA journal_mode = wal'); return; },
	# SQLite stores the text of the statements.  Ignore comments and white space.
	catalog => sub {
		my $text = sql("SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE tbl_name LIKE 'ruststream%' ORDER BY 1, 2;"
			  . "SELECT s.name, c.* FROM sqlite_schema AS s, pragma_table_xinfo(s.name) AS c WHERE s.name LIKE 'ruststream%' ORDER BY s.name, c.cid");
		return $text =~ s/ *--[^\n]*//gr =~ s/[ \t]*\n[ \t]+/ /gr =~ s/ *, */, /gr;
	},
	set_version => 'UPDATE ruststream_version SET version = %d');

my $mysql;
my %mysql = (
	name => MysqlServer::kind(), driver => 'mysql', time => 'DATETIME(6)', id => 'BIGINT PRIMARY KEY',
	missing => sub {
		return MysqlServer::missing() if MysqlServer::missing();
		$mysql = MysqlServer->new;
		$_[0]{url} = $mysql->url;
		return '';
	},
	sql => sub { return $mysql->sql(join ';', @_); },
	empty => sub { $mysql->sql('DROP DATABASE app; CREATE DATABASE app', ''); return; },
	catalog => sub {
		my @names = split /\n/, $mysql->sql('SELECT table_name FROM information_schema.tables WHERE table_schema = DATABASE()'
			  . " AND table_name LIKE 'ruststream%' ORDER BY 1");
		return join "\n", map({ $mysql->sql("SHOW COLUMNS FROM $_") } @names),
		  # Ignore the order of constraints, and comments, which an upgrade does not rewrite.
		  map({ join("\n", sort map { s/,$//r } split /\\n/, $mysql->sql("SHOW CREATE TABLE $_") =~ s/ AUTO_INCREMENT=\d+| COMMENT '[^']*'//gr) } @names),
		  $mysql->sql('SELECT trigger_name FROM information_schema.triggers WHERE trigger_schema = DATABASE();'
			  . 'SELECT routine_name FROM information_schema.routines WHERE routine_schema = DATABASE()');
	},
	set_version => 'INSERT INTO ruststream_version VALUES (%d)');

my $engine;

sub ask { return $engine->{sql}->(@_); }
sub refused { return $engine->{driver} eq 'sqlite' ? refuses(@_) : !eval { ask(@_); 1 }; }
sub catalog { return $engine->{catalog}->(); }
sub version { return ask('SELECT MAX(version) FROM ruststream_version'); }

# Create a database that version 1 has used: a queue with rows, a running subscription, a paused one, a failure, and
# counters.
sub of_version_1
{
	my $queue = '(name, id_column, payload_column, attempt_column, retry_after_column, locked_until_column)';
	my $columns = "id $engine->{id}, payload VARCHAR(50), attempt INTEGER, retry_after $engine->{time}, locked_until " . $engine->{time} =~ s/\(6\)//r;

	$engine->{empty}->();
	ask(text_of("schema_1/$engine->{driver}.sql"));
	ask((map { ("CREATE TABLE $_ ($columns)", "CREATE INDEX claim_$_ ON $_ (retry_after, id)") } qw(jobs mails)), 'CREATE TABLE effect (id INTEGER, payload VARCHAR(50))',
		(map { "INSERT INTO ruststream_queue $queue VALUES ('$_', 'id', 'payload', 'attempt', 'retry_after', 'locked_until')" } qw(jobs mails)),
		"INSERT INTO ruststream_subscription (name, queue, handler, transactional, workers, backoff) VALUES ('s', 'jobs',"
		  . " 'INSERT INTO effect (id, payload) VALUES (:id, :payload)', 'on', 2, 'linear')",
		"INSERT INTO ruststream_subscription (name, queue, program, paused) VALUES ('p', 'mails', 'cat', 1)",
		"INSERT INTO ruststream_failure (at, subscription, queue, id, attempt, message) VALUES ('2026-01-02 03:04:05', 's', 'jobs', '1', 3, 'so it was')",
		"INSERT INTO ruststream_counter (subscription, acked, failed) VALUES ('s', 7, 3)",
		"INSERT INTO jobs (id, payload, attempt) VALUES (1, 'a', 3), (2, 'b', 0)", "INSERT INTO mails (id, payload) VALUES (1, 'c')");
	return;
}

# Return the rows of all tables, with the columns of version 1.
sub rows
{
	my %more = (subscription => 'name, queue, handler, program, group_name, transactional, workers, max_attempts, dead_letter, on_error, on_decode_error,'
		  . ' decode, retry_delay_ms, backoff, max_retry_delay_ms, lease_ms, timeout_ms, poll_interval_ms, paused');
	return join "\n", map { ask('SELECT ' . ($more{ s/ruststream_//r } // '*') . " FROM $_ ORDER BY 1") } @TABLES, 'jobs', 'mails', 'effect';
}

sub install { return run('install', $engine->{url}, @_); }

# Test that the upgraded schema is the same as a new one and that all rows are still there.
sub is_upgraded
{
	my ($fresh, $rows, $what) = @_;
	is(version(), $VERSION, "$what: the version is the new one");
	is(catalog(), $fresh, '.. and the schema equals that of a new database');
	is(rows(), $rows, '.. and nothing is lost') if defined $rows;
	return;
}

sub upgrades
{
	my ($fresh) = @_;

	of_version_1();
	my $rows = rows();
	my $old = catalog();
	isnt($old, $fresh, 'the schema of version 1 differs from the current one');
	for my $command (['work', '--drain'], ['status'], ['publish', 'jobs', 'd'], ['pause', 's'], ['subscribe', 't', 'jobs', '--exec', 'cat'])
	{
		my ($name, @rest) = @$command;
		my ($code, undef, $err) = run($name, $engine->{url}, @rest);
		is($code, 5, "$name refuses version 1");
		like($err, qr/have version 1, but this program needs version $VERSION\n.*Run: ruststream install URL/, '.. and says what to do');
	}
	is(rows(), $rows, '.. the rows are unchanged');
	is(catalog(), $old, '.. and so is the schema');

	# One process upgrades the tables.  On MySQL the others may fail with a message about this.
	my @codes = sort { $a <=> $b } map { (finish($_))[0] } map { start({}, 'install', $engine->{url}) } 1 .. 3;
	my $wrong = $engine->{driver} eq 'mysql' ? qr/^0( 0| 6){2}$/ : qr/^0 0 0$/;
	like("@codes", $wrong, 'three installations in parallel');
	is_upgraded($fresh, $rows, 'install');
	my ($code, undef, $err) = install();
	is($code, 0, 'install again') or diag($err);
	is_upgraded($fresh, $rows, 'after the second install');
	return;
}

sub works
{
	my ($code, undef, $err) = run('work', $engine->{url}, '--drain');
	is($code, 0, 'a worker runs after the upgrade') or diag($err);
	is(ask('SELECT id, payload FROM effect ORDER BY id') =~ tr/|/ /r, "1 a\n2 b", '.. and delivers the existing rows');
	is(ask("SELECT acked, failed FROM ruststream_counter WHERE subscription = 's'") =~ tr/|/ /r, '9 3', '.. and adds to the existing counters');
	is(ask("SELECT state, last_error FROM ruststream_status ORDER BY subscription") =~ tr/|/ /r =~ s/ (NULL)?$//mr, "paused\nno worker so it was", '.. the paused subscription stays paused');
	is(ask('SELECT COUNT(*) FROM mails'), 1, '.. and its row waits');
	($code, undef, $err) = run('subscribe', $engine->{url}, 'p', 'mails', '--exec', 'cat >/dev/null', '--batch-size', 10);
	is($code, 0, 'subscribe accepts a batch size') or diag($err);
	is(ask("SELECT batch_size FROM ruststream_subscription WHERE name = 'p'"), 10, '.. and stores it');
	run('resume', $engine->{url}, 'p');
	run('work', $engine->{url}, '--drain');
	is(ask('SELECT COUNT(*) FROM mails'), 0, '.. and the batch is delivered');
	ok(refused("UPDATE ruststream_subscription SET batch_size = 10 WHERE name = 's'"), 'a constraint refuses transactional batches');
	ok(refused("UPDATE ruststream_subscription SET batch_size = 0 WHERE name = 'p'"), '.. and a batch size of 0');
	return;
}

sub refuses_later
{
	my ($fresh) = @_;
	ask(sprintf $engine->{set_version}, 99);
	my ($code, undef, $err) = install();
	is($code, 5, 'a later version is refused');
	like($err, qr/have version 99, but this program needs version $VERSION\n.*Use a newer version of ruststream/, '.. with the reason');
	is(version(), 99, '.. the version is unchanged');
	is(catalog(), $fresh, '.. and so is the schema');
	return;
}

# With transactional DDL: an upgrade that fails changes nothing.
sub fails_as_a_whole
{
	my ($spoil, $fix, $reason) = @_;
	my $fresh = catalog();
	of_version_1();
	my ($rows, $old) = (rows(), catalog());
	ask(@$spoil);
	my $spoilt = catalog();
	my ($code, undef, $err) = install();
	isnt($code, 0, 'an upgrade that fails');
	like($err, $reason, '.. says why');
	is(version(), 1, '.. leaves the version');
	is(catalog(), $spoilt, '.. and the tables as they were');
	ask(@$fix);
	is(catalog(), $old, '.. after the cause is removed');
	is((install())[0], 0, '.. the upgrade succeeds');
	is_upgraded($fresh, $rows, 'after a failed upgrade');
	return;
}

# Poll until a query returns the expected result, for at most a minute.
sub becomes
{
	my ($question, $wanted) = @_;
	for (my $until = time() + 60; time() < $until; sleep 0.05)
	{
		return 1 if ask($question) eq $wanted;
	}
	diag("waited for $wanted: " . ask($question));
	return 0;
}

# Start a second installation while the first one waits for a reader of a table in the middle of its step.
sub one_at_a_time
{
	my ($fresh) = @_;
	of_version_1();
	my $rows = rows();
	my $reader = $mysql->session;
	$reader->do('BEGIN');
	$reader->do('SELECT COUNT(*) FROM ruststream_subscription');
	my $first = start({}, 'install', $engine->{url});
	ok(becomes("SELECT COUNT(*) FROM information_schema.processlist WHERE state = 'Waiting for table metadata lock'", 1), 'an installation is running');
	my ($code, undef, $err) = install();
	is($code, 6, '.. another one does nothing');
	like($err, qr/another installation is running/, '.. and says why');
	$reader->do('COMMIT');
	is((finish($first))[0], 0, '.. the first one succeeds');
	$reader->close;
	is_upgraded($fresh, $rows, 'after concurrent installations');
	return;
}

# With implicit commits: the next installation skips the completed statements.
sub interrupted
{
	my ($fresh) = @_;
	my $step = text_of('../../src/client/driver/mysql/upgrade_2.sql') =~ s/INSERT IGNORE INTO ruststream_version.*//sr;

	of_version_1();
	my $rows = rows();
	ask($step);
	is(version(), 1, 'an interrupted upgrade leaves version 1');
	like((run('status', $engine->{url}))[2], qr/Run: ruststream install URL/, '.. which other commands refuse');
	is((install())[0], 0, '.. but install completes it');
	is_upgraded($fresh, $rows, 'after an interrupted upgrade to 2');

	of_version_1();
	ask(text_of('../../src/client/driver/mysql/upgrade_2.sql') . text_of('../../src/client/driver/mysql/upgrade_3.sql') =~ s/INSERT IGNORE INTO ruststream_version.*//sr);
	is(version() . ' ' . (install())[0], '2 0', 'install completes an interrupted upgrade from version 2');
	is_upgraded($fresh, $rows, 'after an interrupted upgrade to 3');

	$engine->{empty}->();
	ask(text_of('schema_1/mysql.sql') =~ s/INSERT IGNORE INTO ruststream_version.*//sr);
	is(version(), 'NULL', 'an interrupted installation of version 1 leaves no version');
	is((install())[0], 0, '.. and install completes it');
	is_upgraded($fresh, undef, 'after an interrupted installation');
	return;
}

# The privileges that docs/client-mysql.md lists.
sub needs_privileges
{
	my ($fresh) = @_;
	of_version_1();
	my $old = catalog();
	my $url = $mysql->url('installs');
	ask('CREATE USER installs', 'GRANT CREATE, DROP, CREATE VIEW, INDEX, REFERENCES, SELECT, INSERT ON app.* TO installs');
	my ($code, undef, $err) = run('install', $url);
	isnt($code, 0, 'an account that may not alter tables');
	like($err, qr/ALTER command denied/, '.. gets an error');
	is(version() . catalog(), "1$old", '.. and nothing has changed');
	ask('GRANT ALTER ON app.* TO installs');
	($code, undef, $err) = run('install', $url);
	is($code, 0, '.. but can upgrade with the ALTER privilege') or diag($err);
	is_upgraded($fresh, undef, 'with the documented privileges');
	return;
}

for my $each (\%sqlite, \%mysql)
{
	$engine = $each;
	subtest $engine->{name} => sub {
		plan skip_all => "this build does not support $engine->{driver}" unless `@{[program()]} --version` =~ /\b$engine->{driver}\b/;
		my $missing = $engine->{missing}->($engine);
		plan skip_all => $missing if $missing;
		$engine->{empty}->();
		my ($code, undef, $err) = install();
		is($code, 0, 'install') or diag($err);
		my $fresh = catalog();
		is(version(), $VERSION, 'a new database has the current version');
		upgrades($fresh);
		works();
		fails_as_a_whole(["CREATE TRIGGER ruststream_spoil BEFORE UPDATE ON ruststream_version BEGIN SELECT RAISE(ABORT, 'not today'); END"],
			['DROP TRIGGER ruststream_spoil'], qr/not today/) if $engine->{driver} eq 'sqlite';
		if ($engine->{driver} eq 'mysql')
		{
			one_at_a_time($fresh);
			interrupted($fresh);
			needs_privileges($fresh);
		}
		$engine->{empty}->();
		install();
		refuses_later($fresh);
	};
	$mysql->stop if $mysql;
	undef $mysql;
}
done_testing();
