# The section "MikroORM" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

my %PACKAGE = (sqlite => 'sqlite', mariadb => 'mariadb', postgres => 'postgresql');

npm(map { "\@mikro-orm/$_\@7.2.16" } 'core', sort values %PACKAGE);

# Return code that connects with a filter.
sub connection
{
	my ($db, $filter) = @_;
	my $options =
	  $db->{file}
	  ? "dbName: '$db->{file}'"
	  : "host: '127.0.0.1', port: $db->{port}, user: 'app', password: 'app', dbName: 'app'";

	return <<"JS";
import { EntitySchema, MikroORM } from "\@mikro-orm/$PACKAGE{$db->{name}}";
const id = { type: "integer", primary: true };
const Note = new EntitySchema({ name: "Note", properties: { id } });
const Order = new EntitySchema(
	{ name: "Order", tableName: "orders", properties: { id, note: { type: "text", nullable: true } } });
const time = { type: "datetime", length: 6, nullable: true };
const Invoice = new EntitySchema({ name: "Invoice", tableName: "invoices", properties: {
	id: { ...id, autoincrement: false }, priority: { type: "integer" },
	due: { ...time, nullable: false }, locked_until: time, done_at: time } });
const orm = await MikroORM.init({ $options, entities: [Invoice, Note, Order], $filter });
JS
}

# Return the statements that MikroORM proposes.  A generated migration has the same ones.
sub proposal
{
	return node(connection(@_) . 'console.log(await orm.schema.getUpdateSchemaSQL());');
}

on_databases
{
	my ($db) = @_;
	my $filter = block('MikroORM', qr/schemaGenerator/);

	check_transaction($db, 'MikroORM', connection($db, $filter), qr/transactional/);
	like(proposal($db, ''), qr/drop table if exists .email/, 'without the filter, MikroORM drops the queue');
	if ($db->{name} eq 'postgres')
	{
		# A queue gets triggers if it has priorities and delays.
		$db->{sql}->(<<'SQL');
CREATE TABLE invoices (id int PRIMARY KEY, priority int NOT NULL, due timestamptz NOT NULL, done_at timestamptz);
SELECT ruststream.attach_queue('invoices', 'id', priority_column => 'priority', retry_after_column => 'due',
	processed_at_column => 'done_at')
SQL
		my %loss =
		  (ignoreSchema => 'table.*"schedule"', ignoreRoutines => 'function.*"send"', ignoreTriggers => 'trigger');
		like(proposal($db, $filter =~ s/$_:/unused:/r), qr/drop $loss{$_}/, "the filter needs $_") for sort keys %loss;
	}
	check_migration($db, sub { node(connection($db, $filter) . 'await orm.schema.update();') });
	return if $db->{name} eq 'postgres';

	$db->{sql}->('DROP TABLE invoices');
	attach_invoices($db);
	like(
		proposal($db, $filter),
		qr/drop index .ruststream_claim_invoices/,
		'the filter hides no index of an attached table');
}
qw(sqlite mariadb postgres);

done_testing();
