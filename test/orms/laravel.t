# The page's section on Laravel, with the classes that artisan's commands call.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my %DRIVER = (sqlite => 'sqlite', mariadb => 'mysql', postgres => 'pgsql');

# Run PHP with a connection.
sub php
{
	my ($db, $code, @arguments) = @_;
	my ($database, $port) = ($db->{file} // 'app', $db->{port} // 0);

	put('app.php', <<"PHP" . <<'PHP' . $code);
<?php
date_default_timezone_set('$Orms::ZONE');
\$settings = ['driver' => '$DRIVER{$db->{name}}', 'database' => '$database', 'port' => $port];
PHP
require 'Illuminate/autoload.php';
$capsule = new Illuminate\Database\Capsule\Manager();
$capsule->addConnection($settings + ['host' => '127.0.0.1', 'username' => 'app', 'password' => 'app', 'schema' => 'public']);
$capsule->bootEloquent();
$manager = $capsule->getDatabaseManager();
Illuminate\Support\Facades\Facade::setFacadeApplication(['db' => $manager]);
class Order extends Illuminate\Database\Eloquent\Model { public $timestamps = false; protected $guarded = []; }
PHP
	return in_project(qw(php app.php), @arguments);
}

put('2030_01_01_000000_note.php', <<'PHP');
<?php
use Illuminate\Support\Facades\Schema;

return new class extends Illuminate\Database\Migrations\Migration {
	public function up() { Schema::create('note', fn ($table) => $table->id()); }
	public function down() { Schema::drop('note'); }
};
PHP

my $MIGRATE_AND_REFRESH = <<'PHP';
$repository = new Illuminate\Database\Migrations\DatabaseMigrationRepository($manager, 'migrations');
$repository->createRepository();
$migrator = new Illuminate\Database\Migrations\Migrator($repository, $manager, new Illuminate\Filesystem\Filesystem());
$migrator->run(['.']);
$migrator->reset(['.']);
$migrator->run(['.']);
PHP

on_databases
{
	my ($db) = @_;
	my $transaction = block('Laravel', qr/DB::transaction/) =~
	  s/^(?=\}\);)/if (\$GLOBALS['argv'][1] === 'rollback') throw new DomainException();\n/mr;
	my $program = join "\n", for_database($db, block('Laravel', qr/function enqueue/)),
	  '[$payload, $delay] = [json_decode($argv[2], true), (int) $argv[3]];',
	  "try { $transaction } catch (DomainException) {}";

	check_enqueue($db, sub { php($db, $program, @_) });
	check_migration($db, sub { php($db, $MIGRATE_AND_REFRESH) });

	php($db, '$manager->connection()->getSchemaBuilder()->dropAllTables();');
	like(eval { delivers($db) } // $@, qr/no such table|n.t exist/, 'migrate:fresh drops the queue');
	deploy($db);
	ok(delivers($db), '.. and after the script, a task runs');
}
qw(sqlite mariadb postgres);

done_testing();
