# The section "Knex" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

npm(qw(knex@3.3.0 better-sqlite3@13.3.0 mysql2@3.27.0));
in_project(qw(mkdir migrations));

# On SQLite, Knex rebuilds the table to change a column.
put('migrations/1.js', <<'JS');
exports.up = async (knex) => {
	await knex.schema.createTable("note", (table) => table.text("body"));
	await knex.schema.alterTable("note", (table) => table.string("body").alter());
};
exports.down = async () => {};
JS

on_databases
{
	my ($db) = @_;
	my $options =
	  $db->{file}
	  ? "client: 'better-sqlite3', connection: { filename: '$db->{file}' }, useNullAsDefault: true"
	  : "client: 'mysql2', connection: '" . mysql_url($db) . "'";
	my $connect = "import Knex from 'knex'; const knex = Knex({ $options });";

	check_transaction($db, 'Knex', $connect);
	check_migration($db, sub { node("$connect await knex.migrate.latest();") });
	like(
		failure_of { node("$connect await knex.raw(process.argv[2]);", must('install', $db->{url}, '--print')) },
		qr/more than one statement|ER_PARSE_ERROR/,
		'knex.raw cannot run the script of install');
	return if !$db->{file};
	like(
		failure_of { node("$connect await knex('email').insert({ retry_after: new Date() });") },
		qr/ruststream_retry_after_must_be/,
		'the queue refuses a Date');
}
qw(sqlite mariadb);

done_testing();
