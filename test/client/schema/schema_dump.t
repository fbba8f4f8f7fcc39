# ActiveRecord dumps a database to schema.rb and loads it, as Rails does for its tests.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use SchemaTools;
use Test::More;

on_each_engine
{
	my ($url, $sql, $server) = @_;
	my $connection =
	  $server
	  ? "adapter: 'mysql2', username: 'root', database: 'app', socket: '@{[$server->socket]}'"
	  : "adapter: 'sqlite3', database: '@{[$url =~ s/^sqlite://r]}'";

	# Replace the database by its dump, and return the dump.
	my $reload = sub {
		return in_project(qw(ruby -W0 -rlogger -ractive_record -e), <<"RUBY");
ActiveRecord::Base.establish_connection($connection)
ActiveRecord::Migration.verbose = false
db = ActiveRecord::Base.connection
@_
source = ActiveRecord.version >= Gem::Version.new("7.2") ? db.pool : db
schema = ActiveRecord::SchemaDumper.dump(source, StringIO.new).string
db.execute("DROP VIEW ruststream_status")
db.disable_referential_integrity { db.tables.each { |table| db.drop_table(table) } }
eval(schema)
puts schema
RUBY
	};

	# Return the time that the table holds after a model has written one with a fraction.
	my $written_time = sub {
		return in_project(qw(ruby -W0 -rlogger -ractive_record -e), <<"RUBY");
ActiveRecord::Base.establish_connection($connection)
class Email < ActiveRecord::Base; self.table_name = "email"; end
task = Email.create!(retry_after: Time.utc(2030, 1, 31, 12, 0, 0, 123456))
print Email.connection.select_value("SELECT retry_after || '' FROM email WHERE id = #{task.id}")
task.delete
RUBY
	};

	$sql->( 'CREATE TABLE sent (address TEXT); CREATE TABLE orders'
		  . ' (id INTEGER PRIMARY KEY, due DATETIME(6) NOT NULL, locked_until DATETIME(6), done_at DATETIME(6))');
	attach_orders($url);

	# On MySQL, ActiveRecord 6.1 cannot load any CHECK that has a string.
	if (!$server || $server->is_mariadb)
	{
		my $dump = $reload->();
		is( scalar(() = $dump =~ /create_table "ruststream_/g),
			$server ? 10 : 9,
			'without a filter, ActiveRecord dumps and loads our tables');
		is_deeply([ grep { !/^ruststream_\w+$/ } $dump =~ /\bname: "(.*?)"/g ], [], '.. whose names are plain');
		deploy($url);
		ok(delivers($url, $sql), '.. and after the script, a task runs');
	}

	deploy($url);
	unlike(
		$reload->(documented('editions/orms.md', qr/^(ActiveRecord::SchemaDumper.*)/m)),
		qr/create_table "(ruststream_|email)|Could not/,
		'the filter hides our tables');
	deploy($url) for 1, 2;
	ok(delivers($url, $sql), '.. and after the script, a task runs');

	is(in_project(qw(ruby -W0 -rlogger -ractive_record -e), <<"RUBY"), 'nil', "a model can read a queue's defaults");
ActiveRecord::Base.establish_connection($connection)
class Email < ActiveRecord::Base; self.table_name = "email"; end
print Email.new.retry_after.inspect
RUBY

	attach_orders($url);
	must('subscribe', $url, qw(billing orders --handler), 'SELECT 1');
	$sql->("INSERT INTO orders (id, due) VALUES (1, '2020-01-01 00:00:00')");
	must('work', $url, qw(billing --drain));
	is($sql->('SELECT COUNT(done_at) FROM orders'), 1, '.. also in an attached table');

	# On SQLite, the type of a time has no precision.
	if (!$server)
	{
		is($written_time->(), '2030-01-31 12:00:00.123456', 'a model writes the fraction of a time');
		$reload->();
		is($written_time->(), '2030-01-31 12:00:00.123456', '.. also into a queue from schema.rb');
	}
};

done_testing();
