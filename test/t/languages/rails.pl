# The steps for Rails in docs/views/guide.md, with Debian's ActiveRecord: migrations, both formats of the schema,
# and tests with fixtures.
use strict;
use warnings;

use File::Path qw(make_path);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my $guide = slurp_file(source_dir() . '/docs/views/guide.md');
my ($migration, $load_definitions, $run_pending) = $guide =~ /^```ruby\n(.*?)^```$/msg;
my ($save_definitions) = $guide =~ m{^(psql .*>db/ruststream\.sql)$}m;
my $node = new_node('rails', preload => 'views', extension => 0);
my $project = PostgreSQL::Test::Utils::tempdir();

local @ENV{qw(PGHOST PGPORT)} = ($node->host, $node->port);

# Run a command in the project, and return its output.  Die if it fails.
sub in_project
{
	my $output;

	IPC::Run::run([@_], '>&', \$output, init => sub { chdir $project or die $! }) or die $output;
	return $output;
}

# Run Ruby code with a connection.  "tasks" is the module behind the commands "rails db:..".
sub ruby
{
	my ($database, $code) = @_;

	return in_project('/usr/bin/ruby', '-e', <<"RUBY");
require "logger"
require "active_record"
ActiveRecord::Base.configurations = {default_env: {adapter: "postgresql", database: "$database", template: "template0"}}
ActiveRecord::Base.establish_connection(:default_env)
config = ActiveRecord::Base.connection_db_config
tasks = ActiveRecord::Tasks::DatabaseTasks
tasks.env, tasks.db_dir = "default_env", "db"
$code
RUBY
}

sub add_migration
{
	my ($number, $methods) = @_;

	append_to_file("$project/db/migrate/${number}_step$number.rb",
		"class Step$number < ActiveRecord::Migration[6.1]\n$methods\nend\n");
	return;
}

# Add a sale of 10, and return the view's amount when the workers have handled it.
sub sell
{
	return $node->safe_psql(
		$_[0], q{INSERT INTO sale (sold_at, amount) VALUES ('2020-03-01', 10);
		CALL ruststream.wait_for('sales_by_day', '2 min'); SELECT amount FROM sales_by_day});
}

make_path("$project/db/migrate", "$project/fixtures");
append_to_file("$project/fixtures/sale.yml", "first: {id: 1, sold_at: '2020-03-01 09:00', amount: 20}\n");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE app_production OWNER app; CREATE DATABASE app_development');
$node->safe_psql('app_production', 'CREATE EXTENSION ruststream_derive CASCADE');

add_migration(1,
	'def change = create_table(:sale) { |t| t.datetime :sold_at, null: false, index: true; t.decimal :amount }');
add_migration(2, $migration);
ruby('app_development', 'tasks.migrate; tasks.dump_schema(config, :ruby); tasks.dump_schema(config, :sql)');
is(sell('app_development'), '10', "a superuser's migration creates the extension, and derives the view");
in_project('sh', '-c', $save_definitions);

{
	local $ENV{PGUSER} = 'app';

	ruby('app_production', 'tasks.migrate');
	is(sell('app_production'), '10', 'an ordinary role can run the migration if the extension exists');
	add_migration(3, ($migration =~ s/sum\(amount\)/sum(-amount)/r) . ($migration =~ s/def up/def down/r));
	ruby('app_production', 'tasks.migrate');
	is(sell('app_production'), '-20', 'a migration changes the query');
	ruby('app_production', 'ENV["VERSION"] = "2"; tasks.migrate');
	is(sell('app_production'), '30', 'and can be reverted');
	is($node->safe_psql('app_production', 'SELECT subscription, state FROM ruststream.status'),
		'sales_by_day|ok', 'one healthy subscription remains');
}

# Scenic would add the view to schema.rb, but Debian has no package of it.
append_to_file("$project/db/schema.rb",
	'ActiveRecord::Base.connection.' . ($migration =~ /(execute "CREATE [^"]*")/)[0]);

my $tests = <<"RUBY";
require "active_support/test_case"
require "active_record/fixtures"
require "minitest/autorun"
$load_definitions
class SalesTest < ActiveSupport::TestCase
  include ActiveRecord::TestFixtures
  respond_to?(:fixture_paths) ? self.fixture_paths = ["fixtures"] : self.fixture_path = "fixtures"
  fixtures :sale

  def total
    $run_pending
    ActiveRecord::Base.connection.select_value("SELECT amount FROM sales_by_day")
  end

  [1, 2].each do |more|
    test "sees the fixture, and only its own change by #{more}" do
      assert_equal 20, total
      ActiveRecord::Base.connection.execute("UPDATE sale SET amount = amount + #{more}")
      assert_equal 20 + more, total
    end
  end
end
RUBY

# The second purge drops a database that has a subscription.
foreach my $format (qw(sql ruby))
{
	ruby('app_test', "tasks.purge(config); tasks.load_schema(config, :$format)");
	foreach my $time (qw(first second))
	{
		my $output = ruby('app_test', $tests);

		like($output, qr/^2 runs, 4 assertions, 0 failures/m, "schema format $format: the tests pass the $time time");
		unlike($output, qr/WARNING/, '.. without a warning');
	}
}

done_testing();
