# Ordinary queues beside Citus: the writes of user code to other nodes are atomic with its settlement.
use strict;
use warnings;

use CitusCluster;
use PostgreSQL::Test::Utils;
use RuststreamTest;
use Test::More;

my ($coordinator, @nodes) =
  new_cluster(views => 1, conf => "citus.recover_2pc_interval = -1\nruststream.crash_restart_delay = 10ms\n");
$coordinator->safe_psql('postgres', 'CREATE EXTENSION ruststream_derive');
my @forms = qw(row_lock lease advisory_lock);

sub run { return sql($coordinator, @_); }
sub administer { return $coordinator->safe_psql('postgres', $_[0]); }

# Return the number of transactions that the coordinator prepares on other nodes while the code runs.
sub prepared_by
{
	my ($code) = @_;
	my $before = administer('SELECT count(*) FROM pg_dist_transaction');

	$code->();
	return administer('SELECT count(*) FROM pg_dist_transaction') - $before;
}

# Create a queue and its subscription.
sub queue
{
	my ($name, $form, $handler, $settings) = @_;
	my $key = $form eq 'advisory_lock' ? "'$name-{id}'" : 'NULL';

	return run(
		"SELECT ruststream.create_queue('$name', '$form', lock_key => $key)",
		"SELECT ruststream.subscribe('$name', '$name', $handler, $settings)");
}

# Publish a task whose payload is the name of its queue, and wait until a worker or drain has delivered it.
sub deliver
{
	my ($name, $by) = @_;

	run(qq{SELECT ruststream.publish('$name', '"$name"')});
	$by eq 'drain' ? run("CALL ruststream.drain('$name')") : wait_until_empty($coordinator, $name);
	return;
}

sub effects { return run("SELECT string_agg(attempt::text, ',' ORDER BY attempt) FROM effect WHERE name = '$_[0]'"); }

sub test_deliveries
{
	my ($label, $by) = @_;
	my $workers = $by eq 'drain' ? 0 : 1;

	for my $form (@forms)
	{
		my $name = "${label}_${by}_$form";

		queue($name, $form, q{'third_time'}, "transactional => true, retry_delay => '1 ms', workers => $workers");
		# In the row lock form, the commits of failed attempts may have two phases, too.
		cmp_ok(
			prepared_by(
				sub {
					deliver($name, $by);
					run("CALL ruststream.drain('$name')")
					  until run("SELECT count(*) FROM $name WHERE outcome IS NULL") == 0;
				}),
			'>',
			0,
			"$label, $by, $form: the delivery commits in two phases");
		is(effects($name), '3', '.. and the remote writes of failed attempts are undone');
	}
	return if $label eq 'plain';

	my $name = "${label}_${by}_run";
	run("CREATE TABLE $name (name text PRIMARY KEY)",
		"SELECT ruststream.on_change('$name', 'note', name => '$name', backfill => false, workers => $workers)");
	is( prepared_by(
			sub {
				run("INSERT INTO $name VALUES ('$name')",
					$by eq 'drain' ? "CALL ruststream.drain('$name')" : "CALL ruststream.wait_for('$name')");
			}),
		1,
		"$label, $by: a run commits in two phases");
	return;
}

