# Deploy queues and schedules beside an application, in both editions.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('deployments',
	conf =>
	  "autovacuum = off\nruststream.workers = off\nlog_statement = none\ndeadlock_timeout = 200ms\ntimezone = 'America/Lima'"
	  . "\nlog_lock_waits = on");
$node->safe_psql('postgres',
	'CREATE ROLE app LOGIN; CREATE DATABASE plain OWNER app; GRANT CREATE ON SCHEMA public TO app');
$node->safe_psql('plain', slurp_file(plain_script()), extra_params => [ '-U', 'app' ]);
my ($database, $deployment, $open, $application);

sub rows { return RuststreamNode::rows_of($deployment, $_[0]); }

# Return the notices and warnings of statements, and their error with its SQLSTATE.
sub messages
{
	my $messages = '';
	local $SIG{__WARN__} = sub { $messages .= $_[0] };

	eval { $deployment->do($_[0]) } or $messages .= $deployment->state . ' ' . $deployment->errstr;
	return $messages;
}

# Start a statement, and return when it waits for a lock.
sub start_blocked
{
	my ($session, $sql) = @_;

	$session->do($sql, { pg_async => PG_ASYNC });
	return wait_until($node, "SELECT count(*) > 0 FROM pg_locks WHERE pid = $session->{pg_pid} AND NOT granted");
}

sub attach { return "SELECT ruststream.attach_queue('orders', 'id', $_[0])"; }
sub subscribe { return messages("SELECT ruststream.subscribe($_[0])"); }
my $attach = attach("processed_at_column => 'invoiced_at'");
my $detach = "SELECT ruststream.detach_queue('orders')";

sub test_locks
{
	# The plain edition attaches without a strong lock.
	rows($attach) if $database eq 'plain';
	for my $call ($database eq 'plain' ? () : $attach, $detach)
	{
		$open->do('BEGIN; INSERT INTO orders DEFAULT VALUES');
		like(messages("SET LOCAL lock_timeout = 120; $call"), qr/^55P03/, "$call obeys lock_timeout");
		start_blocked($deployment, "BEGIN; $call");
		ok(eval { $application->do('TABLE orders; INSERT INTO orders DEFAULT VALUES') },
			'.. lets the application pass');
		$open->do('COMMIT');
		ok($deployment->pg_result, '.. ends after the open transaction');
		is(rows("SELECT current_setting('lock_timeout'), current_setting('deadlock_timeout')"),
			'0|200ms', '.. and keeps the settings');
		rows('COMMIT');
	}

	rows($attach);
	rows('BEGIN; LOCK seen');
	my $offset = -s $node->logfile;
	start_blocked($open, 'INSERT INTO orders DEFAULT VALUES; TABLE seen');
	# The session logs this line after its only check for deadlocks.
	$node->wait_for_log(qr/process $open->{pg_pid} still waiting for AccessShareLock/, $offset);
	like(messages($detach), qr/^40P01/, 'the tries find a deadlock that the other session no longer looks for');
	rows('ROLLBACK');
	$open->pg_result;
	rows($detach);
	return;
}

sub test_concurrent_calls
{
	for my $level ('read committed', 'repeatable read')
	{
		for my $call (
			"create_queue('twice')",
			"subscribe('twice', 'twice', NULL)",
			"schedule('yearly', '\@yearly', 'nothing')")
		{
			$open->do("BEGIN; SELECT ruststream.$call");
			start_blocked($deployment, "BEGIN ISOLATION LEVEL $level; SELECT ruststream.$call");
			$open->do('COMMIT');
			is( eval { $deployment->pg_result } ? 'ok' : $deployment->state,
				($database eq 'plain' || $call =~ /^create_queue/) && $level eq 'repeatable read' ? '40001' : 'ok',
				"concurrent calls of $call at $level") or diag($@);
			rows('ROLLBACK');
		}
		rows("SELECT ruststream.unschedule('yearly'), ruststream.detach_queue('twice'); DROP TABLE twice");
	}

	my $call = q{SELECT ruststream.attach_queue('altered', 'id', processed_at_column => 'done')};
	rows('CREATE TABLE altered (id int PRIMARY KEY)');
	for my $change ('ADD done timestamptz', 'DROP done, ADD done timestamptz')
	{
		rows('BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1');
		$open->do("ALTER TABLE altered $change");
		like(messages($call), qr/^40001/, "attach_queue asks for a retry after a concurrent $change");
		rows('ROLLBACK');
	}
	is(messages("BEGIN ISOLATION LEVEL REPEATABLE READ; ALTER TABLE altered ADD note text; $call"),
		'', '.. which succeeds');
	rows('ROLLBACK');
	return;
}

