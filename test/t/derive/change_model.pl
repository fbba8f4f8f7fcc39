# The model test of on_change and derive.  Two subscriptions and a derived table maintain a document
# per film, from five tables.  Two more derived tables are a rollup, and a rollup on top of it.  In each round, 20 sessions
# write at random, while workers are killed or a migration runs.  When the writers have paused and wait_for has returned,
# all results must equal freshly computed ones.  The rounds are short, because later runs would repair earlier errors.
#
# MODEL_SEED repeats the statements of an earlier run, but their timing varies.  MODEL_SECONDS is the duration.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use List::Util qw(any shuffle);
use POSIX ();
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{MODEL_SEED} || 1 + int rand 1e9;
my $patience = $PostgreSQL::Test::Utils::timeout_default;
note "MODEL_SEED=$seed";

my $node = new_node('change_model', keep_sessions => 0, preload => 'views', extension => 0, conf => <<'CONF');
max_connections = 40
max_prepared_transactions = 20
deadlock_timeout = 20ms
restart_after_crash = on
ruststream.max_workers = 6
ruststream.crash_restart_delay = 0
log_statement = none
client_min_messages = error
plan_cache_mode = force_generic_plan
jit = off
CONF
need_failpoints($node);
$node->safe_psql('postgres', 'CREATE ROLE colleague; CREATE ROLE app LOGIN IN ROLE colleague');

my $database = 'model';
my ($control, $migrator, $killer, @writers);
# The current names of the tables and columns that migrations rename, and an expression of the views.
# Statements have them in angle brackets.
my %name = (extra => 0);
my %count;

sub pick { return $_[ rand @_ ]; }
sub random_pause { return sprintf 'SELECT pg_sleep(%.3f)', rand 0.05; }
sub named { return $_[0] =~ s/<(\w+)>/named($name{$1} \/\/ "$1")/ger; }
sub ask { return RuststreamNode::rows_of($control, named(@_)); }

# ---------------------------------------------------------------- the definitions

my $documents = <<'SQL';
CREATE OR REPLACE FUNCTION documents(ids bigint[]) RETURNS SETOF by_set LANGUAGE plpgsql STABLE AS $$
BEGIN
	RETURN QUERY SELECT f.film_id::int, concat_ws(' / ', f.<title>,
		(SELECT string_agg(a.first_name || ' ' || a.last_name, ', ' ORDER BY actor_id)
			FROM <film_actor> AS l JOIN <actor> AS a USING (actor_id) WHERE l.film_id = f.film_id),
		(SELECT string_agg(c.<name>, ', ' ORDER BY category_id)
			FROM film_category AS l JOIN category AS c USING (category_id) WHERE l.film_id = f.film_id))
	FROM <film> AS f WHERE f.film_id = ANY (ids);
END $$
SQL

my $deployment = join ';', map { <<"SQL" } qw(index_films index_film);
SELECT ruststream.on_change('<film>', '$_', columns => '{<title>}', retry_delay => '10 ms', max_retry_delay => '50 ms');
SELECT ruststream.on_change('<film_actor>', '$_', key => '{film_id}');
SELECT ruststream.on_change('film_category', '$_', key => '{film_id}');
SELECT ruststream.on_change('<actor>', '$_', key_query => 'SELECT film_id FROM changed JOIN <film_actor> USING (actor_id)');
SELECT ruststream.on_change('category', '$_', columns => '{<name>}', key_query => 'SELECT film_id FROM changed JOIN film_category USING (category_id)')
SQL

# The key of rollup_view comes from two tables, like a store and a day.
my $views = <<'SQL';
CREATE OR REPLACE VIEW document_view AS SELECT f.film_id, f.serial, f.rentals, concat_ws(' / ', f.<title>, <extra>,
		string_agg(a.first_name || ' ' || a.last_name, ', ' ORDER BY actor_id),
		(SELECT string_agg(c.<name>, ', ' ORDER BY category_id)
			FROM film_category AS l JOIN category AS c USING (category_id) WHERE l.film_id = f.film_id)) AS document
	FROM <film> AS f LEFT JOIN <film_actor> USING (film_id) LEFT JOIN <actor> AS a USING (actor_id) GROUP BY f.film_id;
