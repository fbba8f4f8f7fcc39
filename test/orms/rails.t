# The page's section on Rails.  test/client/schema/schema_dump.t loads the dump into an empty database.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my %ADAPTER = (sqlite => 'sqlite3', mariadb => 'mysql2', postgres => 'postgresql');

# Run Ruby with a connection, and return its output.
sub ruby
{
	my ($db, $code, @arguments) = @_;
	my $place = $db->{file} ? ":$db->{file}" : "://app:app\@127.0.0.1:$db->{port}/app";

	$place .= '?encoding=utf8mb4' if $db->{name} eq 'mariadb';
	return in_project(qw(ruby -W0 -rlogger -ractive_record -ractive_support/all -e), <<"RUBY", @arguments);
ActiveRecord::Base.establish_connection("$ADAPTER{$db->{name}}$place")
ActiveRecord::Migration.verbose = false
Time.zone = "$Orms::ZONE"
class ApplicationRecord < ActiveRecord::Base; self.abstract_class = true; end
class Order < ApplicationRecord; end
$code
RUBY
}

on_databases
{
	my ($db) = @_;
	my $dump = 'schema = ActiveRecord::SchemaDumper.dump(ActiveRecord::Base.connection, StringIO.new).string';
	my $program = join "\n", for_database($db, block('Rails', qr/def enqueue/)),
	  'payload, delay = JSON.parse(ARGV[1]), ARGV[2].to_i.seconds',
	  block('Rails', qr/transaction do/) =~ s/^end/raise ActiveRecord::Rollback if ARGV[0] == "rollback"\nend/mr;

	check_enqueue($db, sub { ruby($db, $program, @_) });
	like(
		ruby($db, "$dump; puts schema"),
		qr/"email", .*force: :cascade/,
		'without the filter, schema.rb replaces the queue');
	unlike(
		ruby($db, block('Rails', qr/ignore_tables/) . "$dump; puts schema"),
		qr/create_table "(?!orders"|sent")/,
		'with the filter, schema.rb has only the tables of the application');
	check_migration(
		$db,
		sub {
			ruby($db,
				block('Rails', qr/ignore_tables/) . "ActiveRecord::Migration.create_table(:note); $dump; eval(schema)");
		});
}
qw(sqlite mariadb postgres);

done_testing();
