# The sections "Sequelize" and "Limits" of docs/editions/orms.md.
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

# Our view.
on_databases
{
	my ($db) = @_;
	my $connect = connection($db);
	my $migrate = 'await sequelize.sync(); await queryInterface.renameTable("note", "memo");';

	like(
		failure_of { node("$connect await queryInterface.dropAllTables(); $migrate") },
		qr/error in view ruststream_status/,
		'after dropAllTables, our view blocks a migration');
	deploy($db);
	is(failure_of { node($connect . block('Limits', qr/DROP VIEW/) . $migrate) }, '', '.. but not with the remedy');
	deploy($db);
	ok(delivers($db), '.. and after the script, a task runs');
	is($db->{sql}->('SELECT subscription FROM ruststream_status'), 'mailer', '.. and the view works');
}
'sqlite';

# Our index on an expression.
on_databases
{
	my ($db) = @_;
	my $connect = connection($db);
	my $indexes =
	  sub { $db->{sql}->(q{SELECT sql FROM sqlite_schema WHERE name LIKE 'ruststream%orders%' ORDER BY 1}) };
	my $change = 'await queryInterface.changeColumn("orders", "note", Sequelize.STRING);';

	$db->{sql}->(<<'SQL');
DROP TABLE orders;
CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT, note TEXT, locked_until DATETIME, done_at DATETIME,
	due DATETIME NOT NULL DEFAULT CURRENT_TIMESTAMP);
INSERT INTO orders (note) VALUES ('a book')
SQL
	attach($db, 'orders');
	must('subscribe', $db->{url}, qw(invoicer orders --handler), 'INSERT INTO sent VALUES (:id)');
	my $before = $indexes->();

	for my $code (
		$change,
		'await queryInterface.removeColumn("orders", "note");',
		'await queryInterface.renameColumn("orders", "note", "memo");',
		'await sequelize.sync({ alter: true });')
	{
		like(failure_of { node("$connect $code") }, qr/Cannot set properties of undefined/, "our index breaks: $code");
	}

	node($connect . block('Limits', qr/DROP COLUMN/));
	is( $db->{sql}->(q{SELECT type || ' ' || note FROM orders, pragma_table_info('orders') WHERE name = 'note'}),
		'VARCHAR(100) a book',
		"the remedy changes a column's type, and keeps its values");
	is($indexes->(), $before, '.. and our indexes');
	$db->{sql}->('INSERT INTO orders DEFAULT VALUES');
	must('work', $db->{url}, qw(invoicer --drain));
	is($db->{sql}->('SELECT payload FROM sent ORDER BY 1'), "1\n2", '.. so a worker delivers an old row and a new one');

	$db->{sql}->("DROP INDEX $_") for $before =~ /CREATE INDEX "?(\w+)/g;
	node("$connect $change");
	is($db->{sql}->('INSERT INTO orders DEFAULT VALUES RETURNING due'),
		'CURRENT_TIMESTAMP', 'without our indexes, Sequelize turns the default into a string');
}
'sqlite';

# A database in memory.
my $enqueue = 'await sequelize.sync(); const payload = 7, seconds = 0;' . block('Sequelize', qr/transaction\(/);
like(
	failure_of { node(connection({ file => ':memory:' }) . $enqueue) },
	qr/no such table: email/,
	'a database in memory has no queue');
in_project('sh', '-ec', block('Limits', qr/test\.db/));
node(connection({ file => 'test.db' }) . $enqueue);
in_project(qw(ruststream subscribe sqlite:test.db mailer email --handler), 'UPDATE orders SET note = :payload');
in_project(qw(ruststream work sqlite:test.db --drain));
is(in_project(qw(sqlite3 test.db), 'SELECT note FROM orders'), "7\n", '.. but in a file, a task runs');

done_testing();