sub test_definitions_after_dump
{
	rows(q{SELECT ruststream.subscribe('pathless', ruststream.create_queue('saved'), NULL)});
	rows(q{SELECT ruststream.schedule('yearly', '@yearly', 'nothing')});
	rows(q{SET LOCAL search_path = public; SELECT ruststream.schedule('with path', '@yearly', 'nothing')});
	rows('ALTER TABLE saved ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY');
	rows('CREATE POLICY every_row ON saved USING (true)');
	my $definitions = rows('SELECT ruststream.definitions()');
	my $delete =
	  q{SELECT ruststream.detach_queue('saved'), ruststream.unschedule('yearly'), ruststream.unschedule('with path')};
	my ($dump) = run_command([ 'pg_dump', '--schema-only', '--table=seen', $node->connstr($database) ]);
	my $settings = join "\n", $dump =~ /^(?:SET|SELECT) .*;$/mg;

	rows($delete);
	like(
		$node->safe_psql(
			$database,
			"$settings $definitions SHOW search_path; SELECT 1",
			extra_params => [ '-U', 'app' ]),
		qr/\n\n1\z/,
		'the definitions keep the empty search path of a dump in the session');
	is(rows('SELECT ruststream.definitions()'), $definitions, '.. and store the original paths');
	rows("BEGIN; $definitions SELECT ruststream.schedule('yearly', '\@yearly', 'nothing'); COMMIT");
	is(rows('SELECT ruststream.definitions()'), $definitions, 'a later call in their transaction stores no path');
	rows(<<'SQL');
CREATE FUNCTION redeploy() RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog AS $$
BEGIN
	EXECUTE (SELECT string_agg(d, ' ') FROM ruststream.definitions() AS d);
END $$;
SELECT redeploy();
SQL
	is(rows('SELECT ruststream.definitions()'), $definitions, 'they keep their paths in a function with its own path');
	rows("$delete; DROP TABLE saved");
	return;
}

sub test_second_job
{
	like(
		messages($attach),
		qr/existing rows of table public.orders become tasks if their "invoiced_at"/,
		'attaching reports old rows');
	is(messages($attach), '', '.. only once');
	is(subscribe("'$_', 'orders', 'invoice'"), '', 'one handler can have several subscriptions') for qw(invoicing more);
	like(messages(attach($_)), qr/^55006.*two-jobs\.sql/s, "$_ is refused")
	  for "processed_at_column => 'mailed_at'", 'delete_finished => true',
	  "processed_at_column => 'invoiced_at', group_column => 'kind'";
	rows('ALTER TABLE orders RENAME invoiced_at TO billed_at');
	like(messages(attach("processed_at_column => 'mailed_at'")), qr/^55006/,
		'another column is refused after a rename');
	rows('ALTER TABLE orders ADD invoiced_at timestamptz');
	like(messages($attach), qr/^55006/, '.. even if it has the old name');
	is(messages(attach("processed_at_column => 'billed_at'")), '', '.. but the renamed column can be followed');

	# Imitate a restore that has given the stored number to mailed_at.
	$node->safe_psql(
		$database,
		q{UPDATE ruststream_internal.queue SET column_numbers = column_numbers || '{"origin": [1, 1], "processed_at_column": 5}'
		WHERE relation = 'orders'::regclass});
	like(messages(attach("processed_at_column => 'mailed_at'")), qr/^55006/, 'a copy ignores the numbers of columns');
	rows('ALTER TABLE orders RENAME billed_at TO charged_at');
	is(messages(attach("processed_at_column => 'charged_at'")), '', '.. and can follow a rename');
	like(
		subscribe("'mailing', 'orders', 'mail'"),
		qr/^55000 .*"invoicing" and "mailing" would share the rows/,
		'a second handler is refused');

	rows("$detach; CREATE INDEX ON orders (kind, id)");
	like(
		messages(attach("delete_finished => true, group_column => 'kind', fifo => true")),
		qr/become tasks, and are deleted/,
		'attaching announces deletions');
	is( subscribe("'all', 'orders', 'invoice', group_name => '*', dead_letter => 'dead', on_error => 'retry'")
		  . subscribe("'dead', 'orders', 'mail', on_error => 'retry'"),
		'',
		'groups share no rows');
	like(subscribe("'one', 'orders', 'mail'"), qr/"all" and "one" would share/, '.. except with the group *');
	like(
		subscribe("'outside', 'orders', NULL, group_name => 'dead'"),
		qr/"dead" and "outside" would share/,
		'.. or within one group');
	like(messages(attach("delete_finished => true, group_column => 'region', fifo => true")),
		qr/^55006/, 'another group column is refused');
	rows('ALTER TABLE orders RENAME kind TO sort');
	like(messages(attach("delete_finished => true, group_column => 'region', fifo => true")),
		qr/^55006/, '.. also after a rename');
	is(messages(attach("delete_finished => true, group_column => 'sort', fifo => true")),
		'', '.. which can be followed');
	rows($detach);
	return;
}

