# The migrations of docs/editions/plain-sql.md, with the real tools.  Each must install the same routines as psql.
use strict;
use warnings;

use File::Basename qw(dirname);
use File::Path qw(make_path);
use FindBin;
use lib "$FindBin::RealBin/../lib";
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my ($section) = slurp_file(source_dir() . '/docs/editions/plain-sql.md') =~ /^### With a migration tool\n(.*?)^##/ms;
my ($copy) = $section =~ /for example as `(.*?)`/;
my %line = $section =~ /^\| (\w+) \| `(.*)` \|$/mg;
($line{goose}) = $section =~ /^\| goose \| (.*) \|$/m;
my $python = python_with('sqlalchemy>=2.1,<3', 'alembic>=1.21,<2', django_requirements());
my $node = new_node('migration_tools', preload => 0, extension => 0, conf => "listen_addresses = '127.0.0.1'");
my $port = $node->port;
my $project = PostgreSQL::Test::Utils::tempdir();

sub write_file
{
	my ($name, $text) = @_;

	make_path(dirname("$project/$name"));
	unlink "$project/$name";
	append_to_file("$project/$name", $text);
	return;
}

# Run a shell command in the project.  If it fails, return the ends of its output, because tools quote the script.
sub failure_of
{
	# The JDBC driver cannot use a Unix socket.
	local @ENV{qw(PGHOST PGPORT PGUSER)} = ('127.0.0.1', $port, 'app');
	# Knex would exit before a pipe has taken all of its output.
	return '' if system('sh', '-ec', "cd $project; exec >output 2>&1; $_[0]") == 0;
	return 'failed: ' . slurp_file("$project/output") =~ s/\A.{20000}\K.*(?=.{5000}\z)/ .. /sr;
}

write_file('pom.xml', <<"XML");
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>test</groupId><artifactId>shop</artifactId><version>1</version>
  <build><plugins><plugin>
    <groupId>org.flywaydb</groupId><artifactId>flyway-maven-plugin</artifactId><version>13.15.0</version>
    <configuration>
      <url>jdbc:postgresql://127.0.0.1:$port/flyway</url><user>app</user>
      <locations><location>filesystem:sql</location></locations>
    </configuration>
    <dependencies>
      <dependency>
        <groupId>org.flywaydb</groupId><artifactId>flyway-database-postgresql</artifactId><version>13.15.0</version>
      </dependency>
      <dependency>
        <groupId>org.postgresql</groupId><artifactId>postgresql</artifactId><version>42.7.15</version>
      </dependency>
    </dependencies>
  </plugin></plugins></build>
</project>
XML

write_file('alembic.ini', "[alembic]\nscript_location = revisions\n");
write_file('revisions/env.py', <<'PYTHON');
from alembic import context
from sqlalchemy import create_engine
with create_engine("postgresql+psycopg:///alembic").begin() as connection:
    context.configure(connection=connection)
    context.run_migrations()
PYTHON
write_file('revisions/versions/first.py', <<"PYTHON");
from pathlib import Path
from alembic import op
revision, down_revision = "1", None
def upgrade():
    $line{Alembic}
PYTHON

write_file('settings.py', <<'PYTHON');
INSTALLED_APPS = ["shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "django"}}
PYTHON
write_file("shop/$_", '') for qw(__init__.py migrations/__init__.py);
write_file('shop/migrations/0001_first.py', <<"PYTHON");
from pathlib import Path
from django.db import migrations
class Migration(migrations.Migration):
    operations = [$line{Django}]
PYTHON

write_file('knexfile.js', 'module.exports = {client: "pg", connection: {database: "knex"}};');
write_file('migrations/1_first.js', <<"JS");
const fs = require("fs");
exports.up = async (knex) => { $line{Knex} };
exports.down = async () => {};
JS

write_file('db/migrate/1_first.rb', "class First < ActiveRecord::Migration[6.1]\ndef up\n$line{Rails}\nend\nend\n");
write_file('migrate.rb', <<'RUBY');
require "logger"
require "active_record"
ActiveRecord::Base.establish_connection(adapter: "postgresql", database: "rails")
ActiveRecord::Tasks::DatabaseTasks.migrate
RUBY

# The guide names the lines before and after the file's text.
my ($before, $after) = map {
	join '',
	  map { "$_\n" }
	  /`(.*?)`/g
} split /the file's text/, $line{goose};
write_file('goose-before', $before);
write_file('goose-after', $after);

my %migrate = (
	Flyway => "mkdir -p sql; $line{Flyway}; mvn -B -q -Dmaven.repo.local=$project/maven flyway:migrate",
	Alembic => "$python -m alembic upgrade head",
	Django => "$python -m django migrate --settings settings",
	Knex => 'node_modules/.bin/knex migrate:latest',
	Rails => '/usr/bin/ruby migrate.rb',
	goose => "mkdir -p steps; cat goose-before $copy goose-after >steps/1_first.sql;"
	  . ' ./goose -dir steps postgres dbname=goose up');
is_deeply([ sort keys %line ], [ sort keys %migrate ], 'the guide has a line for each tool');

$node->safe_psql('postgres', 'CREATE ROLE app LOGIN; CREATE DATABASE psql OWNER app');
$node->safe_psql('psql', slurp_file(plain_script()), extra_params => [qw(-U app)]);
my $routines = plain_routines($node, 'psql');
like($routines, qr/^ruststream\.publish\(/m, 'psql installs the readable file');

is(failure_of('npm install --prefix . --prefer-offline --ignore-scripts --no-audit knex@3.3 pg@8'),
	'', 'npm installs Knex');

# The tags omit the drivers of other databases.
is( failure_of(
			"GOBIN=$project GOPATH=$project/go GOCACHE=$project/go-cache CGO_ENABLED=0 go install -modcacherw"
		  . ' -tags no_azuresql,no_clickhouse,no_libsql,no_mssql,no_mysql,no_sqlite3,no_vertica,no_ydb'
		  . ' github.com/pressly/goose/v3/cmd/goose@v3.30.2'),
	'',
	'Go installs goose');

# Run a tool's migration with a file, in a new database.  Return the failure and the installed routines.
sub migrate
{
	my ($tool, $file) = @_;

	$node->safe_psql('postgres', "DROP DATABASE IF EXISTS $tool; CREATE DATABASE $tool OWNER app");
	write_file($copy, slurp_file($file));
	return (failure_of($migrate{$tool}), plain_routines($node, lc $tool));
}

# Knex quotes the script, which contains the message too, and appends the error after a dash.
my %refusal = (
	Flyway => qr/No value provided for placeholder/,
	Alembic => qr/A value is required for bind parameter/,
	Knex => qr/ - ruststream\.sql was rewritten, so use ruststream-base64\.sql/);
for my $tool (sort keys %migrate)
{
	my ($failure, $installed) = migrate($tool, base64_script());
	is($failure, '', "$tool runs the migration");
	ok($installed eq $routines, '.. and installs the same routines as psql');

	($failure, $installed) = migrate($tool, plain_script());
	like($failure, $refusal{$tool} // qr/\A\z/, "$tool @{[ $refusal{$tool} ? 'refuses' : 'runs' ]} the readable file");
	ok($installed eq ($refusal{$tool} ? '' : $routines), '.. and leaves no damaged edition');
}

write_file('goose-before', "-- +goose Up\n");
write_file('goose-after', '');
like((migrate('goose', base64_script()))[0], qr/SQLSTATE 42601/, 'without its markers, goose splits the statement');

done_testing();
