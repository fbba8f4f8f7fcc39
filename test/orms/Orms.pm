# Functions for the tests of docs/editions/orms.md.  Each file here runs the code of one section of that page, in a
# temporary project.  "test/matrix orms" runs the files.
package Orms;
use strict;
use warnings;

use File::Basename qw(dirname);
use lib map { dirname(__FILE__) . "/../$_" } qw(client/lib conformance);

use ClientTest qw(must documented eventually);
use Exporter 'import';
use File::Temp qw(tempdir);
use JSON::PP;
use MysqlServer;
use PostgresServer;
use SchemaTools qw(in_project put);
use Test::More;

our @EXPORT =
  qw(in_project put must block for_database on_databases deploy attach attach_invoices delivers check_enqueue check_migration);

# The application and the servers are on opposite sides of UTC, so a local time of either one is wrong by hours.
our $ZONE = 'America/Los_Angeles';
$ENV{TZ} = $ZONE;

my $JSON = JSON::PP->new->canonical->ascii;
my $PAYLOAD = $JSON->encode({ to => "Zo\x{eb} \x{1f600} O'Neil \"\\ ? :id \$1 %s", items => [ 1, { gift => undef } ] });

# Return the only block of code that matches a pattern, in the page's section with this heading.
sub block
{
	my ($heading, $pattern) = @_;
	my $section = documented('editions/orms.md', qr/^## \Q$heading\E\n(.*?)(?:^## |\z)/ms);
	my @blocks = grep { /$pattern/ } $section =~ /^```\w*\n(.*?)^```$/msg;

	die scalar(@blocks) . " blocks of \"$heading\" match $pattern" if @blocks != 1;
	return $blocks[0];
}

# Return code with the page's statement for a database instead of its own.  Further arguments replace the
# statement's two placeholders.
sub for_database
{
	my ($db, $code, @placeholders) = @_;
	return $code if $db->{name} eq 'sqlite';

	my $statement = block('The statement', $db->{name} eq 'mariadb' ? qr/INSERT/ : qr/publish/);
	$statement =~ s/\?/$_/ for @placeholders;
	$code =~ s/INSERT INTO email .*?(?: seconds'\)| SECOND)\)/$statement/s or die "there is no statement in $code";
	return $code;
}

# Each of these functions creates an empty database.  {epoch} is SQL for retry_after as a Unix time.  {schema} is a
# query for the definitions of our objects and of the queue.
sub sqlite
{
	my $file = tempdir(CLEANUP => 1) . '/app.db';

	return {
		file => $file,
		url => "sqlite:$file?mode=rwc",
		sql => sub { Sqlite::sql($file, @_) },
		epoch => 'unixepoch(retry_after)',
		schema => q{SELECT sql FROM sqlite_schema WHERE tbl_name = 'email' OR name LIKE 'ruststream%' ORDER BY name}
	};
}

sub mariadb
{
	my $server = MysqlServer->new(tcp => 1, default_time_zone => '+09:00', character_set_server => 'utf8mb4');
	my $ours = q{table_schema = 'app' AND (table_name = 'email' OR table_name LIKE 'ruststream%')};

	$server->sql(q{CREATE USER app@'127.0.0.1' IDENTIFIED BY 'app'; GRANT ALL ON *.* TO app@'127.0.0.1'});
	return {
		server => $server,
		socket => $server->socket,
		port => $server->{port},
		url => $server->url,
		sql => sub { $server->sql(@_) },
		epoch => q{TIMESTAMPDIFF(SECOND, '1970-01-01', retry_after)},
		schema => 'SELECT table_name, column_name, column_type, is_nullable, column_default'
		  . " FROM information_schema.columns WHERE $ours ORDER BY 1, 2;"
		  . "SELECT table_name, index_name, column_name FROM information_schema.statistics WHERE $ours ORDER BY 1, 2, 3;"
		  . "SELECT table_name, constraint_name FROM information_schema.table_constraints WHERE $ours ORDER BY 1, 2"
	};
}

sub postgres
{
	my $port = MysqlServer::free_port();
	my $server = PostgresServer->new(conf => "timezone = 'Asia/Tokyo'\nlisten_addresses = '127.0.0.1'\nport = $port")
	  or die 'PostgreSQL does not start';
	my $ours = q{LIKE 'ruststream%'};

	$ENV{PGPORT} = $port;
	$server->sql('postgres', q{CREATE ROLE app LOGIN CREATEDB PASSWORD 'app'}, 'CREATE DATABASE app OWNER app');
	return {
		server => $server,
		port => $port,
		url => "postgres://app:app\@127.0.0.1:$port/app",
		sql => sub { join "\n", $server->sql('dbname=app user=app', @_) },
		epoch => 'floor(extract(epoch FROM retry_after))',
		schema => 'SELECT table_name, column_name, data_type, is_nullable, column_default'
		  . " FROM information_schema.columns WHERE table_name = 'email' OR table_schema $ours ORDER BY 1, 2, 3, 4, 5;"
		  . "SELECT indexdef FROM pg_indexes WHERE tablename = 'email' OR schemaname $ours ORDER BY 1;"
		  . 'SELECT pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal ORDER BY 1;'
		  . 'SELECT pg_describe_object(classid, objid, 0) FROM pg_depend JOIN pg_namespace n ON n.oid = refobjid'
		  . " WHERE refclassid = 'pg_namespace'::regclass AND nspname $ours ORDER BY 1;"
		  . q{SELECT 'send'::regproc, * FROM pg_sequence WHERE seqrelid = 'email_id_seq'::regclass}
	};
}

# Install ruststream, and create the queue "email" with a handler that copies each payload to the table "sent".
# On PostgreSQL, also create the queue of the Python package, so that all of our schemas exist.
sub deploy
{
	my ($db) = @_;

	must('install', $db->{url}, $db->{name} eq 'sqlite' ? '--wal' : ());
	$db->{sql}->('CREATE TABLE IF NOT EXISTS sent (payload TEXT)');
	if ($db->{name} eq 'postgres')
	{
		$db->{sql}->(<<'SQL');
CREATE SCHEMA IF NOT EXISTS ruststream_tasks;
SELECT ruststream.create_queue('ruststream_tasks.task');
SELECT ruststream.create_queue('email');
CREATE OR REPLACE FUNCTION send(task jsonb) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO sent VALUES (task); END';
SELECT ruststream.subscribe('mailer', 'email', 'send')
SQL
		return;
	}
	must('create-queue', $db->{url}, 'email');
	must('subscribe', $db->{url}, qw(mailer email --handler), 'INSERT INTO sent VALUES (:payload)');
	return;
}

# Attach a table of the application, and create its missing indexes.
sub attach
{
	my ($db, $table) = @_;

	return must('attach', $db->{url}, $table,
		qw(--id id --retry-after due --locked-until locked_until --processed-at done_at --guard --create-index));
}

# Create the application's table "invoices", and attach it.  check_migration then also compares that table.
sub attach_invoices
{
	my ($db) = @_;
	my $time = $db->{file} ? 'DATETIME' : 'DATETIME(6)';

	$db->{sql}->(
		"CREATE TABLE invoices (id INTEGER NOT NULL PRIMARY KEY, due $time NOT NULL, locked_until $time, done_at $time)"
	);
	attach($db, 'invoices');
	$db->{schema} =~ s/= 'email'/IN ('email', 'invoices')/g;
	return;
}

# Call a function as a subtest for each named database: sqlite, mariadb or postgres.  The database has the queue and the
# application's table "orders".  The function gets a hash with {name}, {url} and the function {sql}.  SQLite has a
# {file}.  A server has a {port} on 127.0.0.1, where the user, the password and the database are all "app".
sub on_databases(&@)
{
	my ($test, @names) = @_;

	for my $name (@names)
	{
		subtest $name => sub {
			my $db = { name => $name, %{ __PACKAGE__->can($name)->() } };
			my %id = (sqlite => 'INTEGER', mariadb => 'INTEGER AUTO_INCREMENT', postgres => 'serial');

			deploy($db);
			$db->{sql}->("CREATE TABLE orders (id $id{$name} NOT NULL PRIMARY KEY, note TEXT)");
			$test->($db);
		};
	}
	return;
}

# Run a worker until no task is due.  Return the payloads that it has delivered, as canonical JSON.
sub drain
{
	my ($db) = @_;
	my %hex = (postgres => q{encode(convert_to(payload, 'UTF8'), 'hex')});

	$db->{sql}->('CREATE TABLE IF NOT EXISTS sent (payload TEXT); DELETE FROM sent');
	must('work', $db->{url}, qw(mailer --drain));
	return join "\n", map { $JSON->encode(decode_json(pack 'H*', $_)) } split /\n/,
	  $db->{sql}->('SELECT ' . ($hex{ $db->{name} } // 'hex(payload)') . ' FROM sent');
}

# Return true if a plain INSERT into the queue reaches the handler.
sub delivers
{
	my ($db) = @_;

	$db->{sql}->(q{INSERT INTO email (payload) VALUES ('{"to":"ada"}')});
	return drain($db) eq '{"to":"ada"}';
}

# Check a way to enqueue.  The function gets "commit" or "rollback", a payload as JSON, and a delay in seconds, which is
# 0 for none.  In one transaction, it must add a row to "orders" and enqueue the decoded payload.
sub check_enqueue
{
	my ($db, $enqueue) = @_;
	my $counts = sub {
		join ' ', map { $db->{sql}->("SELECT count(*) FROM $_") } qw(orders email);
	};

	$db->{sql}->('DELETE FROM orders; DELETE FROM email');
	$enqueue->('rollback', $PAYLOAD, $_) for 0, 3600;
	is($counts->(), '0 0', 'a rollback leaves neither an order nor a task');

	for my $delay (0, 3600)
	{
		$db->{sql}->('DELETE FROM orders; DELETE FROM email');
		my $before = time;
		$enqueue->('commit', $PAYLOAD, $delay);
		my $after = time;
		my $start = $db->{sql}->("SELECT $db->{epoch} FROM email") - $delay;

		is($counts->(), '1 1', "a commit with a delay of $delay s leaves an order and a task");
		# Some tools round a time to seconds.
		ok($start >= $before - 1 && $start <= $after + 1, '.. which is due after that delay')
		  or diag('it is off by ', $start - $before, ' s');
		is(drain($db), $delay ? '' : $PAYLOAD, $delay ? '.. so it waits' : '.. and a worker gets the payload intact');
	}

	my $delivered;
	$enqueue->('commit', $PAYLOAD, 1);
	eventually { $delivered = drain($db) };
	is($delivered, $PAYLOAD, 'a worker gets the payload of a delayed task when it is due');
	$db->{sql}->('DELETE FROM orders; DELETE FROM email');
	return;
}

# Check a filter.  The function must let the schema tool create the table "note".  The tool may drop "sent".
sub check_migration
{
	my ($db, $migrate) = @_;
	my $before = $db->{sql}->($db->{schema});

	$db->{sql}->(q{DELETE FROM email; INSERT INTO email (payload) VALUES ('{"to":"bob"}')});
	$migrate->();
	is($db->{sql}->('SELECT count(*) FROM note'), 0, 'the migration creates a table of the application');
	is($db->{sql}->($db->{schema}), $before, '.. and changes none of our objects');
	is(drain($db), '{"to":"bob"}', '.. so a worker delivers a task from before the migration');
	return;
}

1;
