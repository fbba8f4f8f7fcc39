# The round trips of a task on MySQL and MariaDB, and the promises that must hold although statements share them.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin, "$FindBin::Bin/../conformance";
use ClientTest qw(run must start finish eventually program);
use CountingProxy;
use MysqlTest;
use Test::More;

my $proxy = CountingProxy->new($server);
my %MOST = (row_lock => 10, lease => 12);
my $TASKS = 15;

sub default_queue
{
	my ($form, $handler, @options) = @_;

	$server->reset(qw(effect other));
	must('create-queue', $url, 'jobs', '--form', $form);
	subscribe($handler, @options);
	return;
}

# Each task begins with a reset.  Check the median, because some tasks are followed by periodic work.
sub check_trips
{
	my ($form, $name) = @_;

	sql("INSERT INTO jobs (id) SELECT seq FROM seq_1_to_$TASKS");
	must('work', $proxy->url, '--drain');
	my @tasks = grep { /^query .*INSERT INTO effect/m } split /^(?=reset)/m, join '', map { "$_\n" } $proxy->take;
	is(@tasks . ' ' . sql('SELECT COUNT(*) FROM effect'), "$TASKS $TASKS", "$form, $name: each task has a new session");
	my $median = (sort { $a =~ tr/\n// <=> $b =~ tr/\n// } @tasks)[ $TASKS / 2 ];
	cmp_ok($median =~ tr/\n//, '<=', $MOST{$form}, ".. and at most $MOST{$form} round trips") or diag $median;
	return;
}

for my $form (sort keys %MOST)
{
	new_queue($form, qw(--priority priority --retry-after retry_after --isolation), 'repeatable read');
	subscribe($EFFECT, $form eq 'lease' ? qw(--transactional off) : ());
	check_trips($form, 'an attached table');
	default_queue($form, $EFFECT);
	check_trips($form, 'the default queue');

	default_queue($form, $EFFECT, qw(--retry-delay 1h));
	sql('INSERT INTO jobs (id) VALUES (1)');
	sql('CREATE TRIGGER revive BEFORE UPDATE ON jobs FOR EACH ROW SET NEW.processed_at = NULL');
	like((work())[2], qr/trigger/, "$form: the worker reports an ack that a trigger has undone");
	is(left(), '10', ".. and undoes the handler's writes");
}

subtest 'no value adds a statement' => sub {
	my @values = map { "X'" . unpack('H*', "$_; DELETE FROM other; -- ?") . "'" } "'", "')", "\\')", '")', '1)', '*/',
	  "\0')", "\xe4\xb8\xad\\')";

	new_queue('lease');
	sql('CREATE TABLE named (id VARCHAR(50) PRIMARY KEY, payload TEXT) COLLATE utf8mb4_bin');
	sql('CREATE TABLE seen (payload BLOB)');
	must('attach', $url, qw(named --id id --payload payload --delete-finished));
	for my $setting ('sql_mode = DEFAULT', "sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'", 'NAMES gbk')
	{
		must('subscribe', $url, qw(s named --handler), "SET $setting; INSERT INTO seen VALUES (:payload)");
		sql('DELETE FROM seen; INSERT INTO named VALUES ' . join ',', map { "($_, $_)" } @values);
		work();
		is( sql('SELECT COUNT(*) FROM seen WHERE payload IN (' . join(',', @values) . ')'),
			scalar @values,
			"$setting: the payloads arrive");
		is(sql('SELECT COUNT(*) FROM other'), 100, '.. and neither they nor the ids run');
	}
};

subtest "the application's code cannot add a statement" => sub {
	new_queue('row_lock', qw(--group group_name));
	subscribe($EFFECT);
	must('subscribe', $url, qw(c jobs));
	sql("INSERT INTO jobs (group_name) VALUES ('c')");
	for my $way (qw(on_connect before after callback))
	{
		sql("INSERT INTO jobs (group_name) VALUES ('s'), ('s')");
		like(`@{[program('mysql_inject')]} '$url' $way`, qr/\A(1064\n)+\z/, "$way: a syntax error");
	}
	is(left(), '08', 'all tasks were delivered');
};

subtest 'numbers keep their digits' => sub {
	my %number = (FLOAT => '1.2345678', DOUBLE => '0.30000000000000004', 'BIGINT UNSIGNED' => '18446744073709551615');

	for my $type (sort keys %number)
	{
		new_queue('row_lock');
		sql("ALTER TABLE jobs MODIFY payload $type; INSERT INTO jobs (payload) VALUES ($number{$type})");
		subscribe('INSERT INTO effect (id) SELECT id FROM jobs WHERE payload = :payload');
		work();
		is(left(), '01', $type);
	}
};

subtest 'connect_timeout does not limit a statement that shares a request' => sub {
	new_queue('lease');
	subscribe($EFFECT, qw(--transactional off));
	sql('CREATE TRIGGER slow BEFORE DELETE ON jobs FOR EACH ROW DO SLEEP(4.2)');
	sql('INSERT INTO jobs (id) VALUES (1)');
	unlike((run('work', "$url&connect_timeout=4", '--drain'))[2], qr/has not answered/, 'the worker waits');
	is(left(), '01', '.. for a slow ack');
};

# The proxy imitates a server that gets KILL QUERY between two statements.  A timeout keeps sending that statement.
for my $case ([ 'without a timeout', qr/;SELECT \@ruststream_outcome/ ],
	[ 'with a timeout', qr/SAVEPOINT.*INSERT INTO effect/s, qw(--timeout 1s) ])
{
	my ($name, $cut, @options) = @$case;

	subtest "$name, the worker gives up a request whose remaining results never come" => sub {
		my $cutting = CountingProxy->new($server, cut => $cut);

		new_queue('row_lock');
		subscribe($EFFECT, @options);
		sql('INSERT INTO jobs (id) VALUES (1)');
		my $worker = start({}, 'work', $cutting->url);
		ok(wait_for($LEFT, '01'), 'the task has its effect once');
		stop_worker($worker);
		cmp_ok(scalar(grep { /SAVEPOINT.*INSERT INTO effect/ } $cutting->take), '>', 1, '.. from a later delivery');
	};
}

subtest "a proxy's id of the connection may be that of an idle session" => sub {
	my $idle = $server->session;

	new_queue('row_lock');
	$idle->do("INSERT INTO jobs (payload) VALUES (CONNECTION_ID()); DO GET_LOCK('gate', 0)");
	subscribe("DO GET_LOCK('gate', 600); $EFFECT");
	my $numbering = CountingProxy->new($server, id => sql('SELECT payload FROM jobs'));
	my $worker = start({}, 'work', $numbering->url, '--drain');
	my $checks = 0;
	ok(eventually { ($checks += grep(/PROCESSLIST/, $numbering->take)) >= 2 }, 'the worker checks its session twice');
	$idle->do("DO RELEASE_LOCK('gate')");
	is((finish($worker))[2], "ruststream: delivered 1, of which 0 failed\n", '.. and waits for the slow handler');
};

subtest 'the worker returns to a database with an unusual name' => sub {
	my $name = "`a``;\xc3\xa4`";
	my $unusual = $url =~ s{/app\?}{/a%60%3B%C3%A4?}r;

	sql("CREATE DATABASE $name");
	must('install', $unusual);
	must('create-queue', $unusual, 'jobs');
	must('subscribe', $unusual, qw(s jobs --handler), 'SET NAMES latin1; USE app');
	sql("INSERT INTO $name.jobs (id) VALUES (1), (2)");
	must('work', $unusual, '--drain');
	is(sql("SELECT COUNT(*) FROM $name.jobs WHERE outcome = 'completed'"), 2, 'after a handler has left it');
};

done_testing();
