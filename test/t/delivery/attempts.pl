# What interruptions cost in the extension, beyond the table of interruptions.pl: advisory locks,
# batches, procedures with one attempt, and the cancels that are excused.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('attempts');
my %forms = (
	row_lock => q{form => 'row_lock'},
	lease => q{form => 'lease'},
	advisory => q{form => 'advisory_lock', lock_key => 'NAME-{id}'});
my @sessions;

sql_connects_to($node);

# Create a queue with two tasks for a batch, or else one.  Its handler counts its starts, and runs $body.
sub create
{
	my ($name, $form, $routine, $options, $body) = @_;
	my $queue = $forms{$form} =~ s/NAME/$name/r;
	my ($rows, $type) = $options =~ /batch_size/ ? (2, "${name}[]") : (1, $name);
	my $returns = $routine eq 'FUNCTION' ? 'RETURNS void' : '';

	$body //= 'PERFORM pg_sleep(3600)';
	$options .= q{, lease => '1 s'} if $form eq 'lease';
	$options .= ', transactional => false' if $rows > 1 || !$returns;
	$options .= q{, retry_delay => '1 h'} if $options !~ /retry_delay/;
	sql(<<"SQL");
SELECT ruststream.create_queue('$name', $queue);
CREATE SEQUENCE ${name}_starts;
CREATE $routine ${name}_run(task $type) $returns LANGUAGE plpgsql AS \$\$
BEGIN
	PERFORM nextval('${name}_starts');
	$body;
END \$\$;
SELECT ruststream.subscribe('$name', '$name', '${name}_run', workers => 0, $options);
INSERT INTO $name (payload) SELECT '{}' FROM generate_series(1, $rows);
SQL
	return $name;
}

sub wait_for_leases
{
	my ($name) = @_;
	return wait_until($node,
		"SELECT count(*) = 0 FROM $name AS t WHERE (to_jsonb(t) ->> 'locked_until')::timestamptz > now()");
}

# Run a statement in a new session, and return when it sleeps.
sub start
{
	my ($name, $statement) = @_;

	$statement //= "CALL ruststream.work('1 h', '$name')";
	push @sessions,
	  IPC::Run::start([ 'psql', '-X', '-d', $node->connstr('postgres') . " application_name=$name", '-c', $statement ],
		'>&', '/dev/null');
	return wait_until($node,
		"SELECT count(*) = 1 FROM pg_stat_activity WHERE application_name = '$name' AND wait_event = 'PgSleep'");
}

# Cancel or terminate that session, and wait until it has exited.
sub interrupt
{
	my ($name, $how) = @_;
	my $session = "FROM pg_stat_activity WHERE application_name = '$name'";

	sql("SELECT pg_${how}_backend(pid) $session");
	return wait_until($node, "SELECT count(*) = 0 $session");
}

sub drain
{
	my ($name) = @_;

	wait_for_leases($name);
	return sql("CALL ruststream.drain('$name')");
}

# Return the number of starts, the failures, and each task's outcome or next attempt.
sub result
{
	my ($name) = @_;
	return sql(<<"SQL");
SELECT last_value, (SELECT string_agg(sqlstate, ' ' ORDER BY at) FROM ruststream.failure WHERE subscription = '$name'),
	(SELECT string_agg(coalesce(outcome::text, CASE WHEN retry_after > now() THEN 'delayed ' ELSE 'due ' END || attempt), ', ' ORDER BY id) FROM $name)
FROM ${name}_starts
SQL
}

# Cancels

start('poller', 'SELECT pg_advisory_xact_lock(-7), pg_sleep(3600)');
foreach my $form (sort keys %forms)
{
	my $name = create("cancel_$form", $form, 'FUNCTION', 'batch_size => 2');

	start($name, "CALL ruststream_internal.serve('$name', -7, NULL)");
	interrupt($name, 'cancel');
	is(result($name), '1||due 1, due 1', "$form: a worker that stops hands its batch back");
	start($name, "CALL ruststream_internal.serve('$name', 7, NULL)");
	interrupt($name, 'cancel');
	is(result($name), '2|57014 57014|delayed 2, delayed 2', "$form: another cancel fails the batch");
}

