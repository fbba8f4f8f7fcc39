# install creates the objects that a framework has dropped or a restore has omitted.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest;
use MysqlServer;
use Test::More;

# One ordinary account dumps a database, and another one restores it.
sub restores
{
	my ($mysql) = @_;
	my $dumper = MysqlServer::tool($mysql->is_mariadb ? 'mariadb-dump' : 'mysqldump')
	  or plan skip_all => 'there is no program for dumps';
	my ($old, $new) = map { $mysql->url($_) =~ s{/app\?}{/$_?}r } qw(source target);
	my $omit = documented('command-line.md', qr/`(--ignore-table=.*?)`/) =~ s/DATABASE/source/r;
	my $option = $mysql->is_mariadb ? '--skip-ssl' : documented('command-line.md', qr/`(--set-gtid-purged=.*?)`/);
	my $restore = sub {
		my $dump = join ' ', $dumper, '--no-defaults', $option, '-S', $mysql->socket,
		  qw(-u source --no-tablespaces), @_, 'source';
		my $shell = join ' ', $mysql->client(qw(-u target target));
		$mysql->sql('DROP DATABASE IF EXISTS target; CREATE DATABASE target');
		# Return only the errors of the restore.  MySQL 9.7's dumper complains about any ordinary account.
		return scalar `$dump | $shell 2>&1`;
	};
	my $repairs = sub {
		like(
			join(' ', run('status', $new)),
			qr/^5 .*ruststream_status is missing.*ruststream install/s,
			'.. status asks for install');
		must('install', $new);
		is($mysql->sql('SELECT subscription, state FROM ruststream_status', 'target'),
			's no_workers', '.. which creates the view');
		like((run('work', $new, '--drain'))[2], qr/delivered 1, of which 0/, '.. and the task runs');
	};

	$mysql->sql("CREATE DATABASE $_; CREATE USER $_; GRANT ALL ON $_.* TO $_") for qw(source target);
	must('install', $old);
	must('create-queue', $old, 'jobs');
	must('subscribe', $old, qw(s jobs --handler), 'DO 1');
	must('publish', $old, 'jobs', '{}');

	is($restore->($omit), '', 'another account restores a dump without the view');
	$repairs->();
	like($restore->(), qr/^ERROR 1227 /m, 'the server refuses a view of another account');
	$repairs->();
	$mysql->sql('CREATE VIEW earlier AS SELECT 1', 'source');
	like($restore->(), qr/^ERROR 1227 /m, 'a restore that stops at an earlier view leaves a placeholder');
	$repairs->();

	$mysql->sql('CREATE USER reader; GRANT SELECT ON target.* TO reader');
	is((run('install', $new =~ s/target\@/reader@/r))[0], 0, 'install does not replace an intact view');
	return;
}

# Frameworks drop our tables, or copy them without rows.  $objects is a query for the indexes and the view.
sub repairs
{
	my ($url, $sql, $objects, $of_table) = @_;
	my @tables =
	  map { "ruststream_$_" } qw(subscription queue version schedule failure counter worker state mark refusal);
	my $drop_tables = join '', map { "DROP TABLE IF EXISTS $_;" } @tables;
	my $state = sub { $sql->("$objects; SELECT * FROM ruststream_version; SELECT * FROM ruststream_status") };

	must('install', $url);
	my $complete = $state->();
	for my $damage (
		'DELETE FROM ruststream_version',
		'DROP VIEW ruststream_status',
		'DROP TABLE ruststream_counter',
		"DROP INDEX ruststream_schedule_due$of_table", $drop_tables)
	{
		$sql->($damage);
		must('install', $url);
		is($state->(), $complete, "install repairs $damage");
	}

	$sql->("DROP VIEW ruststream_status; $drop_tables");
	my $printed = must('install', $url, '--print');
	is($sql->($objects), '', 'install --print creates nothing');
	$sql->($printed x 2);
	is($state->(), $complete, '.. and its SQL does the same as install, also if it is repeated');
	like(join(' ', run('install', $url, qw(--print --wal))), qr/^2 .*cannot be combined/s, '.. but without --wal');
	return;
}

subtest sqlite => sub {
	repairs(url() . '?mode=rwc', \&sql, "SELECT sql FROM sqlite_schema WHERE name LIKE 'ruststream%' ORDER BY name",
		'');
};

subtest mysql => sub {
	plan skip_all => MysqlServer::missing() if MysqlServer::missing();
	my $mysql = MysqlServer->new;
	my $sql = sub { return $mysql->sql(@_); };

	# Install with the privileges that docs/command-line.md lists.
	$sql->(
		'CREATE USER installs; GRANT CREATE, DROP, CREATE VIEW, INDEX, REFERENCES, SELECT, INSERT ON app.* TO installs'
	);
	my @install = ('install', $mysql->url('installs'));
	is((run(@install))[0], 0, 'the documented privileges are sufficient');
	$sql->('DELETE FROM ruststream_version; DROP TABLE ruststream_schedule');
	is((run(@install))[0] . $sql->('SELECT COUNT(*) FROM ruststream_schedule'),
		'00', 'install completes an interrupted installation');

	my $other = $mysql->session;
	$other->do("DO GET_LOCK('app.ruststream install', 0)");
	like(join(' ', run(@install)), qr/^6 .*another installation is running/s, 'only one installation runs at a time');
	$other->do('DO RELEASE_ALL_LOCKS()');
	$other->close;

	repairs(
		$mysql->url('installs'),
		$sql,
		"SELECT table_name, index_name, column_name FROM information_schema.statistics WHERE table_schema = 'app'"
		  . ' ORDER BY 1, 2, seq_in_index',
		' ON ruststream_schedule');
	subtest restores => sub { restores($mysql) };
	$mysql->stop;
};
done_testing();
