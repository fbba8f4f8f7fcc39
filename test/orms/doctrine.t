# The page's section on Doctrine.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my %DRIVER = (sqlite => 'sqlite', mariadb => 'mysql', postgres => 'pgsql');

# Return the statements with which Doctrine would reach a schema that has only the table "note".
sub changes
{
	my ($db, $filter) = @_;

	return in_project('php', '-r', <<'PHP' =~ s/FILTER/$filter/r, $DRIVER{ $db->{name} }, $db->{file} // $db->{port});
require 'Doctrine/DBAL/autoload.php';
$config = new Doctrine\DBAL\Configuration();
FILTER
$db = Doctrine\DBAL\DriverManager::getConnection(
	['driver' => "pdo_$argv[1]", 'path' => $argv[2], 'host' => '127.0.0.1', 'port' => $argv[2],
		'user' => 'app', 'password' => 'app', 'dbname' => 'app'], $config);
$manager = $db->createSchemaManager();
$schema = new Doctrine\DBAL\Schema\Schema();
$schema->createTable('note')->addColumn('body', 'text');
$changes = $manager->createComparator()->compareSchemas($manager->introspectSchema(), $schema);
echo implode('; ', $db->getDatabasePlatform()->getAlterSchemaSQL($changes));
PHP
}

on_databases
{
	my ($db) = @_;
	my %unfiltered =
	  (sqlite => qr/Index::_addColumn/, mariadb => qr/DROP TABLE email/, postgres => qr/Unknown database type/);

	like(
		eval { changes($db, '') } // $@,
		$unfiltered{ $db->{name} },
		'without the filter, Doctrine fails at our index or our types, or drops the queue');
	check_migration($db, sub { $db->{sql}->(changes($db, block('Doctrine', qr/Filter/))) });
}
qw(sqlite mariadb postgres);

done_testing();