create('late', 'row_lock', 'FUNCTION', 'max_attempts => 1');
my (undef, undef, $errors) = $node->psql('postgres',
	q{SET statement_timeout = '2 s'; DO $$ BEGIN PERFORM pg_sleep(1.01); CALL ruststream.drain('late'); END $$});
like($errors, qr/statement timeout/, 'statement_timeout ends drain');
is(result('late'), '1||due 1', 'a handler that begins after half of statement_timeout is excused');
is($node->psql('postgres', q{SET statement_timeout = '6 s'; CALL ruststream.work('1 h')}),
	0, 'work returns before statement_timeout');

# Each CALL first delivers an urgent task, which uses more than a tenth of the timer.
create(
	'second', 'row_lock', 'FUNCTION',
	'deliveries_per_commit => 1',
	'PERFORM pg_sleep(CASE task.id WHEN 1 THEN 3600 ELSE 0.51 END)');
foreach my $case ([ '2||due 1, completed', 'is excused' ],
	[ '4|57014|delayed 2, completed, completed', 'is excused only once' ])
{
	sql(q{INSERT INTO second (payload, priority) VALUES ('{}', -1)});
	$node->psql('postgres', q{SET statement_timeout = '5 s'; CALL ruststream.drain('second')});
	is(result('second'), $case->[0], "a timeout after an earlier task $case->[1]");
}