CREATE OR REPLACE VIEW rollup_view AS SELECT c.<name> AS category, f.rentals % 4 AS shelf, count(*) AS films, sum(<extra>) AS extra
	FROM <film> AS f JOIN film_category USING (film_id) JOIN category AS c USING (category_id) GROUP BY 1, 2
SQL

# Return the statements that define the derived tables.
sub derivation
{
	my $settings = "retry_delay => '10 ms', max_retry_delay => '50 ms'";

	return "$views;
		SELECT ruststream.derive('by_view', 'document_view', '{film_id}', $settings);
		SELECT ruststream.derive('rollup', 'rollup_view', '{category, shelf}', $settings);
		CREATE OR REPLACE VIEW total_view AS SELECT shelf, sum(films) AS films, sum(extra) AS extra FROM rollup GROUP BY shelf;
		SELECT ruststream.derive('total', 'total_view', '{shelf}', $settings)";
}

# -------------------------------------------------------------------- the writers

sub random_write
{
	my ($film, $other_film, $actor, $other_actor, $category, $other_category) = map { 1 + int rand $_ } 70, 70, 36, 36,
	  18, 18;
	my $text = "'t" . int(rand 1e6) . "'";
	my $link_actor = "INSERT INTO <film_actor> SELECT film_id, actor_id FROM <film>, <actor>
		WHERE film_id IN ($film, $other_film) AND actor_id IN ($actor, $other_actor) ON CONFLICT DO NOTHING";

	return pick(
		(   "INSERT INTO <film> (film_id, <title>) VALUES ($film, $text) ON CONFLICT (film_id) DO UPDATE SET <title> = $text"
		) x 4,
		("INSERT INTO <actor> VALUES ($actor, $text, 'new') ON CONFLICT (actor_id) DO UPDATE SET last_name = $text") x
		  4,
		(   "INSERT INTO category (category_id, <name>) VALUES ($category, $text) ON CONFLICT (category_id) DO UPDATE SET <name> = $text"
		) x 3,
		(   "INSERT INTO film_category SELECT film_id, category_id FROM <film>, category
			WHERE film_id IN ($film, $other_film) AND category_id = $category ON CONFLICT DO NOTHING") x 3,
		($link_actor) x 3,
		("UPDATE <film> SET rentals = rentals + 1 WHERE film_id = $film") x 2,
		"UPDATE <film> SET film_id = $other_film WHERE film_id = $film",
		"UPDATE <actor> SET actor_id = $other_actor WHERE actor_id = $actor",
		"UPDATE category SET category_id = $other_category WHERE category_id = $category",
		"UPDATE film_category SET film_id = $other_film WHERE film_id = $film",
		"DELETE FROM <film> WHERE film_id = $film",
		"DELETE FROM <actor> WHERE actor_id = $actor",
		"DELETE FROM category WHERE category_id = $category",
		"DELETE FROM film_actor_low WHERE film_id = $film");
}

# Return the steps of a transaction.  "id" names it if it is prepared.
sub random_transaction
{
	my ($id) = @_;
	my $pause = random_pause();
	my @savepoint =
	  ('SAVEPOINT s', random_write(), pick('RELEASE s', 'ROLLBACK TO s', 'ROLLBACK TO s; ' . random_write()));

	return (
		random_pause(),
		'BEGIN ISOLATION LEVEL ' . pick(('READ COMMITTED') x 4, 'REPEATABLE READ', 'SERIALIZABLE'),
		join('; ', random_write(), rand() < 0.4 ? @savepoint : ()),
		@{
			pick((['COMMIT']) x 3,
				["$pause; COMMIT"], ['ROLLBACK'],
				[ "PREPARE TRANSACTION '$id'", $pause, pick('COMMIT', 'COMMIT', 'ROLLBACK') . " PREPARED '$id'" ])
		});
}

# ----------------------------------------------------------------- the migrations

# Return the steps that rename a table or a column, and adapt the function in the same transaction.  A key_query
# that names the table has to be replaced.
sub renaming
{
	my ($what, $statement) = @_;
	my $new = "${what}_$count{rounds}";

	return (
		"$statement TO $new; " . $documents =~ s/<$what>/$new/gr,
		sub { $name{$what} = $new },
		$what eq 'film_actor' ? $deployment : ());
}

sub replacing
{
	my ($table, $column) = @_;
	return "ALTER TABLE $table ADD fresh text; ALTER TABLE $table ALTER fresh TYPE text USING left(md5($column), 6);
		ALTER TABLE $table DROP $column CASCADE; ALTER TABLE $table RENAME fresh TO $column";
}

my $high = 'FOR VALUES FROM (20) TO (MAXVALUE)';

# Each migration returns its steps.  A step is one transaction.  If it drops a view, the remedy for "broken" creates it again.
my %migrations = (
	'rename a table' => sub {
		map { renaming($_, "ALTER TABLE <$_> RENAME") } pick(qw(film actor film_actor));
	},
	'rename a column' => sub {
		renaming(
			@{
				pick(
					[ title => 'ALTER TABLE <film> RENAME <title>' ], [ name => 'ALTER TABLE category RENAME <name>' ])
			});
	},
	'swap two columns' => sub {
		join '; ', map { "ALTER TABLE <actor> RENAME $_" } 'first_name TO x', 'last_name TO first_name',
		  'x TO last_name';
	},
	'replace a column' => sub { replacing(@{ pick([qw(<film> <title>)], [qw(category <name>)]) }) },
	'add a column with a default' =>
	  sub { "ALTER TABLE category DROP <name> CASCADE, ADD <name> text DEFAULT 'd@{[ int rand 1000 ]}'" },
	'rewrite a column' => sub {
		'DROP VIEW IF EXISTS document_view; ALTER TABLE <actor> ALTER last_name TYPE text USING left(md5(last_name), 6)';
	},
	'retype a key' => sub {
		'DROP VIEW IF EXISTS document_view, rollup_view; ALTER TABLE film_category ALTER film_id TYPE '
		  . pick(qw(smallint int bigint));
	},
	'disable the triggers' => sub {
		my $table = pick(qw(<film> <actor> film_actor_low));
		(   "ALTER TABLE $table DISABLE TRIGGER USER",
			"DELETE FROM $table WHERE hashtext($table\::text) % 8 = 0",
			"ALTER TABLE $table ENABLE TRIGGER USER");
	},
	'detach and attach a partition' => sub {
		(   'ALTER TABLE <film_actor> DETACH PARTITION film_actor_high',
			'DELETE FROM film_actor_high WHERE film_id % 3 = 0',
			"ALTER TABLE <film_actor> ATTACH PARTITION film_actor_high $high")
	},
	'drop and create a partition' =>
	  sub { ('DROP TABLE film_actor_high', "CREATE TABLE film_actor_high PARTITION OF <film_actor> $high") },
	'truncate' => sub { 'TRUNCATE ' . pick(qw(film_category film_actor_low film_actor_high <film_actor>)) },
	'replace a table' => sub {
		'LOCK <film>, category, film_category;
		CREATE TABLE fresh (LIKE film_category INCLUDING ALL); INSERT INTO fresh SELECT * FROM film_category WHERE film_id % 4 > 0;
		DROP TABLE film_category CASCADE; ALTER TABLE fresh RENAME TO film_category;
		ALTER TABLE film_category ADD FOREIGN KEY (film_id) REFERENCES <film> ON UPDATE CASCADE ON DELETE CASCADE,
			ADD FOREIGN KEY (category_id) REFERENCES category ON UPDATE CASCADE ON DELETE CASCADE', $deployment;
	},
	'drop and create the functions' => sub { ('DROP FUNCTION index_films, index_film', 'CALL define_functions()') },
	'rename a function' =>
	  sub { ('ALTER FUNCTION index_films RENAME TO old', random_pause(), 'ALTER FUNCTION old RENAME TO index_films') },
	'rename the schema' => sub { ('ALTER SCHEMA app RENAME TO old', random_pause(), 'ALTER SCHEMA old RENAME TO app') },
	'change an owner' =>
	  sub { 'ALTER TABLE ' . pick(qw(<film> <actor> category)) . ' OWNER TO ' . pick(qw(app colleague)) },
	'cluster' => sub { 'VACUUM FULL ' . pick(qw(<film> <film_actor>)) },
	'refresh' => sub {
		map { ("SELECT ruststream.refresh(subscription) FROM ruststream.status", random_pause()) } 1, 2;
	},
	'repeat the deployment' => sub { ($deployment, derivation()) },
	'replace the views' => sub {
		(sub { $name{extra} = pick('', 'f.serial + ', 'length(f.<title>) + ') . $count{rounds} }, $views)
	},
	'remove and add a source' => sub { "SELECT ruststream.unsubscribe('index_films', '<actor>'); $deployment" });

# -------------------------------------------------------------------- the sessions

sub open_sessions
{
	($control, $migrator, @writers) = map { $node->open_session($database, 'app') } 1 .. 22;
	$_->do("SET lock_timeout = '100 ms'") for @writers;
	$killer = $node->open_session($database);
	return;
}

# Close a session without a word to the server, because its process may be busy or gone.
sub close_session
{
	my ($session) = @_;

	$session->{InactiveDestroy} = 1;
	POSIX::close($session->{pg_socket}) if $session->{pg_socket} >= 0;
	return;
}

sub close_sessions
{
	return map { close_session($_) } $control, $migrator, $killer, @writers;
}

# The errors of writers that collide with each other or with a migration.
my $collision = qr/^(?:23...|40001|40P01|55P03|42P01|42703)$/;

# Run scripts in parallel.  A script is a session and its steps, each of which is SQL or a function.  After a
# collision, a writer gives up its transaction, and another session repeats its step.
sub run_scripts
{
	my @scripts = map { { session => $_->[0], steps => [ @$_[ 1 .. $#$_ ] ] } } @_;

	while (@scripts)
	{
		my $sockets = '';

		for my $script (@scripts)
		{
			my ($session, $steps) = @$script{qw(session steps)};

			if ($script->{sql} && $session->pg_ready)
			{
				my $sql = delete $script->{sql};

				if (!eval { $session->pg_result; 1 })
				{
					my $is_writer = grep { $_ == $session } @writers;

					die "$sql: $@" if $session->state !~ ($is_writer ? $collision : qr/^40P01$/);
					$count{collisions}++;
					$is_writer ? (@$steps = 'ROLLBACK') : unshift @$steps, $sql;
				}
			}
			(shift @$steps)->() while !$script->{sql} && ref $steps->[0];
			$session->do(named($script->{sql} = shift @$steps), { pg_async => PG_ASYNC }) if !$script->{sql} && @$steps;
			vec($sockets, $session->{pg_socket}, 1) = 1 if $script->{sql};
		}
		@scripts = grep { $_->{sql} } @scripts;
		!@scripts
		  or select($sockets, undef, undef, $patience)
		  or die 'these statements hang: ', join "\n", map { $_->{sql} } @scripts;
	}
	return;
}

# ---------------------------------------------------------------------- the rounds

# Wait for the results.  Apply a remedy only if wait_for reports the state "broken", so that none hides a silent error.
sub wait_for_documents
{
	for my $attempt (1 .. 10)
	{
		return if eval { ask("CALL ruststream.wait_for(timeout => '$patience s')"); 1 };
		my ($subscription, $reason) = $@ =~ /subscription "([^"]+)" is broken: (.*)/ or die $@;

		die $@ if $reason =~ /deadlock|serialize|concurrently/;
		note "broken: $reason";
		$count{remedies}++;
		eval {
			run_scripts(
				[
					$control,
					$subscription !~ /^index_/ ? derivation()
					: $reason !~ /ruststream\.refresh/ ? $deployment
					: "DELETE FROM @{[ $subscription eq 'index_film' ? 'by_key' : 'by_set' ]} WHERE film_id NOT IN (SELECT film_id FROM <film>);
				SELECT ruststream.refresh('$subscription')"
				]);
			1;
		} and next;

		# refresh does not wait long for the lock with which it restores a trigger.  Follow its hint.
		die $@ if $@ !~ /not always enabled\nHINT: +Repeat the call/;
		run_scripts([ $control, $deployment ]);
	}
	die 'the remedies do not help: ', ask('SELECT subscription, state, explanation FROM ruststream.status');
}

# Return the wrong rows, each with the name of its table, and the rows that have gone back to an earlier state.
sub differences
{
	wait_for_documents();
	my %fresh = (
		(map { $_ => 'TABLE fresh' } qw(by_set by_key)),
		by_view => 'TABLE document_view',
		rollup => 'SELECT * FROM rollup_view WHERE category IS NOT NULL',
		total => 'TABLE total_view');

	return ask(
		'WITH fresh AS (SELECT * FROM documents(ARRAY(SELECT film_id FROM <film>))) ' . join ' UNION ALL ',
		"SELECT 'went back: ' || s::text FROM step_back AS s",
		map {
			(   "SELECT '$_ has ' || r::text FROM (TABLE $_ EXCEPT ALL $fresh{$_}) AS r",
				"SELECT '$_ lacks ' || r::text FROM ($fresh{$_} EXCEPT ALL TABLE $_) AS r")
		} sort keys %fresh);
}

sub writer_scripts
{
	return map { [ $writers[$_], random_transaction("writer $_") ] } @_;
}

# A round returns the wrong rows.  In this one, a transaction commits only after the others' results were checked.
sub round_with_late_commit
{
	my @prepare = rand() < 0.5 ? "PREPARE TRANSACTION 'late'" : ();
	my $is_open;

	run_scripts([ $writers[0], 'BEGIN', random_write(), random_write(), @prepare, sub { $is_open = 1 } ]);
	run_scripts(writer_scripts(1 .. 19));
	my $wrong = differences();
	run_scripts([ $writers[0], @prepare ? "COMMIT PREPARED 'late'" : 'COMMIT' ]) if $is_open;
	return $wrong || differences();
}

# Let a run of index_films or by_view stall between reading and writing, until the step $release.
sub stall
{
	my ($subscription) = @_;

	ask("SELECT pg_advisory_lock(hashtext('$subscription'))");
	ask($subscription eq 'by_view'
		? 'UPDATE <film> SET rentals = rentals + 1'
		: "SELECT ruststream.refresh('index_films', 'SELECT film_id FROM <film>')");
	wait_until($node, "SELECT count(*) > 0 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted", 't', $database);
	return;
}
my $release = 'SELECT pg_advisory_unlock_all()';
sub random_staller { return pick('index_films', 'by_view'); }

# The films change again while a run has their old documents.  A drain then takes all keys that it can get.
sub round_with_stall
{
	my $subscription = random_staller();

	stall($subscription);
	ask('UPDATE <film> SET <title> = left(md5(<title>), 6), rentals = rentals + 1');
	run_scripts(writer_scripts(0 .. 19));
	ask("CALL ruststream.drain('$subscription')");
	ask($release);
	return differences();
}

# Send a signal to a worker that is in a run.  A stalled run ensures that there is one, but may not have written yet.
sub kill_worker
{
	my ($signal) = @_;

	$count{kills} += kill $signal, RuststreamNode::rows_of(
		$killer, "SELECT pid FROM pg_stat_activity WHERE datname = current_database()
		AND (backend_xid IS NOT NULL OR wait_event = 'advisory') AND backend_type = 'ruststream worker' ORDER BY random() LIMIT 1"
	);
	return;
}

sub round_with_kill
{
	my $alter = sprintf "SELECT ruststream.alter_subscription('%s', poll_interval => '%d s')",
	  pick(qw(index_films index_film by_view rollup)), pick(1 .. 3);

	stall(random_staller());
	run_scripts(
		writer_scripts(0 .. 19),
		[ $control, random_pause(), sub { kill_worker('TERM') }, $release ],
		[ $migrator, random_pause(), $alter ]);
	return differences();
}

# SIGKILL restarts the whole server.  A prepared transaction commits afterwards.
sub round_with_crash
{
	my $offset = -s $node->logfile;

	stall(random_staller());
	run_scripts(writer_scripts(0 .. 19));
	ask("BEGIN; UPDATE <film> SET <title> = <title> || '!' WHERE film_id % 9 = 0; PREPARE TRANSACTION 'crash'");
	kill_worker('KILL');
	$node->wait_for_log(qr/ready to accept connections/, $offset);
	close_sessions();
	open_sessions();
	my $wrong = differences();
	ask("COMMIT PREPARED 'crash'");
	return $wrong || differences();
}

# Runs have to back off from locks on their results, and to transactions that do runs themselves.
sub round_with_locks
{
	my @tables = qw(by_set by_key by_view rollup);
	my @locking = map {
		[
			$writers[$_], 'BEGIN', 'SELECT FROM ' . pick(@tables) . ' FOR UPDATE',
			random_pause(), random_write(), 'COMMIT'
		]
	} 0, 1;
	my @running = map {
		[
			$writers[$_], random_pause(), 'BEGIN', random_write(),
			'SELECT ruststream.run_pending()', random_write(), pick(qw(COMMIT ROLLBACK))
		]
	} 2, 3;

	run_scripts(@locking, @running, writer_scripts(4 .. 19));
	return differences();
}

sub round_with_migration
{
	my ($migration) = @_;

	run_scripts(writer_scripts(0 .. 19), [ $migrator, random_pause(), $migrations{$migration}->() ]);
	return differences();
}

# Return the rounds of a cycle, each with its name.  Only the long run has all migrations.
sub cycle
{
	my @migrations = shuffle sort keys %migrations;

	splice @migrations, 2 unless long_run();
	return shuffle(
		(   map {
				my $name = $_;
				[ $name, sub { round_with_migration($name) } ]
			} @migrations),
		(   [ 'a late commit', \&round_with_late_commit ],
			[ 'a kill', \&round_with_kill ],
			[ 'a stall', \&round_with_stall ],
			[ 'locks', \&round_with_locks ]) x (long_run() ? 3 : 1),
		([ 'a crash', \&round_with_crash ]) x long_run());
}

sub install
{
	$node->safe_psql('postgres', "CREATE DATABASE $database OWNER app");
	$node->safe_psql($database, 'CREATE EXTENSION ruststream_derive CASCADE');
	$node->safe_psql(
		$database,
		join(";\n",
			'CREATE SCHEMA app; GRANT ALL ON SCHEMA app TO colleague',
			slurp_file("$FindBin::RealBin/change_model.sql"),
			map { named($_) } $documents,
			$deployment, derivation()),
		extra_params => [ -U => 'app' ]);
	open_sessions();
	return;
}

sub configure
{
	$killer->do($_) for "ALTER SYSTEM $_[0]", 'SELECT pg_reload_conf()';
	return;
}

# Vary the paths of the next round.  With a low limit, changes are large, and a refresh has many ranges.
sub vary_runs
{
	configure(pick('RESET ruststream_derive.key_limit', map { "SET ruststream_derive.key_limit = $_" } 4, 15));
	return;
}

# Return true if one of many rounds of writes ends with such a wrong row.
sub writes_cause
{
	my ($wrong) = @_;
	return any { run_scripts(writer_scripts(0 .. 19)); differences() =~ $wrong } 1 .. 100;
}

srand $seed;
install();
my ($end, $round, $wrong) = (time + ($ENV{MODEL_SECONDS} // 0), 'the backfill', differences());

do
{
	for (cycle())
	{
		last if $wrong;
		note 'round ', ++$count{rounds}, ': ', $round = $_->[0];
		vary_runs();
		$wrong = eval { $_->[1]->() } // $@;
	}
} until $wrong || time >= $end;
is($wrong, '', "the results are right after each round, and no row has gone back")
  or diag "MODEL_SEED=$seed, round $count{rounds}: $round";
note join ', ', map { "$count{$_} $_" } sort keys %count;

if (!$wrong)
{
	configure($_) for 'RESET ruststream_derive.key_limit', 'SET ruststream.defect = record_no_old_row';
	ok(writes_cause(qr/^by_set has/m), 'without the old versions of rows, a document becomes wrong');
	ok(writes_cause(qr/^(by_view|rollup) has/m), 'and so does a derived row');
}
close_sessions();

done_testing();