sub test_partitions
{
	messages(<<'SQL');
CREATE TABLE whole (id int PRIMARY KEY) PARTITION BY LIST (id);
CREATE TABLE part1 PARTITION OF whole FOR VALUES IN (1);
CREATE TABLE part2 PARTITION OF whole FOR VALUES IN (2);
SELECT ruststream.attach_queue(t, 'id', delete_finished => true) FROM unnest('{whole, part1, part2}'::regclass[]) AS t;
SQL
	is(subscribe("'part1', 'part1', NULL"), '', 'a partition can have a subscription');
	like(
		subscribe("'whole', 'whole', NULL"),
		qr/"part1" and "whole" would share/,
		'a table shares rows with its partition');
	is(subscribe("'whole', 'whole', NULL, shares_rows => true"), '', '.. which it can confirm');
	like(
		subscribe("'part2', 'part2', NULL"),
		qr/"whole" and "part2" would share/,
		'.. and a partition with its parent, but not its sibling');
	messages("SELECT ruststream.detach_queue('$_')") for qw(whole part1 part2);
	return;
}

sub test_replacement
{
	my $problem = "SELECT explanation FROM ruststream.status WHERE state = 'broken'";

	subscribe("'job', ruststream.create_queue('job', partition_key => true), NULL");
	rows('ALTER TABLE job RENAME TO job_old; CREATE VIEW job AS TABLE job_old');
	is(rows($problem), '', 'a queue can be renamed, and leave a view behind');
	rows('DROP VIEW job; CREATE TABLE job (LIKE job_old INCLUDING ALL)');
	like(rows($problem), qr/^table job has taken the name of its queue job_old/, 'status shows a replaced table');
	is(messages("SELECT ruststream.create_queue('job', partition_key => true)"),
		'', 'an empty table is attached silently');
	isnt(rows($problem), '', '.. and is still not served');
	subscribe("'other', 'job', NULL");
	isnt(rows($problem), '', '.. by this subscription, even if it has another one');
	rows("SELECT ruststream.unsubscribe('other')");
	rows("SELECT ruststream.create_queue('job_old', partition_key => true)");
	is(rows($problem), '', 'attaching the old table accepts its new name');
	like(
		messages('DROP TABLE job_old') . ($database eq 'plain' ? subscribe("'next', 'job', NULL") : ''),
		qr/^NOTICE:  subscription "job" was deleted with its queue/,
		'a drop names the subscriptions');

	rows("SELECT ruststream.create_queue('draft'); ALTER TABLE draft RENAME TO letter");
	subscribe("'letter', 'letter', NULL");
	rows('ALTER TABLE letter RENAME TO letter_old; CREATE TABLE letter (LIKE letter_old)');
	like(
		rows($problem),
		qr/^table letter has taken.*recreate the handler/,
		'status watches the name that subscribe saw');
	subscribe("'rest', 'letter_old', NULL");
	isnt(rows("$problem AND subscription = 'letter'"), '', '.. and another subscription does not hide the replacement');
	messages("SELECT ruststream.detach_queue('letter_old')");
	return;
}

