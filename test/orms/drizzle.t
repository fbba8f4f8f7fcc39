# The section "Drizzle" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

npm(qw(drizzle-orm@0.45.4 drizzle-kit@0.31.11 better-sqlite3@13.3.0 mysql2@3.27.0 pg@8.23.1));

# Write the configuration, and a schema with the table "note" and further {tables}.  Add the page's filter
# unless {unfiltered} is set.  On MariaDB, connect as {account}.
sub configure
{
	my ($db, %option) = @_;
	my ($dialect, $url) = $db->{file} ? ('sqlite', $db->{file}) : ('mysql', mysql_url($db, $option{account}));
	my $filter = $option{unfiltered} ? '' : block('Drizzle', qr/ruststream_!/);
	my $view = $db->{file} ? block('Drizzle', qr/sqliteView/) : '';
	my $tables = $option{tables} // '';

	put('drizzle.config.ts',
		"export default { dialect: '$dialect', schema: 'schema.ts', out: '$dialect', dbCredentials: { url: '$url' }, $filter }"
	);
	return put('schema.ts', <<"TS");
import { ${dialect}Table, ${dialect}View, customType, int, text } from "drizzle-orm/$dialect-core";
export const note = ${dialect}Table("note", { body: text() });
$view
$tables
TS
}

sub kit
{
	return in_project('node_modules/.bin/drizzle-kit', @_);
}

on_databases
{
	my ($db) = @_;
	my ($dialect, $driver, $url, $call) =
	  $db->{file} ? ('sqlite', 'better-sqlite3', $db->{file}, 'run') : ('mysql', 'mysql2', mysql_url($db), 'execute');

	check_transaction($db, 'Drizzle', <<"JS", qr/tx\.$call/);
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/$driver";
import { ${dialect}Table, text } from "drizzle-orm/$dialect-core";
const db = drizzle("$url");
const orders = ${dialect}Table("orders", { note: text() });
JS

	configure($db, unfiltered => 1);
	check_migration($db, sub { kit($_) for qw(generate migrate) });

	# Otherwise push would ask whether "note" is a new name for one of these tables.
	$db->{sql}->("DROP TABLE $_") for qw(__drizzle_migrations note orders sent);
	$db->{sql}->(q{CREATE USER drizzle@'127.0.0.1';} . block('Drizzle', qr/GRANT/)) if !$db->{file};
	my @remedy = $db->{file} ? () : (account => 'drizzle', unfiltered => 1);
	configure($db, @remedy);
	check_migration($db, sub { kit('push') });

	attach_invoices($db);
	my $time = $db->{file} ? 'DATETIME' : 'datetime(6)';
	$db->{sql}->('DROP TABLE sent');
	$db->{sql}->(block('Drizzle', qr/GRANT/) =~ s/note/invoices/r) if !$db->{file};
	configure($db, @remedy, tables => <<"TS");
const time = customType({ dataType: () => "$time" });
export const invoices = ${dialect}Table("invoices",
	{ id: int().primaryKey(), due: time().notNull(), locked_until: time(), done_at: time() });
TS
	kit('push');
	unlike($db->{sql}->($db->{schema}), qr/ruststream_claim_invoices/, 'push drops our index from an attached table');
	attach($db, 'invoices');
	like($db->{sql}->($db->{schema}), qr/ruststream_claim_invoices/, '.. and attach creates it again');

	if (!$db->{file})
	{
		configure($db);
		like(failure_of { kit('push') }, qr/Pulling schema from database\W*\z/, 'with only the filter, push fails');
		return;
	}

	# push can fail halfway, at a foreign key between our tables.
	configure($db, unfiltered => 1);
	like(
		eval { kit(qw(push --force --verbose)) } // $@,
		qr/DROP TABLE `ruststream_queue`/,
		'without the filter, push drops our tables');
}
qw(sqlite mariadb);

on_databases
{
	my ($db) = @_;
	my $config = "dialect: 'postgresql', schema: 'schema.ts', out: 'postgresql', dbCredentials: { url: '$db->{url}' }";

	check_transaction($db, 'Drizzle', <<"JS", qr/tx\.execute/);
import { sql } from "drizzle-orm";
import { drizzle } from "drizzle-orm/node-postgres";
import { pgTable, text } from "drizzle-orm/pg-core";
const db = drizzle("$db->{url}");
const orders = pgTable("orders", { note: text() });
JS

	my $schema = <<'TS';
import { pgSequence, pgTable, text } from "drizzle-orm/pg-core";
export const note = pgTable("note", { body: text() });
TS
	put('schema.ts', $schema);
	put('drizzle.config.ts', "export default { $config }");
	check_migration($db, sub { kit($_) for qw(generate migrate) });

	$db->{sql}->('DROP TABLE note, orders, sent');
	put('drizzle.config.ts', "export default { $config, " . block('Drizzle', qr/schemaFilter/) . '}');
	like(kit('push'), qr/cannot drop sequence email_id_seq/, 'with only the filter, push fails');

	$db->{sql}->('DROP TABLE note');
	put('schema.ts', $schema . block('Drizzle', qr/pgSequence/));
	# push exits with 0 after an error, too.
	check_migration($db, sub { like(kit('push'), qr/Changes applied/, '.. but not if the schema has the sequence') });

	$db->{sql}->('DROP TABLE sent');
	put('schema.ts', $schema);
	put('drizzle.config.ts', "export default { $config }");
	like(kit(qw(push --force --verbose)), qr/DROP TABLE "email"/, 'without the filter, push drops the queue');
}
qw(postgres);

done_testing();
