# The page's section on Doctrine.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

# Return the statements with which Doctrine would reach a schema that has only the table "note".
sub changes
{
	my ($db, $filter) = @_;

	return in_project(
		'php', '-r',
		<<'PHP' =~ s/FILTER/$filter/r, $db->{file} ? ('sqlite', $db->{file}) : ('mysql', $db->{socket}));
require 'Doctrine/DBAL/autoload.php';
$config = new Doctrine\DBAL\Configuration();
FILTER
$db = Doctrine\DBAL\DriverManager::getConnection(
	['driver' => "pdo_$argv[1]", 'path' => $argv[2], 'unix_socket' => $argv[2], 'user' => 'root', 'dbname' => 'app'], $config);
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

	like(
		eval { changes($db, '') } // $@,
		$db->{file} ? qr/Index::_addColumn/ : qr/DROP TABLE email/,
		'without the filter, Doctrine fails at our index, or drops the queue');
	check_migration($db, sub { $db->{sql}->(changes($db, block('Doctrine', qr/Filter/))) });
}
qw(sqlite mariadb);

done_testing();
