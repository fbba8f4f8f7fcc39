# The guides' filters for Drizzle, Doctrine and Alembic, and their advice for Laravel.  schema_dump.t covers Rails.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest;
use SchemaTools;
use Test::More;

in_project(
	qw(npm install --prefix . --prefer-offline --ignore-scripts --no-audit drizzle-kit@0.31 drizzle-orm@0.45 mysql2@3 @libsql/client)
);
in_project(qw(/usr/bin/python3 -m pip install --quiet --no-cache-dir --no-compile --target .),
	'sqlalchemy>=2,<3', 'alembic>=1.13,<2');

# Run commands of drizzle-kit for a schema with the tables "sent" and "note", and return their output.
sub drizzle
{
	my ($url, $server, $user, @commands) = @_;
	my ($filter, @view) = $server ? '' : filters($url, 'Drizzle');
	my $dialect = $server ? 'mysql' : 'sqlite';
	my $address = $server ? "mysql://$user\@localhost/app?socketPath=" . $server->socket : $url =~ s/^sqlite/file/r;

	put('drizzle.config.ts',
		"export default { dialect: '$dialect', schema: 'schema.ts', dbCredentials: { url: '$address' }, $filter }");
	put('schema.ts', <<"TS");
import { ${dialect}Table, ${dialect}View, text } from "drizzle-orm/$dialect-core";
export const sent = ${dialect}Table("sent", { address: text() });
export const note = ${dialect}Table("note", { body: text() });
@view
TS
	return join '', map { in_project('node_modules/.bin/drizzle-kit', split) } @commands;
}

# Return the statements with which Doctrine would reach an empty schema.
sub doctrine
{
	my ($url, $server) = @_;
	my ($filter) = filters($url, 'Doctrine');

	return in_project('php', '-r',
		<<'PHP' =~ s/FILTER/$filter/r, $server ? ('mysql', $server->socket) : split /:/, $url);
require 'Doctrine/DBAL/autoload.php';
$config = new Doctrine\DBAL\Configuration();
FILTER
$db = Doctrine\DBAL\DriverManager::getConnection(
	['driver' => "pdo_$argv[1]", 'path' => $argv[2], 'unix_socket' => $argv[2], 'user' => 'root', 'dbname' => 'app'], $config);
$manager = $db->createSchemaManager();
$changes = $manager->createComparator()->compareSchemas($manager->introspectSchema(), new Doctrine\DBAL\Schema\Schema());
echo implode('; ', $db->getDatabasePlatform()->getAlterSchemaSQL($changes));
PHP
}

# Return the tables and indexes that Alembic would drop to reach an empty schema.
sub alembic
{
	my ($url, $server) = @_;
	my ($filter) = filters($url, 'Alembic');
	my $address = $server ? 'mysql+pymysql://root@/app?unix_socket=' . $server->socket : $url =~ s{:}{:///}r;

	return in_project(qw(/usr/bin/python3 -W ignore -c), <<"PYTHON");
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import MetaData, create_engine
context = MigrationContext.configure(create_engine("$address").connect(), opts=dict($filter))
print(*sorted(change[1].name for change in compare_metadata(context, MetaData())), end="")
PYTHON
}

# Drop all tables as Laravel's migrate:fresh does.
sub laravel
{
	my ($url, $server) = @_;

	return in_project('php', '-r', <<'PHP', $server ? ('mysql', 'app', $server->socket) : (split(/:/, $url), ''));
require 'Illuminate/Database/autoload.php';
$db = new Illuminate\Database\Capsule\Manager();
$db->addConnection(['driver' => $argv[1], 'database' => $argv[2], 'unix_socket' => $argv[3], 'username' => 'root']);
$db->getConnection()->getSchemaBuilder()->dropAllTables();
$db->getConnection()->statement('CREATE TABLE sent (address TEXT)');
PHP
}

on_each_engine
{
	my ($url, $sql, $server) = @_;

	laravel($url, $server);
	like(join(' ', run('status', $url)), qr/no ruststream tables/, 'Laravel drops our tables');
	deploy($url);
	ok(delivers($url, $sql), '.. and after the script, a task runs');

	is(doctrine($url, $server), 'DROP TABLE sent', 'Doctrine sees only the table of the application');

	if ($server)
	{
		# The first migration creates all tables of the schema.
		$sql->('DROP TABLE sent');
		drizzle($url, $server, 'root', qw(generate migrate));
		ok(delivers($url, $sql), 'a task runs after a migration of drizzle-kit');
		$sql->('DROP TABLE __drizzle_migrations, note; CREATE USER drizzle@localhost');

		my ($grant) = filters($url, 'Drizzle');
		$sql->($grant =~ s/note/$_/r) for qw(note sent);
	}
	my $output = drizzle($url, $server, 'drizzle', 'push --verbose');
	like($output, qr/CREATE TABLE `note`/, 'drizzle-kit push creates a new table');
	unlike($output, qr/DROP/, '.. and drops nothing');
	ok(delivers($url, $sql), '.. so a task still runs');

	$sql->( 'CREATE TABLE orders'
		  . ' (id INTEGER PRIMARY KEY, due DATETIME(6) NOT NULL, locked_until DATETIME(6), done_at DATETIME(6))');
	attach_orders($url);
	is(alembic($url, $server), 'note orders sent', 'Alembic sees neither our tables nor our indexes');
};

done_testing();
