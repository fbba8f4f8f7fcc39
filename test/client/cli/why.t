# "ruststream why" on SQLite, and on MariaDB or MySQL.  For each cause, the test checks that the task waits,
# executes the remedy exactly as printed, and checks that the task starts.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(run must start finish program new_database url overview);
use Cwd qw(abs_path);
use File::Basename qw(dirname);
use IPC::Open2;
use JSON::PP;
use MysqlServer;
use Test::More;
use Time::HiRes qw(sleep time);

my $place = dirname(url() =~ s/^sqlite://r);
$ENV{PATH} = dirname(abs_path(program())) . ":$ENV{PATH}";

# A payload is a shell command.  The task has started if that command has succeeded.
open(my $handler, '>', "$place/handler") or die;
print $handler qq{#!/bin/sh\ncd $place && sh && touch started-\$RUSTSTREAM_ID\n};
close $handler;
chmod 0755, "$place/handler";

my ($engine, $url, $server);
my $id = 0;
my $later = "'2100-01-01T00:00:00'";
my $gated = "'until test -e open; do sleep 0.05; done'";

sub sql { return $server ? $server->sql(@_) : ClientTest::sql(@_); }
sub touch { open(my $file, '>', "$place/$_[0]") or die; return; }

sub command { my ($verb, @arguments) = @_; return must($verb, $url, @arguments); }

# Make a queue and a subscription of the same name, with these further options.
sub make
{
	my ($name, $queue, $subscription) = @_;
	my $time = $server ? 'DATETIME' : 'TEXT';
	my $counts = $server ? '' : ' AUTOINCREMENT';
	my $columns =
	  "payload TEXT, kind VARCHAR(50), priority INT NOT NULL DEFAULT 0, attempt INT DEFAULT 1, headers TEXT, due $time NOT NULL DEFAULT '2000-01-01', done $time, lease $time, outcome VARCHAR(20)";

	sql("CREATE TABLE $name (id INTEGER PRIMARY KEY$counts, $columns)");
	command(
		'attach',
		$name,
		qw(--id id --payload payload --priority priority --attempt attempt --headers headers --processed-at done --outcome outcome --create-index),
		'--guard',
		split ' ',
		$queue);
	my @options = split ' ', $subscription // '';
	unshift @options, '--exec', "$place/handler" unless grep { $_ eq '--handler' } @options;
	command('subscribe', $name, $name, qw(--poll-interval 100ms --retry-delay 1h), @options);
	return;
}

sub add
{
	my ($name, @columns) = @_;
	my %row = (id => ++$id, payload => "'true'", @columns);

	sql("INSERT INTO $name (" . join(', ', keys %row) . ') VALUES (' . join(', ', values %row) . ')');
	return $id;
}

# Wait for an answer, and return its remedy.  InnoDB updates its list of transactions only after 0.1 s without a reader.
sub remedy
{
	my ($name, $task, $like) = @_;
	my $until = time() + 60;

	local $Test::Builder::Level = $Test::Builder::Level + 1;
	while (1)
	{
		my $why = decode_json(command('why', $name, $task, '--json'));
		my $text = "$why->{cause}: $why->{explanation}";
		sleep(0.2), next if $text !~ $like && time() < $until;
		like($text, $like, "$engine, $name: $why->{cause}");
		note($why->{explanation}, ' ', $why->{remedy} // '');
		return $why->{remedy};
	}
}

sub execute
{
	my $remedy = $_[0] =~ s{\./handler}{$place/handler}r;
	return sql($remedy) if $remedy =~ /^[A-Z]/;
	return system("cd $place && $remedy >/dev/null 2>&1") == 0 || die "$remedy has failed\n";
}

sub has_started
{
	return ok(ClientTest::appears("$place/started-$_[0]") && unlink("$place/started-$_[0]"),
		"$engine: .. task $_[0] starts");
}

# Check that a task waits until its remedy is executed.  Options: blocks skips the drain, which would hang;
# session executes the remedy; subscription gives the name if it differs from the queue's.
sub is_cured
{
	my ($name, $task, $like, %option) = @_;

	run('work', $url, $name, '--drain') unless $option{blocks};
	my $remedy = remedy($name, $task, $like);
	ok(!-e "$place/started-$task", "$engine: .. task $task waits");
	$option{session} ? $option{session}->do($remedy) : execute($remedy);
	my $worker = start({}, 'work', $url, '--', $option{subscription} // $name);
	has_started($task);
	return stop($worker);
}

sub stop { kill 'TERM', $_[0]{pid}; return finish($_[0]); }

# Follow the advice of status for a queue that nobody has subscribed to, and then for a stalled one.
sub check_first_diagnosis
{
	my $oldest = sub { join ': ', @{ decode_json(command('why', 'forgotten', '--json')) }{qw(cause explanation)} };
	my $follow =
	  sub { my ($call) = command('status', @_) =~ /run (ruststream why [^)\n]*)/; $call =~ s/URL/'$url'/; `$call` };
	my $now = $server ? 'UTC_TIMESTAMP()' : q{datetime('now')};

	command('install');
	command(qw(create-queue forgotten --form lease --groups));
	is(command('status'), "no subscriptions\n", "$engine: status omits an empty queue");
	command(qw(publish forgotten 1 --group a --delay 1h));
	is($oldest->(), 'none_due: No task of forgotten is due.', "$engine: why says that no task is due");
	command(qw(publish forgotten 1 --group), @$_)
	  for [qw(b --run-at 2002-01-01T00:00:00)], [qw(bin --run-at 2000-01-01T00:00:00)],
	  [qw(b --priority 9 --run-at 2001-01-01T00:00:00)];
	like(command('status'), qr/^- +forgotten +no_subscription +3 +1 +0 +0 /m, "$engine: status shows the queue");
	my ($row) = @{ decode_json(overview($url))->{unsubscribed} };
	is("@$row{qw(queue ready waiting)} " . ($row->{oldest} > 86400), 'forgotten 3 1 1', "$engine: so does the console");
	like($follow->(), qr/^The oldest due task is 3\. No subscription reads group bin/, "$engine: status advises why");

	command(qw(subscribe b forgotten --exec true --dead-letter bin));
	unlike(command('status'), qr/no_subscription/, "$engine: a subscription ends that state");
	like($oldest->(), qr/^no_workers: The oldest due task is 4\./, "$engine: why skips dead letters");
	sql("INSERT INTO ruststream_worker (id, subscription, started_at, seen_at, state)
		VALUES ('host:1:1', 'b', '2000-01-01 00:00:00', $now, 'running')");
	like($follow->('b'), qr/^Task \d is due/, "$engine: a stalled subscription has the whole call of why");
	sql('DELETE FROM ruststream_worker');
	sql(q{UPDATE forgotten SET locked_until = '2100-01-01 00:00:00' WHERE id = 4});
	like($oldest->(), qr/The oldest due task is 2\./, "$engine: why prefers a task that waits");
	command(qw(unsubscribe b));
	sql('DROP TABLE forgotten');
	is(command('status'), "no subscriptions\n", "$engine: status omits a dropped table");
	return;
}

sub check_tasks
{
	my $leased = '--locked-until lease --retry-after due';

	make('mail', "$leased --retention 1h", '--max-attempts 1');
	is(remedy('mail', 999, qr/^gone: .* retention of 3600 s/), undef, "$engine: .. which has no remedy");
	execute(remedy('mail', add('mail'), qr/^no_workers: /));
	has_started($id);
	is(remedy('mail', $id, qr/^completed: .* at 20.*, after 1 attempt\.$/), undef, "$engine: .. which needs no remedy");
	remedy('mail', "${id}abc", qr/^gone: There is no task ${id}abc/);
	is_cured('mail', add('mail', due => $later), qr/^not_due: .* until 2100/);
	is_cured('mail', add('mail', due => 1700000000), qr/^broken: .* '1700000000' is unreadable/) if !$server;
	is(remedy('mail', add('mail', lease => $later), qr/^leased: .* until 2100/), undef, "$engine: .. has no remedy");
	sql("DELETE FROM mail WHERE id = $id");
	command('pause', 'mail');
	like(
		command('why', 'mail', add('mail')),
		qr/\ASubscription mail is paused\.\ncause:  paused\nremedy: ruststream resume \S+ mail\n\z/,
		"$engine: the answer as text");
	is_cured('mail', $id, qr/^paused: /);
	like(join(' ', run('why', $url, 'none', 1)), qr/^3 .*"none"/, "$engine: a table that is not a queue");

	for my $case ([ 'sql_dead', '--max-attempts 1', 'dead' ], [ 'sql_retry', '--on-error retry_after', 'not_due' ])
	{
		my ($name, $options, $cause) = @$case;
		my $failing = 'DELETE FROM gone';

		make($name, $leased, $options);
		command('subscribe', $name, $name, qw(--retry-delay 1h --handler), "SELECT 1; $failing", split ' ', $options);
		add($name);
		run('work', $url, $name, '--drain');
		remedy($name, $id, qr/^$cause: .* \(in statement 2 of the handler: $failing\)/);
		command('unsubscribe', $name);
	}

	make('fifo', "$leased --group kind --fifo", '--max-attempts 1 --dead-letter dead --on-error retry_after');
	is_cured(
		$_,
		add($_, kind => "'fifo'", payload => "'! mkdir $engine$_'"),
		qr/^(dead: .* died|dead_letter: .* group dead) at 20.*, after 1 attempt\..*status 1/) for qw(mail fifo);
	add('mail', payload => "'false'");
	command('work', 'mail', '--drain');
	sql("UPDATE mail SET headers = NULL WHERE id = $id");
	remedy('mail', $id, qr/^dead: .* died at 20.*Last error.*status 1/);
	add('mail', payload => "'echo discard >\$RUSTSTREAM_OUTCOME'");
	command('work', 'mail', '--drain');
	sql(remedy('mail', $id, qr/^discarded: .* at 20.*, after 1 attempt\./));
	is(sql("SELECT attempt FROM mail WHERE id = $id AND outcome IS NULL"), 1, "$engine: the remedy starts it anew");
	command('cancel', 'mail', add('mail'), '--reason', 'a mistake');
	is_cured('mail', $id, qr/^cancelled: .* at 20[^,]* Reason: a mistake\./);
	remedy('mail', $id, qr/^completed: (?!.*mistake)/);
	remedy('mail', add('mail', done => $later), qr/^completed: /);
	remedy('mail', add('mail', outcome => "'dead'"), qr/^no_workers: /);

	is_cured('fifo', add('fifo', kind => "'mail'"), qr/^no_subscription: /, subscription => 'mail_2');
	execute(remedy('fifo', add('fifo', kind => "'FIFO'"), qr/^no_workers: /)) if $server;
	is_cured('fifo', add('fifo'), qr/^no_subscription: .* no group/);
	is_cured(
		'fifo',
		add('fifo', kind => q{'--it''s $(false)'}),
		qr/^no_subscription: /,
		subscription => q{--it's $(false)});
	my $first = add('fifo', kind => "'fifo'", priority => 1, due => $later);
	is_cured('fifo', add('fifo', kind => "'fifo'", priority => 2), qr/^group: .* waits for task $first,.* not due/);

	make('parted', "$leased --partition-key kind");
	for ([qw(fifo group)], [qw(parted partition_key)])
	{
		my ($name, $cause) = @$_;
		$first = add($name, kind => "'fifo'", priority => 2, lease => $later);
		remedy($name, add($name, kind => "'fifo'", priority => 1), qr/^$cause: .* waits for task $first,.* leased/);
		sql("DELETE FROM $name WHERE id IN ($first, $id)");
	}
	$first = add('parted', kind => "'a'");
	execute(remedy('parted', add('parted', kind => "'a'"), qr/^partition_key: .* waits for task $first,.* no worker/));
	has_started($id);

	# On SQLite, workers can do without the index.
	return if !$server;
	my ($claim_index) = sql('SHOW INDEX FROM mail') =~ /(ruststream_claim_\w+)/;
	sql("DROP INDEX $claim_index ON mail");
	is_cured('mail', add('mail'), qr/^broken: .*index/);
	return;
}

sub check_workers
{
	make('hasty', '--locked-until lease');
	make('locking', '--lock-key key-{kind}');
	unlink "$place/open";
	my $worker = start({}, 'work', $url, 'hasty', 'locking');
	my $drain = remedy('hasty', add('hasty', payload => "'! mkdir $engine'"), qr/^failed: .*status 1/);
	# A drain skips the row while a poll of the worker has locked it.
	for (1 .. 20)
	{
		execute($drain);
		last if -e "$place/started-$id";
	}
	has_started($id);

	my $first = add('locking', kind => "'a'", payload => $gated);
	remedy('locking', $first, qr/^running: .* worker .*:$worker->{pid}:/);
	my $second = add('locking', kind => "'a'");
	remedy('locking', $second, qr/^lock_key: .* waits for task $first,.* running/);
	remedy('hasty', add('hasty', payload => $gated), qr/^running: /);
	execute(remedy('hasty', add('hasty'), qr/^busy: All workers/));
	has_started($id);
	touch('open');
	has_started($second);
	stop($worker);
	return;
}

new_database();
($engine, $url) = ('SQLite', url());
check_first_diagnosis();
check_tasks();
check_workers();
for my $mode (qw(wal delete))
{
	sql("PRAGMA journal_mode = $mode");
	add('mail');
	my $pid = open2(my $out, my $in, 'sqlite3', '-cmd', '.timeout 10000', $url =~ s/^sqlite://r);
	print $in "BEGIN IMMEDIATE;\n";
	is_cured('mail', $id, qr/^table_locked: Process $pid /, blocks => 1);
	waitpid $pid, 0;
}

SKIP:
{
	skip MysqlServer::missing(), 1 if MysqlServer::missing() || `@{[ program() ]} --version` !~ /mysql/;
	$server = MysqlServer->new;
	($engine, $url) = ($server->{kind}, $server->url);
	check_first_diagnosis();
	check_tasks();
	check_workers();

	my $session = $server->session;
	$session->do("BEGIN; INSERT INTO mail (id, payload) VALUES (@{[ ++$id ]}, 'true')");
	is_cured(
		'mail', $id,
		qr/^uncommitted: Connection $session->{id} \(user root, in a transaction since 20/,
		session => $session);
	add('mail');
	$session->do('LOCK TABLES mail WRITE');
	like(
		(   map { $_->{explanation} }
			grep { $_->{subscription} eq 'mail' } @{ decode_json(overview($url))->{subscriptions} })[0],
		qr/lock/i,
		"$engine: the overview does not wait for a locked table");
	is_cured('mail', $id, qr/^table_locked: /, session => $session, blocks => 1);

	for (
		[ 'mail', 'locked', 'BEGIN; SELECT 1 FROM mail FOR UPDATE' ],
		[ 'locking', 'lock_key', "SELECT GET_LOCK('app.key-z', 0)" ],
		[ 'parted', 'partition_key', "SELECT GET_LOCK('app.app.parted:key:z', 0)" ])
	{
		my ($name, $cause, $lock) = @$_;
		add($name, kind => "'z'");
		$session = $server->session;
		$session->do($lock);
		is_cured($name, $id, qr/^$cause: Connection $session->{id} \(user root/);
	}

	sql('CREATE TABLE stock (id INT PRIMARY KEY, n INT); INSERT INTO stock VALUES (1, 0)');
	make('stuck', '--retry-after due', '--handler DO(0)');
	command(qw(subscribe stuck stuck --handler), 'UPDATE stock SET n = n + 1');
	$session = $server->session;
	$session->do('BEGIN; UPDATE stock SET n = 0');
	my @stuck = (add('stuck'), add('stuck'));
	my $worker = start({}, 'work', $url, 'stuck');
	remedy('stuck', $_, qr/^(?!.*add workers).* Connection $session->{id} .* holds a lock/) for @stuck;
	$session->do('COMMIT');
	remedy('stuck', $id, qr/^completed: .*, after 1 attempt\./);
	stop($worker);

	sql("CREATE USER reader\@localhost IDENTIFIED BY 'secret'; GRANT SELECT ON app.* TO reader\@localhost");
	add('mail');
	$url = $server->url('reader:secret');
	like(
		remedy('mail', $id, qr/^no_workers: /),
		qr{ 'mysql://reader\@/app\?socket=},
		'a reader can ask, and the remedy has no password');
}

done_testing();
