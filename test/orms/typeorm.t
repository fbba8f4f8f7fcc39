# The section "TypeORM" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

npm(qw(typeorm@1.1.4 better-sqlite3@13.3.0 mysql2@3.27.0 pg@8.23.1 esbuild@0.28.2));

# Compile the application's entities, and a declaration of Email.
sub compile
{
	my ($email) = @_;

	put('entities.ts', <<"TS");
import { Column, Entity, PrimaryColumn, PrimaryGeneratedColumn } from "typeorm";
\@Entity("orders") class Order {
	\@PrimaryGeneratedColumn() id!: number;
	\@Column("text", { nullable: true }) note!: string;
}
\@Entity("note") class Note { \@PrimaryGeneratedColumn() id!: number; }
$email
export { Order, Note, Email };
TS
	return in_project(qw(node_modules/.bin/esbuild entities.ts --outfile=entities.mjs),
		'--tsconfig-raw={"compilerOptions": {"experimentalDecorators": true, "useDefineForClassFields": false}}');
}

on_databases
{
	my ($db) = @_;
	my $url = $db->{name} eq 'mariadb' ? mysql_url($db) : $db->{url};
	my $options = $db->{file} ? "type: 'better-sqlite3', database: '$db->{file}'" : "type: '$db->{name}', url: '$url'";
	my $connect = <<"JS";
import { DataSource } from "typeorm";
import { Order, Note, Email } from "./entities.mjs";
const dataSource = await new DataSource({ $options, entities: [Order, Note, Email] }).initialize();
JS
	my $email = block('TypeORM', qr/\@Entity/);

	compile($email);
	check_transaction($db, 'TypeORM', $connect);
	check_migration($db, sub { node("$connect await dataSource.synchronize();") });
	is(node("$connect console.log((await dataSource.manager.find(Email))[0].outcome);"),
		"completed\n", 'the entity reads the queue');

	# migration:generate writes these statements.
	my $proposal = "$connect console.log((await dataSource.driver.createSchemaBuilder().log()).upQueries);";
	unlike(node($proposal), qr/email|ruststream/, 'a generated migration skips our tables');
	compile($email =~ s/synchronize: false//r);
	like(node($proposal), qr/DROP TABLE "email"|[`"]email[`"] DROP COLUMN/, '.. but not without the option');
}
qw(sqlite mariadb postgres);

done_testing();