sub test_replaced_columns
{
	my $create = "SELECT ruststream.create_queue('moved', groups => true)";
	my $subscribe = "SELECT ruststream.subscribe('moved', 'moved', NULL)";
	my $claim = "SELECT id, ruststream.settle('moved', id) FROM ruststream.claim('moved', 9)";

	rows("$create; $subscribe; INSERT INTO moved (group_name, processed_at) VALUES ('moved', now())");
	for my $case (
		[ processed_at => 'timestamptz' ],
		[ group_name => 'text' ],
		[ outcome => 'text' ],
		[ processed_at => 'timestamptz', "SELECT ruststream.resume('moved')" ],
		[ processed_at => 'timestamptz', $subscribe ])
	{
		my ($column, $type, $start_copy) = @$case;
		my $id = rows("SELECT ruststream.publish('moved', '1', 'moved')");

		if ($start_copy)
		{
			$node->safe_psql($database, <<'SQL');
UPDATE ruststream_internal.queue SET column_numbers = column_numbers || '{"origin": [1, 1]}' WHERE relation = 'moved'::regclass;
UPDATE ruststream_internal.subscription SET database = 0 WHERE name = 'moved';
SQL
			rows($start_copy);
		}
		rows("ALTER TABLE moved RENAME $column TO former; ALTER TABLE moved ADD $column $type");
		rows('CREATE INDEX ON moved (group_name, priority, retry_after, id) WHERE processed_at IS NULL');
		is( rows("SELECT state, explanation FROM ruststream.status WHERE subscription = 'moved'"),
			"broken|column $column of queue public.moved was replaced",
			"status shows a replaced $column" . ($start_copy ? " in a copy, after $start_copy" : ''));
		like(messages($_), qr/^55000.*was replaced.*Copy the values/s, ".. and $_ fails") for $claim, $subscribe;
		rows("UPDATE moved SET $column = former; ALTER TABLE moved DROP former CASCADE; $create");
		is(rows($claim), "$id|t", '.. and after the remedy, only the waiting task runs');
	}
	rows("SELECT ruststream.unsubscribe('moved'); DROP TABLE moved");
	return;
}

sub test_lost_unique_index
{
	my $create = "SELECT ruststream.create_queue('once', unique_key => true)";
	my $publish = "SELECT ruststream.publish('once', '1', unique_key => 'a')";

	rows("$create; DROP INDEX once_unique_key_idx; CREATE UNIQUE INDEX ON once (unique_key) WHERE priority > 0");
	like(messages($publish), qr/^55000.*not unique.*Repeat create_queue/s, 'publish needs a suitable unique index');
	rows($create);
	is(rows($publish), '1', '.. and its hint helps');
	return;
}

sub test_processed_default
{
	my $attach_born = "SELECT ruststream.attach_queue('born', 'id', processed_at_column => 'done')";
	my $publish = "SELECT ruststream.publish('born', NULL)";
	my $claim = "SELECT id, ruststream.settle('born', id) FROM ruststream.claim('born')";
	my $problem = 'processed_at column done of table public.born has a default';
	my $remedy = 'ALTER TABLE public.born ALTER done SET DEFAULT NULL';

	rows('CREATE DOMAIN stamp AS timestamptz(3) DEFAULT now()');
	for my $type ('timestamptz DEFAULT now()', "timestamptz(3) DEFAULT 'epoch'", 'stamp')
	{
		rows("CREATE TABLE born (id serial PRIMARY KEY, done $type); CREATE INDEX ON born (id) WHERE done IS NULL");
		like(messages($attach_born), qr/^55000.*$problem.*$remedy/s, "processed_at cannot be $type");
		rows("$remedy; $attach_born; SELECT ruststream.subscribe('born', 'born', NULL); $publish");
		is(rows($claim), '1|t', '.. but its default can be NULL');

		rows("$publish; ALTER TABLE born ALTER done SET DEFAULT now()");
		is(rows("SELECT state, explanation FROM ruststream.status WHERE subscription = 'born'"),
			"broken|$problem", '.. status shows a later default');
		like(messages($_), qr/^55000.*$problem/, ".. $_ fails") for $publish, $claim;
		is(rows("SELECT remedy FROM ruststream.why('born', '2')"), $remedy, '.. and why has the remedy');
		rows("SELECT ruststream.unsubscribe('born'); DROP TABLE born");
	}

	s/born/leaf/ for $problem, $remedy;
	rows(<<'SQL');
CREATE TABLE born (id serial PRIMARY KEY, done timestamptz(3)) PARTITION BY RANGE (id);
CREATE INDEX ON born (id) WHERE done IS NULL;
CREATE TABLE branch PARTITION OF born DEFAULT PARTITION BY RANGE (id);
CREATE TABLE leaf (done timestamptz(3) DEFAULT now(), id integer NOT NULL);
ALTER TABLE branch ATTACH PARTITION leaf DEFAULT
SQL
	like(messages($attach_born), qr/^55000.*$problem.*$remedy/s, 'nor can a partition have such a default');
	rows("$remedy; $attach_born; SELECT ruststream.subscribe('born', 'born', NULL); $publish");
	is(rows($claim), '1|t', '.. unless it is NULL');
	rows('ALTER TABLE leaf ALTER done SET DEFAULT now()');
	is(rows("SELECT state, explanation FROM ruststream.status WHERE subscription = 'born'"),
		"broken|$problem", '.. and status shows a later default');
	rows("SELECT ruststream.unsubscribe('born'); DROP TABLE born");

	rows(<<"SQL");
CREATE TABLE born (id serial PRIMARY KEY, done stamp DEFAULT NULL) PARTITION BY RANGE (id);
CREATE INDEX ON born (id) WHERE done IS NULL;
CREATE TABLE branch PARTITION OF born FOR VALUES FROM (1) TO (10);
$attach_born; SELECT ruststream.subscribe('born', 'born', NULL); $publish
SQL
	is(rows($claim), '1|t', 'a partitioned queue can override the default of a domain');
	rows('CREATE TABLE leaf (LIKE born); ALTER TABLE born ATTACH PARTITION leaf DEFAULT');
	is(rows("SELECT state, explanation FROM ruststream.status WHERE subscription = 'born'"),
		"broken|$problem", '.. and status shows a new partition that does not');
	rows("$remedy; $publish");
	is(rows($claim), '2|t', '.. until the remedy is applied');
	rows("SELECT ruststream.unsubscribe('born'); DROP TABLE born");
	return;
}

