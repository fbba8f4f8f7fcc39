# Rows whose deliveries end their process.  After max_attempts consecutive crashes (three if it is
# not set), the row must become a dead letter or be quarantined.  Other rows must be delivered in the
# meantime.  Only the delivery that has ended its process counts.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;
use Time::HiRes;

my $library = build_handlers();
my $node = new_node('give_up', conf => <<'CONF');
restart_after_crash = on
ruststream.crash_restart_delay = 10ms
ruststream.max_workers = 20
CONF
my $force_parallel = $node->pg_version >= 16 ? 'debug_parallel_query' : 'force_parallel_mode';

# Repeat the query while the server restarts.
sub sql
{
	my ($sql) = @_;

	for (1 .. 1000)
	{
		my $out = eval { $node->safe_psql('postgres', $sql) };

		return $out if defined $out;
		die $@ if $@ =~ /ERROR/;
		Time::HiRes::usleep(50_000);
	}
	die "the server does not come back: $@";
}

# Insert the rows of a statement once, even if the server crashes before it answers.
sub publish
{
	my ($name, $insert) = @_;
	return sql("WITH first AS (INSERT INTO published VALUES ('$name') ON CONFLICT DO NOTHING RETURNING name) $insert");
}

# The payload says how the delivery ends its process, and where: in the handler, in a parallel
# worker, in an autonomous session, or in a trigger of the queue.
sql(<<"SQL");
CREATE FUNCTION end_process(text) RETURNS void LANGUAGE c PARALLEL SAFE AS '$library';
CREATE FUNCTION end_in_parallel(how text) RETURNS void LANGUAGE plpgsql SET $force_parallel = on AS \$\$
BEGIN
	PERFORM end_process(how);
END \$\$;
CREATE TABLE done (subscription text, id text);
CREATE TABLE published (name text PRIMARY KEY);
CREATE FUNCTION handle(payload jsonb, d ruststream.delivery) RETURNS void LANGUAGE plpgsql AS \$\$
BEGIN
	IF payload ? 'end' AND payload ->> 'where' IS DISTINCT FROM 'trigger' THEN
		RAISE LOG 'handler of % ends its process', d.subscription;
		PERFORM CASE
			WHEN payload ->> 'end' = 'terminate' THEN pg_terminate_backend(pg_backend_pid())::text
			WHEN payload ->> 'where' = 'parallel' THEN end_in_parallel(payload ->> 'end')::text
			WHEN payload ->> 'where' = 'autonomous' THEN ruststream.autonomous('SELECT end_process(\$1)', payload ->> 'end')::text
			WHEN payload ->> 'where' = 'both' THEN ruststream.autonomous('SELECT end_in_parallel(\$1)', payload ->> 'end')::text
			ELSE end_process(payload ->> 'end')::text END;
		PERFORM pg_sleep(60);
	END IF;
	INSERT INTO done VALUES (d.subscription, d.id);
END \$\$;
CREATE PROCEDURE steps(payload jsonb, d ruststream.delivery) LANGUAGE plpgsql AS \$\$
BEGIN
	COMMIT;
	PERFORM handle(payload, d);
END \$\$;
CREATE FUNCTION end_in_trigger() RETURNS trigger LANGUAGE plpgsql AS \$\$
BEGIN
	IF OLD.payload ? 'end' THEN
		RAISE LOG 'handler of % ends its process', TG_TABLE_NAME;
		PERFORM end_process(OLD.payload ->> 'end');
	END IF;
	RETURN OLD;
END \$\$;
SQL