sql(q{CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(3600); END'});
foreach my $form (sort keys %forms)
{
	foreach my $case ([ 'ack', 'max_attempts => 5', '57014|delayed 2' ],
		[ 'acks', 'batch_size => 2', '57014 57014|delayed 2, delayed 2' ])
	{
		my ($step, $options, $expected) = @$case;
		my $name = create("${step}_$form", $form, 'FUNCTION', $options, 'NULL');

		sql("CREATE TRIGGER linger BEFORE UPDATE ON $name FOR EACH ROW WHEN (NEW.outcome = 'completed') EXECUTE FUNCTION linger()"
		);
		foreach my $stop_key (-7, 7)
		{
			start($name, "CALL ruststream_internal.serve('$name', $stop_key, NULL)");
			interrupt($name, 'cancel');
		}
		is(result($name), "2|$expected", "$form: a cancel during the $step is a failure, unless the worker stops");
	}
}

create('unsettled', 'row_lock', 'FUNCTION', 'max_attempts => 5', 'NULL');
sql('CREATE TRIGGER linger BEFORE UPDATE ON unsettled FOR EACH ROW WHEN (NEW.outcome IS NULL) EXECUTE FUNCTION linger()'
);
sql('ALTER TABLE unsettled ADD CHECK (outcome IS NULL)');
start('unsettled');
interrupt('unsettled', 'cancel');
is(result('unsettled'), '1|23514|due 1', 'a failure is recorded even if its own settlement is cancelled');

# Lost sessions

foreach my $form (sort keys %forms)
{
	my $name = create("lost_$form", $form, 'FUNCTION', q{on_error => 'discard'});
	my $starts = $form eq 'row_lock' ? 2 : 1;

	foreach (1 .. $starts)
	{
		start($name);
		interrupt($name, 'terminate');
	}
	drain($name);
	is(result($name), "$starts|57P02|delayed 2", "$form: a lost task waits for its backoff, despite on_error");
}

create('lost_batch', 'lease', 'FUNCTION', 'batch_size => 2, max_attempts => 1');
start('lost_batch');
interrupt('lost_batch', 'terminate');
drain('lost_batch');
is(result('lost_batch'), '1|55R01 55R01|dead, dead', 'a lost session counts for all rows of a batch');

create('delayed_batch', 'lease', 'FUNCTION', 'batch_size => 2');
start('delayed_batch');
interrupt('delayed_batch', 'terminate');
drain('delayed_batch');
is(result('delayed_batch'), '1|55R01 55R01|delayed 2, delayed 2', 'a lost batch with leases waits for its backoff');

# The batch's own loss is not recorded, but with advisory locks its claim has used an attempt.
foreach my $case ([ 'row_lock', 4 ], [ 'advisory', 2 ])
{
	my ($form, $failures) = @$case;
	my $name = create("always_$form", $form, 'FUNCTION', q{batch_size => 2, max_attempts => 2, retry_delay => '0'});
	my $starts = $failures + 1;

	foreach (1 .. $starts)
	{
		start($name);
		interrupt($name, 'terminate');
	}
	drain($name);
	is( result($name),
		"$starts|" . join(' ', ('57P02') x $failures) . '|dead, dead',
		"$form: max_attempts ends a batch that is always lost");
}

create('slow', 'lease', 'FUNCTION', 'max_attempts => 5');
start('slow');
sql(q{SELECT pg_sleep(1.1)});
wait_until($node, 'SELECT locked_until > now() FROM slow');
is(result('slow'), '1||due 2', 'a handler that is slower than its lease keeps its task');
interrupt('slow', 'cancel');

# An error after a COMMIT in a loop, whose cursor survives the rollback

my $loop = 'DECLARE n integer; BEGIN FOR n IN VALUES (1), (0) LOOP PERFORM 1 / n; COMMIT; END LOOP; END';
foreach my $workers (0, 1)
{
	my $command = "loop_command_$workers";

	foreach my $form (qw(lease advisory))
	{
		my $name = create("loop_${form}_$workers", $form, 'PROCEDURE', q{max_attempts => 2, retry_delay => '0'}, $loop);

		sql("SELECT ruststream.alter_subscription('$name', workers => $workers, lease => '1 h')");
		drain($name) if !$workers;
		wait_until_empty($node, $name);
		is(result($name), '2|22012 22012|dead', "$form, $workers workers: an error in a loop that commits is recorded");
		sql("SELECT ruststream.unsubscribe('$name')");
	}
	sql(<<"SQL");
SELECT ruststream.schedule('$command', '0 0 29 2 *', command => \$\$DO '$loop'\$\$, transactional => false);
SELECT ruststream.alter_subscription('$command', workers => $workers);
SELECT ruststream.run_now('$command');
SQL
	sql("CALL ruststream.drain('$command')") if !$workers;
	wait_until($node, "SELECT result = 'failed' FROM ruststream.schedule_runs WHERE name = '$command'");
	is(sql("SELECT sqlstate FROM ruststream.failure WHERE subscription = '$command'"), '22012', '.. also in a command');
	sql("SELECT ruststream.unschedule('$command')");
}

# One attempt is one start

create('transient', 'advisory', 'PROCEDURE', 'max_attempts => 1', 'COMMIT; RAISE serialization_failure');
drain('transient');
is(result('transient'), '1|40001|dead', 'a transient failure does not repeat a procedure with one attempt');

create('stopped', 'lease', 'PROCEDURE', 'max_attempts => 1');
start('stopped', q{CALL ruststream_internal.serve('stopped', -7, NULL)});
interrupt('stopped', 'cancel');
is(result('stopped'), '1|57014|dead', 'a worker that stops does not hand such a task back');

# The trigger notes a position of the WAL before the claim's commit.  A background flush could hide that the claim did
# not flush, so use several tasks.
sql(<<'SQL');
CREATE FUNCTION note_wal() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
	NEW.payload := to_jsonb(pg_current_wal_insert_lsn());
	RETURN NEW;
END $$
SQL
my $wal_start = $node->lsn('flush');
foreach my $form (qw(lease advisory))
{
	my $name = "flushed_$form";
	my $body = "ASSERT pg_current_wal_flush_lsn() > (SELECT payload ->> 0 FROM $name WHERE id = task.id)::pg_lsn";

	create($name, $form, 'PROCEDURE', 'max_attempts => 1', $body);
	sql(<<"SQL");
CREATE TRIGGER note_wal BEFORE UPDATE OF attempt ON $name FOR EACH ROW EXECUTE FUNCTION note_wal();
INSERT INTO $name (payload) VALUES ('{}'), ('{}');
SET synchronous_commit = off;
CALL ruststream.drain('$name');
SQL
	is(result($name), '3||completed, completed, completed', "$form: the claim of a procedure is always flushed");
}
is(sql(<<'SQL'), "t\nt", 'the claim and the renewal of an external worker are always flushed');
SELECT ruststream.create_queue('external', 'lease') \gset
SELECT ruststream.subscribe('external', 'external', NULL) \gset
INSERT INTO external (payload) VALUES ('{}');
SET synchronous_commit = off;
SELECT id, lease, pg_current_wal_insert_lsn() AS lsn FROM ruststream.claim('external') \gset
SELECT pg_current_wal_flush_lsn() > :'lsn';
SELECT ruststream.extend('external', :'id', :'lease'), pg_current_wal_insert_lsn() AS lsn \gset
SELECT pg_current_wal_flush_lsn() > :'lsn';
SQL
is(sql(<<'SQL'), 't', '.. also if the transaction turns synchronous_commit off after the claim');
INSERT INTO external (payload) VALUES ('{}');
BEGIN;
SELECT id, pg_current_wal_insert_lsn() AS lsn FROM ruststream.claim('external') \gset
SET LOCAL synchronous_commit = off;
COMMIT;
SELECT pg_current_wal_flush_lsn() > :'lsn';
SQL
my $wal_end = $node->lsn('flush');
my @wal_files = map { $node->data_dir . '/pg_wal/' . sql("SELECT pg_walfile_name('$_')") } $wal_start, $wal_end;
my ($commits) = run_command([ qw(pg_waldump -r Transaction -s), $wal_start, '-e', $wal_end, @wal_files ]);
ok($commits =~ /COMMIT/ && $commits !~ /; sync/, 'none of these commits makes a standby flush its control file');

# A shutdown

foreach my $form (qw(lease advisory))
{
	start(create("once_$form", $form, 'PROCEDURE', 'batch_size => 2, max_attempts => 1'));
	start(
		create(
			"free_$form", $form, 'FUNCTION',
			'batch_size => 2, max_attempts => 1',
			"ASSERT task[2].attempt = 1; PERFORM pg_sleep(3600) WHERE currval('free_${form}_starts') = 1"));
}
$node->restart;
foreach my $form (qw(lease advisory))
{
	my $state = $form eq 'lease' ? '55R01' : '57P02';

	drain("${_}_$form") foreach qw(once free);
	is(result("once_$form"), "1|$state $state|dead, dead", "$form: a shutdown ends a procedure's only attempt");
	is(result("free_$form"), '2||completed, completed', "$form: it costs the batch of a function no attempt");
}

# The order of work, without background workers

# Each of these subscriptions ends the CALL that serves it, and is due again immediately.
foreach my $name (qw(one another))
{
	create(
		$name, 'row_lock', 'FUNCTION',
		q{retry_delay => '0', max_attempts => 1000},
		'PERFORM pg_cancel_backend(pg_backend_pid()), pg_sleep(3600)');
}
$node->append_conf('postgresql.conf', 'max_worker_processes = 0');
$node->restart;
sql(q{SELECT ruststream.alter_subscription(name, workers => 1) FROM unnest('{one,another}'::text[]) AS name});
$node->psql('postgres', q{SET statement_timeout = '1 h';} . q{CALL ruststream.work('0');} x 30, on_error_stop => 0);
is(sql('SELECT a.is_called AND b.is_called FROM one_starts AS a, another_starts AS b'),
	't', 'under statement_timeout, work does not always begin with the same subscription');

$_->finish foreach @sessions;
$node->stop;
done_testing();