sub test_schedules
{
	my $note = "INSERT INTO seen VALUES (current_setting('TimeZone'))";

	rows(
		"CREATE FUNCTION note() RETURNS void LANGUAGE sql AS \$\$ $note \$\$;
		CREATE FUNCTION note_task(jsonb) RETURNS void LANGUAGE sql AS \$\$ $note \$\$;
		CREATE PROCEDURE note_later() LANGUAGE plpgsql AS \$\$ BEGIN COMMIT; $note; END \$\$;
		SELECT ruststream.subscribe('q', ruststream.create_queue('q'), 'note_task')");
	for my $case (
		[ 'Asia/Tokyo', "'note'" ],
		[ 'Europe/Berlin', "'note'" ],
		$database eq 'plain' ? () : [ 'Asia/Dubai', "'note_later', transactional => false" ])
	{
		my ($zone, $handler) = @$case;

		rows(
			"TRUNCATE seen; INSERT INTO q DEFAULT VALUES;
			SELECT ruststream.schedule('tick', '\@yearly', $handler, time_zone => '$zone'), ruststream.run_now('tick')");
		rows("CALL ruststream.work('0', schedules => true)");
		is(rows('DELETE FROM seen RETURNING *'), $zone, "only the schedule runs, in $zone");
		rows("SELECT ruststream.run_now('tick')");
		rows("CALL ruststream.work('0', schedules => false)");
		is(rows('TABLE seen'), 'America/Lima', ".. and then only the task, in the server's zone");
		rows("CALL ruststream.drain('tick')");
	}

	# Remove the schedule's zone, add one, and remove it again.
	for my $case (
		[ '', 'America/Lima|00' ],
		[ ", time_zone => 'Asia/Tokyo'", 'Asia/Tokyo|15' ],
		[ ', time_zone => NULL', 'America/Lima|00' ],
		[ ", time_zone => 'UTC'", 'UTC|00' ])
	{
		my ($argument, $expected) = @$case;

		rows("TRUNCATE seen; SELECT ruststream.schedule('tick', '\@yearly', 'note'$argument)");
		rows("SELECT ruststream.run_now('tick')");
		rows("CALL ruststream.drain('tick')");
		is( rows(
				"SELECT zone || to_char(next_time AT TIME ZONE 'UTC', '|HH24')
				FROM seen, ruststream.schedules WHERE name = 'tick'"),
			$expected,
			"the zone of a run, and the hour of the next one$argument");
	}

	$open->do("BEGIN; SELECT ruststream.run_now('tick')");
	for my $call ("schedule('tick', '\@yearly', 'note', time_zone => 'UTC')",
		"alter_subscription('tick', timeout => '1 h')")
	{
		is( messages("SET LOCAL lock_timeout = '1 s'; SET LOCAL client_min_messages = error; SELECT ruststream.$call"),
			'', "$call does not wait for a transaction that has called run_now");
	}
	$open->do('ROLLBACK');

	rows("SELECT ruststream.schedule('brief', '\@yearly', 'note')");
	$open->do("BEGIN; SELECT ruststream.run_now('brief')");
	start_blocked($deployment, "SELECT ruststream.unschedule('brief')");
	ok( eval { $open->do("SELECT ruststream.pause('brief'); COMMIT"); $deployment->pg_result },
		'that transaction can change the schedule while unschedule waits for it') or diag $@;
	return;
}

# The remedies of "Deploying a change".
sub test_migrations
{
	my $store = <<'SQL';
CREATE OR REPLACE FUNCTION store(jsonb) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
	rounded rate.value%TYPE := 1.2345;
BEGIN
	INSERT INTO rate VALUES (rounded);
END $$
SQL
	my $stored = sub {
		rows('INSERT INTO storing DEFAULT VALUES');
		rows("CALL ruststream.drain('storing')");
		return rows('DELETE FROM rate RETURNING value');
	};

	rows("CREATE TABLE rate (value numeric(9, 2)); $store");
	rows("SELECT ruststream.subscribe('storing', ruststream.create_queue('storing'), 'store')");
	$stored->();
	$open->do('ALTER TABLE rate ALTER value TYPE numeric(11, 4)');
	is($stored->(), '1.2345', 'a session follows the %TYPE of a widened column');

	if ($database eq 'plain')
	{
		my $widen = 'ALTER TABLE storing ALTER priority TYPE bigint';
		my $definition = rows(q{SELECT d FROM ruststream.definitions() AS d WHERE d ~ 'attach_queue.*\.storing'});
		my $drop = join '', map { "DROP TRIGGER ruststream_$_ ON storing; " } qw(inserted moved);

		like(messages($widen), qr/^0A000/, 'the triggers hold the type of a column');
		rows("BEGIN; $drop $widen; $definition COMMIT");
		is(rows(q{SELECT count(*) FROM pg_trigger WHERE tgrelid = 'storing'::regclass}),
			2, '.. attach_queue adds them again after the change');
		is($stored->(), '1.2345', '.. and the queue works');
	}

	rows(
		q{CREATE FUNCTION store_slowly() RETURNS void LANGUAGE sql
			AS 'SELECT store(NULL); SELECT pg_advisory_xact_lock(1)';
		SELECT ruststream.schedule('slow', '@yearly', 'store_slowly'), ruststream.run_now('slow')});
	$application->do('SELECT pg_advisory_lock(1)');
	start_blocked($open, "CALL ruststream.drain('slow', 1)");
	start_blocked($deployment, 'BEGIN; ALTER TABLE rate ADD note text');
	$application->do('SELECT pg_advisory_unlock(1)');
	$_->pg_result for $deployment, $open;
	is(messages("SELECT ruststream.unschedule('slow'); COMMIT"), '', 'unschedule is silent if no run is in progress');
	is(rows('SELECT value FROM rate'), '1.2345', 'a migration that alters a table before unschedule keeps the run');

	for my $case ([ 'an extra', "'\@yearly'", "ruststream.run_now('slow')" ], [ 'a regular', "'1 s'", 'NULL' ])
	{
		my ($kind, $times, $start) = @$case;

		rows("TRUNCATE rate; SELECT ruststream.schedule('slow', $times, 'store_slowly'), $start");
		wait_until($node, "SELECT bool_or(due <= now()) FROM ruststream.schedule WHERE name = 'slow'", 't', $database);
		$application->do('SELECT pg_advisory_lock(1)');
		start_blocked($open, "CALL ruststream.drain('slow', 1)");
		rows("BEGIN; SELECT ruststream.unschedule('slow')");
		start_blocked($deployment, 'ALTER TABLE rate ALTER note TYPE text');
		$application->do('SELECT pg_advisory_unlock(1)');
		$deployment->pg_result;
		is(rows('SELECT count(*) FROM rate'), 1, "a migration that calls unschedule first keeps $kind run");
		rows('COMMIT');
		$open->pg_result;
		is( rows(
				q{SELECT name FROM ruststream.schedules WHERE name = 'slow'
				UNION ALL SELECT queue::text FROM ruststream.stat_queue WHERE 'slow' = ANY (unsubscribed_groups)}),
			'',
			'.. and deletes the schedule');
	}

	rows("SELECT ruststream.schedule('slow', '\@yearly', 'store_slowly')");
	is( rows(
			q{SELECT next_time = date_trunc('year', now(), 'UTC') + interval '1 year',
				(SELECT count(*) FROM ruststream.schedule_runs AS r WHERE r.name = s.name)
			FROM ruststream.schedules AS s WHERE name = 'slow'}),
		't|0',
		'a new schedule inherits nothing from the deleted one');

	rows("SELECT ruststream.run_now('slow')");
	$application->do('SELECT pg_advisory_lock(1)');
	start_blocked($open, "CALL ruststream.drain('slow', 1)");
	rows("BEGIN; SELECT ruststream.unschedule('slow')");
	like(
		messages("SELECT ruststream.schedule('slow', '\@yearly', 'store_slowly')"),
		qr/\AWARNING: +a run of deleted schedule "slow" cannot commit/,
		'a transaction that replaces a running schedule gets a warning');
	rows("SELECT ruststream.unschedule('slow'); COMMIT");
	$application->do('SELECT pg_advisory_unlock(1)');
	$open->pg_result;

	for my $name (qw(once twice))
	{
		rows("CREATE FUNCTION $name() RETURNS void LANGUAGE sql AS 'SELECT ruststream.unschedule(''$name'')'");
		rows("SELECT ruststream.schedule('$name', '\@yearly', '$name'), ruststream.run_now('$name')");
		rows("CALL ruststream.drain('$name', 1)");
	}
	is($node->safe_psql($database, "SELECT DISTINCT name FROM ruststream.schedule WHERE name IN ('once', 'twice')"),
		'twice', 'the rows of schedules that delete themselves do not pile up');
	rows('BEGIN');
	is(messages("SELECT ruststream.schedule('twice', '\@yearly', 'store_slowly')"),
		'', '.. and a new schedule gets no warning about a finished run');
	rows("SELECT ruststream.unschedule('twice'); COMMIT");
	return;
}

sub test_uninstall
{
	my $page = $database eq 'plain' ? 'editions/plain-sql.md' : 'installing.md';
	my ($recipe) = slurp_file(source_dir() . "/docs/$page") =~ /^(DO \$\$.*?)^SQL$/ms or die "$page has no recipe";
	my $owner = $node->open_session($database, $database eq 'plain' ? 'app' : ());

	rows(q{SELECT ruststream.create_queue('reported')});
	$open->do('BEGIN; TABLE reported');
	$owner->do("SET client_min_messages = warning; $recipe", { pg_async => PG_ASYNC });
	wait_until($node,
		"SELECT wait_event IN ('relation', 'PgSleep') FROM pg_stat_activity WHERE pid = $owner->{pg_pid}");
	ok( eval { $application->do(q{INSERT INTO reported (payload) VALUES ('1')}) },
		'the application can write while the uninstall waits for a report');
	$open->do('COMMIT');
	$owner->pg_result;
	is(rows(q{SELECT count(*), to_regclass('ruststream.status') IS NULL FROM reported}),
		'1|t', '.. which then succeeds, and keeps the table');
	return;
}

for my $name (qw(postgres plain))
{
	$database = $name;
	note "database $database";
	($deployment, $open, $application) = map { $node->open_session($database, 'app') } 1 .. 3;
	$_->do("SET statement_timeout = '$PostgreSQL::Test::Utils::timeout_default s'") for $deployment, $application;
	rows(<<'SQL');
CREATE TABLE orders (id serial PRIMARY KEY, kind text, region text, invoiced_at timestamptz, mailed_at timestamptz);
CREATE INDEX ON orders (id) WHERE invoiced_at IS NULL;
CREATE TABLE seen (zone text);
CREATE FUNCTION invoice(orders) RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION nothing() RETURNS void LANGUAGE sql AS '';
CREATE FUNCTION mail(orders) RETURNS void LANGUAGE sql AS '';
SQL
	rows('SET client_min_messages = warning');
	test_locks();
	test_concurrent_calls();
	test_definitions_after_dump();
	rows('RESET client_min_messages');
	test_second_job();
	test_partitions();
	test_replacement();
	test_replaced_columns();
	test_lost_unique_index();
	test_processed_default();
	test_schedules();
	test_migrations();
	test_uninstall();
}

done_testing();
