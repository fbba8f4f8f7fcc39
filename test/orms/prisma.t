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
put('package.json', '{"overrides": {"better-sqlite3": "13.2.0"}}');
npm(map { "$_\@6.19.3" } qw(prisma @prisma/client @prisma/adapter-better-sqlite3 @prisma/adapter-mariadb));
$ENV{CHECKPOINT_DISABLE} = 1;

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
	my ($provider, $package, $class, $options) =
	  $db->{file}
	  ? ('sqlite', 'better-sqlite3', 'PrismaBetterSQLite3', "url: 'file:$db->{file}'")
	  : (
		'mysql', 'mariadb', 'PrismaMariaDb',
		"host: '127.0.0.1', port: $db->{port}, user: 'app', password: 'app', database: 'app'");
	my $url = $db->{file} ? "file:$db->{file}" : mysql_url($db);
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
	if ($db->{file})
	{
		configure($adapter, '');
		like(
			failure_of { prisma(qw(db push --skip-generate)) },
			qr/about to drop the `ruststream_queue` table/,
			'without the filter, db push proposes to drop our tables');
		configure($adapter, block('Prisma', qr/external/));
		check_migration($db, sub { prisma(qw(db push --skip-generate)) });
	}
	prisma('generate');
	check_transaction($db, 'Prisma',
		"$adapter import { PrismaClient } from '\@prisma/client'; const prisma = new PrismaClient({ adapter });");
}
qw(sqlite mariadb);

done_testing();
