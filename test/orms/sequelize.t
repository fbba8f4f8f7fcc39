# The section "Sequelize" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

# The registry has no binary of sqlite3, so compile the binding, with the system's library and this Node's headers.
# conda-forge keeps the headers of libuv outside Node's own directory.
npm(qw(sequelize@6.37.8 sqlite3@6.0.1 mysql2@3.27.0));
my $prefix = node('process.stdout.write(process.execPath.replace(/bin.node$/, ""));');
in_project(
	'env',
	"CXXFLAGS=-O0 -idirafter $prefix/include",
	qw(node_modules/.bin/node-gyp rebuild -C node_modules/sqlite3 --sqlite=/usr),
	"--nodedir=$prefix");

# Return code that connects to a database and declares the application's models.
sub connection
{
	my ($db) = @_;
	my $address = $db->{file} ? "dialect: 'sqlite', storage: '$db->{file}'" : "dialect: 'mysql', port: $db->{port}";

	return <<"JS";
import { Sequelize } from "sequelize";
const sequelize = new Sequelize("app", "app", "app", { $address, host: "127.0.0.1", logging: false });
const queryInterface = sequelize.getQueryInterface();
const Order = sequelize.define("order", { note: Sequelize.TEXT }, { timestamps: false });
sequelize.define("note", {}, { tableName: "note" });
JS
}

on_databases
{
	my ($db) = @_;

	check_transaction($db, 'Sequelize', connection($db));
	for my $option (qw(alter force))
	{
		check_migration($db, sub { node(connection($db) . "await sequelize.sync({ $option: true });") });
	}
}
qw(sqlite mariadb);

done_testing();
