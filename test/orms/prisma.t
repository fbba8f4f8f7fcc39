# The section "Prisma" of docs/editions/orms.md.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use NodeOrms;
use Orms;
use Test::More;

# The native engines are not in the registry, so this file uses those in WebAssembly, which cannot migrate MariaDB.
# Likewise, only newer versions of better-sqlite3 than the adapter asks for contain their binary.
put('package.json', '{"overrides": {"better-sqlite3": "13.3.0"}}');
npm(map { "$_\@6.19.3" }
	  qw(prisma @prisma/client @prisma/adapter-better-sqlite3 @prisma/adapter-mariadb @prisma/adapter-pg));
$ENV{CHECKPOINT_DISABLE} = 1;

# That engine reads PostgreSQL's catalog through the adapter, which lacks the types "char", name and name[].
in_project(
	qw(sed -i -e), 's/case ScalarColumnType.VARCHAR:/case 18: case 19: &/',
	'-e',
	's/case ArrayColumnType.VARCHAR_ARRAY:/case 1003: &/',
	map { "node_modules/\@prisma/adapter-pg/dist/index.$_" } qw(js mjs));

# For each database: Prisma's provider, and the package and the class of the adapter.
my %ADAPTER = (
	sqlite => [qw(sqlite better-sqlite3 PrismaBetterSQLite3)],
	mariadb => [qw(mysql mariadb PrismaMariaDb)],
	postgres => [qw(postgresql pg PrismaPg)]);

# Write the configuration with a filter.
sub configure
{
	my ($adapter, $filter) = @_;

	return put('prisma.config.ts', <<"TS");
$adapter
const config = { $filter };
export default {
	...config, experimental: { ...config.experimental, adapter: true }, engine: "js", adapter: async () => adapter
};
TS
}

sub prisma
{
	return in_project('node_modules/.bin/prisma', @_);
}

on_databases
{
	my ($db) = @_;
	my ($provider, $package, $class) = @{ $ADAPTER{ $db->{name} } };
	my $url = $db->{file} ? "file:$db->{file}" : $db->{name} eq 'mariadb' ? mysql_url($db) : $db->{url};
	my $options =
	  $db->{file}
	  ? "url: '$url'"
	  : "host: '127.0.0.1', port: $db->{port}, user: 'app', password: 'app', database: 'app'";
	my $adapter = "import { $class } from '\@prisma/adapter-$package'; const adapter = new $class({ $options });";

	put('schema.prisma', <<"PRISMA");
generator client {
	provider = "prisma-client-js"
	engineType = "client"
}
datasource db {
	provider = "$provider"
	url = "$url"
}
model orders {
	id Int \@id \@default(autoincrement())
	note String?
}
model note {
	id Int \@id
}
PRISMA
	if ($db->{name} ne 'mariadb')
	{
		# Prisma asks only before it drops a table that has rows.
		$db->{sql}->(q{INSERT INTO email (payload) VALUES ('{}')});
		configure($adapter, '');
		like(
			failure_of { prisma(qw(db push --skip-generate)) },
			qr/about to drop the `email` table/,
			'without the filter, db push proposes to drop our tables');
		configure($adapter, block('Prisma', $db->{file} ? qr/ruststream_queue/ : qr/public/));
		check_migration($db, sub { prisma(qw(db push --skip-generate)) });
	}
	prisma('generate');
	check_transaction($db, 'Prisma',
		"$adapter import { PrismaClient } from '\@prisma/client'; const prisma = new PrismaClient({ adapter });");
}
qw(sqlite mariadb postgres);

done_testing();