sub test_sessions
{
	my ($label) = @_;
	my $name = "${label}_outside";
	my $write = "INSERT INTO effect VALUES ('$name')";

	queue($name, 'row_lock', 'NULL', q{retry_delay => '1 h'});
	is(prepared_by(sub { run('BEGIN', $write, "SELECT ruststream.publish('$name', '1')", 'COMMIT') }),
		1, "$label: publish after a remote write commits in two phases");
	is( prepared_by(
			sub {
				run('BEGIN', "SELECT ruststream.claim('$name')",
					$write, "SELECT ruststream.settle('$name', '1')", 'COMMIT');
			}),
		1,
		"$label: so does settle");
	is( prepared_by(
			sub {
				run('BEGIN', q{SELECT FROM effect WHERE name = 'a'},
					"SELECT ruststream.publish('$name', '1')", 'COMMIT');
			}),
		0,
		"$label: a remote read needs one phase");
	is(prepared_by(sub { run("SELECT ruststream.publish('$name', '1')", $write) }),
		0, "$label: the fence ends with its transaction");
	run(q{CREATE FUNCTION delegated(key text) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.effect VALUES (key); END'},
		q{SELECT create_distributed_function('delegated(text)', 'key', colocate_with => 'effect', force_delegation => true)}
	);
	is( prepared_by(
			sub { run('BEGIN', "SELECT delegated('$name')", "SELECT ruststream.publish('$name', '1')", 'COMMIT') }),
		1,
		"$label: the write of a delegated function commits in two phases");
	run('DROP FUNCTION delegated');
	return;
}

sub test_missing_privilege
{
	my ($label) = @_;

	like(
		error_of(
			$coordinator, 'BEGIN',
			'UPDATE foreign_effect SET attempt = 1 WHERE name = $$a$$',
			"SELECT ruststream.publish('${label}_outside', '1')", 'COMMIT'),
		qr/^42501 .*cannot be committed atomically.*GRANT INSERT \(name\) ON public.foreign_effect TO app/s,
		"$label: an impossible fence fails with a hint");
	return;
}

# Call a function with force_delegation while the role app owns no distributed table.
sub test_foreign_delegation
{
	my ($label) = @_;
	my $publish = "SELECT ruststream.publish('${label}_outside', '1')";
	my @call = ('BEGIN', "SELECT delegated('$label')", $publish, 'COMMIT');

	administer($_)
	  for 'ALTER TABLE effect OWNER TO CURRENT_USER',
	  q{CREATE FUNCTION delegated(key text) RETURNS void LANGUAGE plpgsql SECURITY DEFINER
		AS 'BEGIN INSERT INTO public.foreign_effect VALUES (key); END'},
	  q{SELECT create_distributed_function('delegated(text)', 'key',
		colocate_with => 'foreign_effect', force_delegation => true)};
	like(
		error_of($coordinator, @call),
		qr/^42501 .*delegated\(text\) cannot be committed atomically.*owner of a distributed table/s,
		"$label: a delegated write that cannot be fenced is refused");
	is(run("SELECT count(*) FROM foreign_effect WHERE name = '$label'"), 0, '.. and undone');
	administer('GRANT INSERT ON effect, foreign_effect TO app');
	is(prepared_by(sub { run(@call) }), 1, '.. and commits in two phases if the role may insert');
	administer('REVOKE INSERT ON effect, foreign_effect FROM app');
	administer('REVOKE EXECUTE ON FUNCTION delegated FROM PUBLIC');
	is(error_of($coordinator, 'BEGIN', 'TABLE foreign_effect', $publish, 'COMMIT'),
		'', '.. but a role that cannot call the function can read and publish');
	administer($_) for 'DROP FUNCTION delegated', 'ALTER TABLE effect OWNER TO app';
	return;
}

# A constraint of another node fails for the task 1.  The other tasks violate it only for a while.
sub test_deferred_constraint
{
	my ($form, $settings) = @_;
	my $name = "deferred_$form" . ($settings =~ /per_commit/ ? '_shared' : '');

	run(<<SQL);
CREATE FUNCTION $name(payload jsonb) RETURNS void LANGUAGE plpgsql AS \$\$
DECLARE
	task integer := payload;
BEGIN
	INSERT INTO public.effect VALUES ('$name', task, task), ('$name', 0, task);
	IF task <> 1 THEN
		DELETE FROM public.effect WHERE name = '$name' AND attempt = 0;
	END IF;
END \$\$
SQL
	queue($name, $form, "'$name'", "retry_delay => '1 h', $settings");
	run("SELECT ruststream.publish('$name', to_jsonb(n)) FROM generate_series(1, 9) AS n");
	is(error_of($coordinator, "CALL ruststream.drain('$name')"), '', "$name: drain survives a constraint of a node");
	is(effects($name), '2,3,4,5,6,7,8,9', '.. and runs the other tasks');
	is(run("SELECT sqlstate FROM ruststream.failure WHERE subscription = '$name'"), '23000',
		'.. and records a failure');
	return;
}

# Crash the coordinator while a node waits in its commit or prepare, because of a deferred constraint.
sub test_crash
{
	my ($label) = @_;
	my $name = "${label}_crash";
	my $port = run(
		"SELECT nodeport FROM pg_dist_shard_placement WHERE shardid = get_shard_id_for_distribution_column('effect', '$name')"
	);
	my ($node) = grep { $_->port == $port } @nodes;
	my $blocker = $node->open_session('postgres');

	run("CREATE FUNCTION $name(payload jsonb) RETURNS void LANGUAGE plpgsql AS \$\$DECLARE gate int := CASE pg_postmaster_start_time() WHEN '"
		  . run('SELECT pg_postmaster_start_time()')
		  . "' THEN 1 END; BEGIN INSERT INTO public.effect VALUES ('$name', 1, gate); END\$\$");
	queue($name, 'row_lock', "'$name'", 'workers => 1');
	$blocker->do($_) for 'BEGIN', "INSERT INTO effect VALUES ('$name', 0, 1)";
	run("SELECT ruststream.publish('$name', '1')");
	wait_until($node, q{SELECT count(*) = 1 FROM pg_locks WHERE locktype = 'transactionid' AND NOT granted});
	crash($coordinator);
	$blocker->do('ROLLBACK');
	wait_until($node, q{SELECT count(*) = 0 FROM pg_stat_activity WHERE query ~ '^(COMMIT|PREPARE)'});
	$coordinator->start;
	wait_until_empty($coordinator, $name);
	administer('SELECT recover_prepared_transactions()');
	is(effects($name), '1', "$label: a crash between the commits of two nodes repeats no write");
	return;
}

run('CREATE TABLE effect (name text, attempt integer, gate integer, UNIQUE (name, gate) DEFERRABLE INITIALLY DEFERRED)',
	q{SELECT create_distributed_table('effect', 'name')},
	q{CREATE FUNCTION note(name text) RETURNS void LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.effect VALUES (name, 1); END'},
	<<'SQL');
CREATE FUNCTION third_time(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	name text := payload #>> '{}';
	attempt integer := ruststream.attempt();
BEGIN
	INSERT INTO public.effect VALUES (name, attempt);
	IF attempt < 3 THEN
		RAISE 'not yet';
	END IF;
END $$
SQL
administer($_)
  for 'CREATE TABLE foreign_effect (name text, attempt integer)',
  q{SELECT create_distributed_table('foreign_effect', 'name')},
  'GRANT SELECT, UPDATE ON foreign_effect TO app';

# ------------------------------------------------- the extension, with the function of Citus

test_deliveries('symbol', $_) for qw(worker drain);
test_sessions('symbol');
wait_for(
	$coordinator,
	q{SELECT string_agg(DISTINCT two_phase::text, ',') FROM ruststream.stat_subscription},
	'two_phase counts these deliveries', '1,3');

run(<<'SQL');
CREATE PROCEDURE in_steps(payload jsonb) LANGUAGE plpgsql AS $$
BEGIN
	INSERT INTO public.effect VALUES ('steps', 1);
	COMMIT;
	INSERT INTO public.effect VALUES ('steps', 2);
	RAISE 'no';
END $$
SQL
queue('steps', 'lease', q{'in_steps'}, q{transactional => false, on_error => 'discard'});
deliver('steps', 'worker');
is(effects('steps'), '1', 'a procedure keeps only the remote writes that it has committed');

queue('apart', 'lease', q{'third_time'}, q{transactional => false, retry_delay => '1 ms'});
is(prepared_by(sub { deliver('apart', 'worker') }), 0, 'a handler with a transaction of its own needs one phase');
is(effects('apart'), '3', '.. and its failed attempts are undone');

run(q{CREATE FUNCTION tick() RETURNS void LANGUAGE plpgsql AS $$BEGIN INSERT INTO public.effect VALUES ('clock'); END$$},
	q{SELECT ruststream.schedule('clock', '0 0 1 1 *', 'tick')});
is( prepared_by(
		sub {
			run(q{SELECT ruststream.run_now('clock')});
			wait_until($coordinator,
				q{SELECT acked = 1 FROM ruststream.stat_subscription WHERE subscription = 'clock'});
		}),
	1,
	'a schedule commits in two phases');

like(
	error_of(
		$coordinator,
		q{SELECT ruststream.autonomous($$INSERT INTO public.effect VALUES ('autonomous', 1); SELECT 1 / 0$$)}),
	qr/^22012/,
	'an autonomous call fails');
is(effects('autonomous'), '', '.. and its remote write is undone');

run(q{CREATE FUNCTION twice(payload jsonb) RETURNS void LANGUAGE plpgsql AS $$BEGIN INSERT INTO public.effect VALUES ('twice', 1, 1), ('twice', 2, 1); END$$}
);
queue('twice', 'row_lock', q{'twice'}, q{retry_delay => '1 h'});
run(q{SELECT ruststream.publish('twice', '1')});
wait_for(
	$coordinator,
	q{SELECT DISTINCT sqlstate FROM ruststream.failure WHERE subscription = 'twice'},
	'a failed prepare is a failure of the task', '23505');

# The handler and a session each update one row, and then the other's.  Citus cancels the younger transaction.
{
	my ($first, $second) = split /\n/,
	  run(  q{SELECT min(n) FROM generate_series(1, 20) AS n JOIN pg_dist_shard_placement}
		  . q{ ON shardid = get_shard_id_for_distribution_column('effect', n::text) GROUP BY nodeport});
	my $session = $coordinator->open_session('postgres');
	my $update = 'UPDATE public.effect SET attempt = attempt + 1 WHERE name =';

	run("INSERT INTO effect VALUES ('$first', 0), ('$second', 0)",
		"CREATE FUNCTION crosswise(payload jsonb) RETURNS void LANGUAGE plpgsql AS \$\$BEGIN $update '$second'; $update '$first'; END\$\$"
	);
	queue('crosswise', 'row_lock', q{'crosswise'}, q{on_error => 'discard'});
	$session->do($_) for 'BEGIN', "$update '$first'";
	run(q{SELECT ruststream.publish('crosswise', '1')});
	wait_until($coordinator,
		q{SELECT bool_or(result = 't') FROM run_command_on_workers('SELECT bool_or(NOT granted) FROM pg_locks')});
	$session->do($_) for "$update '$second'", 'COMMIT';
	wait_for(
		$coordinator,
		q{SELECT acked, failed, transient > 0 FROM ruststream.stat_subscription WHERE subscription = 'crosswise'},
		'a deadlock between nodes is a transient failure', '1|0|t');
}

test_crash('symbol');

# ------------------------------------------------- the extension, as on PostgreSQL 16 and later

$coordinator->append_conf('postgresql.conf', 'ruststream_test.hides_symbols = on');
$coordinator->restart;
test_deliveries('hidden', $_) for qw(worker drain);
test_sessions('hidden');
is( prepared_by(
		sub {
			run('BEGIN', q{SELECT ruststream.publish('hidden_outside', '1')},
				q{INSERT INTO effect VALUES ('later')}, 'COMMIT');
		}),
	1,
	'hidden: the fence also covers a remote write after publish');
test_missing_privilege('hidden');
test_foreign_delegation('hidden');
test_crash('hidden');

# ------------------------------------------------- the plain SQL edition

administer('DROP EXTENSION ruststream CASCADE');
administer('DROP SCHEMA IF EXISTS ruststream, ruststream_internal');
install_plain($coordinator);
test_deliveries('plain', 'drain');
test_sessions('plain');
test_missing_privilege('plain');
test_foreign_delegation('plain');
test_deferred_constraint($_, 'transactional => true') for @forms;
test_deferred_constraint('row_lock', 'deliveries_per_commit => 5');

done_testing();