# These rows are being delivered during all crashes, but did not cause them.
sql(<<'SQL');
CREATE TABLE finish ();
CREATE FUNCTION wait_for_finish(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	WHILE NOT EXISTS (SELECT FROM finish) LOOP
		PERFORM pg_sleep(0.05);
	END LOOP;
END $$;
SELECT ruststream.create_queue('neighbour', retention => '0'), ruststream.create_queue('neighbour_leased', form => 'lease', retention => '0');
SELECT ruststream.subscribe('neighbour', 'neighbour', 'wait_for_finish', retry_delay => '0'),
	ruststream.subscribe('neighbour_leased', 'neighbour_leased', 'wait_for_finish', lease => '1 s', retry_delay => '0');
INSERT INTO neighbour (payload) VALUES ('{}');
INSERT INTO neighbour_leased (payload) VALUES ('{}');
SQL

# Return how often the handler of this subscription has ended its process.
sub ends
{
	my ($name) = @_;
	return scalar(() = slurp_file($node->logfile) =~ /LOG:  handler of $name ends its process/g);
}

# The arguments of create_queue and of subscribe, the cause, and the expected number of ended
# processes.
my @cases = (
	{ name => 'row_lock', end => 'kill', dead => 1, settings => 'max_attempts => 2', ends => 2 },
	{ name => 'uncapped', end => 'abort', dead => 1, ends => 3 },
	{
		name => 'lease',
		queue => "form => 'lease'",
		end => 'kill',
		dead => 1,
		settings => "max_attempts => 2, lease => '1 s'",
		ends => 2
	},
	{
		name => 'keyed',
		queue => "form => 'advisory_lock', lock_key => 'keyed-{id}'",
		end => '_exit',
		dead => 1,
		ends => 3
	},
	{ name => 'quarantined', end => 'exit', ends => 3 },
	{
		name => 'quarantined_lease',
		queue => "form => 'lease'",
		end => 'fatal',
		settings => "lease => '1 s'",
		ends => 3
	},
	{
		name => 'quarantined_keyed',
		queue => "form => 'advisory_lock', lock_key => 'quarantined-{id}'",
		end => 'terminate',
		ends => 3
	},
	{
		name => 'steps',
		queue => "form => 'lease'",
		handler => 'steps',
		end => 'terminate',
		settings => "transactional => false, lease => '1 s'",
		ends => 3
	},
	{
		name => 'fifo',
		queue => 'groups => true, fifo => true',
		settings => "on_error => 'retry_after'",
		end => 'kill',
		ends => 3
	},
	{ name => 'partitioned', queue => 'partition_key => true', end => 'fatal', ends => 3 },
	{ name => 'shared', end => 'kill', settings => 'deliveries_per_commit => 10', ends => 3 },
	{ name => 'parallel', where => 'parallel', end => 'kill', dead => 1, settings => 'max_attempts => 2', ends => 2 },
	{ name => 'autonomous', where => 'autonomous', end => 'abort', ends => 3 },
	{
		name => 'autonomous_parallel',
		where => 'both',
		end => 'kill',
		queue => "form => 'lease'",
		settings => "lease => '1 s'",
		ends => 3
	},
	{ name => 'settled', trigger => 'BEFORE UPDATE OR DELETE', end => 'kill', ends => 3 },
	{
		name => 'settled_lease',
		trigger => 'AFTER DELETE',
		end => 'exit',
		queue => "form => 'lease'",
		settings => "lease => '1 s'",
		ends => 3
	},
	# Here, ending the task as dead also ends the process.
	{
		name => 'committed',
		trigger => 'AFTER DELETE OR UPDATE OF outcome',
		end => 'kill',
		is_deferred => 1,
		settings => "max_attempts => 2",
		ends => 3
	},);

@cases = grep { $_->{name} =~ /^(row_lock|lease|keyed|quarantined|fifo|parallel)$/ } @cases unless long_run();

foreach my $case (@cases)
{
	my ($name, $queue, $settings) = ($case->{name}, $case->{queue} // '', $case->{settings} // '');
	my $handler = $case->{handler} // 'handle';
	my $columns = $queue =~ /fifo/ ? ', group_name' : $queue =~ /partition/ ? ', partition_key' : '';
	my $value = $columns ? ", '$name'" : '';
	my $where = $case->{trigger} ? 'trigger' : $case->{where} // 'handler';

	sql('SELECT ruststream.create_queue(' . join(', ', "'$name'", $queue || (), "retention => '0'") . ')');
	# Without an outcome, the row cannot end as dead.
	sql("UPDATE ruststream_internal.queue SET outcome_column = NULL WHERE relation = '$name'::regclass")
	  unless $case->{dead} || $settings =~ /max_attempts/;
	sql(    'CREATE '
		  . ($case->{is_deferred} ? 'CONSTRAINT ' : '')
		  . "TRIGGER ends $case->{trigger} ON $name "
		  . ($case->{is_deferred} ? 'DEFERRABLE INITIALLY DEFERRED ' : '')
		  . 'FOR EACH ROW EXECUTE FUNCTION end_in_trigger()')
	  if $case->{trigger};
	sql("SELECT ruststream.subscribe('$name', '$name', '$handler'" . ($settings ? ", $settings" : '') . ')');
	# The row with the highest priority ends its process.
	publish($name, <<"SQL");
INSERT INTO $name (priority, payload$columns)
SELECT priority, payload$value FROM first, (VALUES
	(1, '{"end": "$case->{end}", "where": "$where"}'::jsonb), (2, '{}'), (2, '{}'), (3, '{}')) AS row (priority, payload)
SQL
	wait_for(
		$node,
		"SELECT count(*) = 3 AND count(DISTINCT id) = 3 FROM done WHERE subscription = '$name'",
		"$name: the other rows are delivered");
	if ($case->{dead})
	{
		wait_for($node, "SELECT count(*) = 1 FROM $name WHERE outcome = 'dead'", "$name: the row is a dead letter");
		wait_until_empty($node, $name);
	}
	else
	{
		wait_for(
			$node,
			"SELECT state = 'quarantined' AND explanation LIKE '%: 1 (%' FROM ruststream.status WHERE subscription = '$name'",
			"$name: status shows that a row is quarantined");
		is(sql("SELECT payload ->> 'end' FROM $name"), $case->{end}, "$name: the row is still in the queue");
	}
	is(ends($name), $case->{ends}, "$name: the row was delivered $case->{ends} times");
	is( sql("SELECT f.sqlstate, f.message, f.id = q.id::text FROM ruststream.failure AS f
			LEFT JOIN $name AS q ON true WHERE f.subscription = '$name' AND f.sqlstate <> '55R01' AND f.message !~ 'session was lost'"
		),
		'57P02|the task has crashed its worker too often|t',
		"$name: the failure is recorded");
}

my $killed = qr/background worker "parallel worker[^"]*" \(PID \d+\) was terminated by signal 9/;
is(scalar(() = slurp_file($node->logfile) =~ /$killed/g), long_run() ? 5 : 2, 'the parallel workers were killed');

# resume makes the row available, and it gets as many deliveries as a new one.
sql(q{SELECT ruststream.resume('quarantined')});
wait_for(
	$node,
	q{SELECT state = 'quarantined' AND explanation LIKE '%: 1 (%' FROM ruststream.status WHERE subscription = 'quarantined'},
	'after resume, the row is quarantined again');
is(ends('quarantined'), 6, 'the row had as many deliveries as before');
sql(q{UPDATE fifo SET payload = '{}'; SELECT ruststream.resume('fifo')});
wait_for_empty($node, 'fifo', 'the row is delivered after its payload was fixed');
is(sql(q{SELECT state FROM ruststream.status WHERE subscription = 'fifo'}),
	'ok', 'status shows no row that is quarantined');

# redrive has the same effect.
publish('redriven', q{SELECT ruststream.redrive('row_lock') FROM first});
wait_for($node, q{SELECT count(*) = 1 FROM row_lock WHERE outcome = 'dead'}, 'a redriven row is a dead letter again');
is(ends('row_lock'), 4, 'the redriven row had as many deliveries as before');

# One row of a batch ends the process.  To find it, the worker delivers each row separately.
sql(<<'SQL');
SELECT ruststream.create_queue('batch', retention => '0');
UPDATE ruststream_internal.queue SET outcome_column = NULL WHERE relation = 'batch'::regclass;
CREATE FUNCTION handle_rows(jobs batch[], d ruststream.delivery[]) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	FOR i IN 1 .. cardinality(jobs) LOOP
		PERFORM handle(jobs[i].payload, d[i]);
	END LOOP;
END $$;
SELECT ruststream.subscribe('batch', 'batch', 'handle_rows', batch_size => 20, transactional => false);
SQL
publish('batch', <<'SQL');
INSERT INTO batch (payload)
SELECT CASE i WHEN 7 THEN '{"end": "kill"}' ELSE '{}' END::jsonb FROM first, generate_series(1, 20) AS i
SQL
wait_for(
	$node,
	q{SELECT count(*) = 19 AND count(DISTINCT id) = 19 FROM done WHERE subscription = 'batch'},
	'batch: the other rows are delivered');
wait_for(
	$node,
	q{SELECT state = 'quarantined' AND explanation LIKE '%: 1 (%' FROM ruststream.status WHERE subscription = 'batch'},
	'batch: one row is quarantined');
is(sql('SELECT id FROM batch'), '7', 'batch: the correct row is quarantined');
is(ends('batch'), 4, 'batch: this took one additional delivery');

# The same with drain, while the server restarts between the deliveries.
sql(<<'SQL');
SELECT ruststream.create_queue('drained', retention => '0');
UPDATE ruststream_internal.queue SET outcome_column = NULL WHERE relation = 'drained'::regclass;
SELECT ruststream.subscribe('drained', 'drained', 'handle', workers => 0, retry_delay => '0');
INSERT INTO drained (payload) VALUES ('{"end": "kill"}'), ('{}');
SQL
foreach my $how (qw(kill exit terminate))
{
	my $offset = -s $node->logfile;

	sql("UPDATE drained SET payload = '{\"end\": \"$how\"}' WHERE payload ? 'end'");
	$node->psql('postgres', q{CALL ruststream.drain('drained')});
	# PostgreSQL 15 may not stop if it is asked to while it recovers from a crash.
	$node->wait_for_log(qr/was terminated by signal 9/, $offset) if $how eq 'kill';
	sql('SELECT');
	$node->restart;
}
sql(q{CALL ruststream.drain('drained')});
is(ends('drained'), 3, 'drain: the handler has run three times');
is(sql('SELECT id FROM drained'), '1', 'drain: the row is quarantined, and the other one is delivered');
like(sql(q{SELECT state FROM ruststream.status WHERE subscription = 'drained'}),
	qr/^quarantined$/, 'drain: status shows that a row is quarantined');

# Deliveries that were running during a crash of another process have failed, but have not crashed.
is(sql(q{SELECT count(*) FROM neighbour, neighbour_leased}), '1', 'the other deliveries have not ended yet');
is( sql(q{SELECT count(*) FROM ruststream.failure WHERE subscription LIKE 'neighbour%' AND sqlstate <> '55R01' AND message !~ 'session was lost'}
	),
	'0',
	'the other deliveries were not given up');

# Deliveries that are terminated, or interrupted by a shutdown, have not crashed either.
my $runs = q{SELECT count(*) = 2 FROM ruststream.running_delivery WHERE subscription LIKE 'neighbour%'};
foreach (1 .. 4)
{
	wait_until($node, $runs);
	sql(q{SELECT pg_terminate_backend(pid) FROM ruststream.running_delivery WHERE subscription LIKE 'neighbour%'});
}
foreach my $mode (qw(fast immediate))
{
	wait_until($node, $runs);
	$node->stop($mode);
	$node->start;
}
sql(q{INSERT INTO finish DEFAULT VALUES});
wait_for_empty($node, 'neighbour', 'the other row is delivered');
wait_for_empty($node, 'neighbour_leased', 'the other leased row is delivered');

$node->stop;
done_testing();
