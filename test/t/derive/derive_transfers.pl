# Transfer money between accounts whose balances sum to zero, and read the derived tables meanwhile.  A table with
# "consistent" never shows another sum, whether transactions are large, workers are killed, runs back off, or it is
# refreshed.  The other tables split the same work in various ways.  All must equal their views after each round.
#
# MODEL_SEED repeats the statements of an earlier run, but their timing varies.  MODEL_ROUNDS sets the number of rounds.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use List::Util qw(any shuffle);
use RuststreamSql;
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{MODEL_SEED} || 1 + int rand 1e9;
srand $seed;
note "MODEL_SEED=$seed";

my $node = new_node('derive_transfers', keep_sessions => 0, views => 1, conf => <<'CONF');
ruststream.max_workers = 4
ruststream.crash_restart_delay = 0
restart_after_crash = on
deadlock_timeout = 20ms
log_statement = none
client_min_messages = error
jit = off
cpu_tuple_cost = 1 # so that a refresh of these small tables goes through ranges
CONF
need_failpoints($node);
my $session = $node->open_session('postgres');

ask_uses(\$session);

sub pick { return $_[ rand @_ ]; }

sub configure
{
	ask($_) for "ALTER SYSTEM SET $_[0]", 'SELECT pg_reload_conf()';
	return;
}

ask(<<'SQL');
CREATE TABLE branch (id int PRIMARY KEY, region int);
CREATE TABLE account (id int PRIMARY KEY, branch_id int, balance int, version int DEFAULT 0);
CREATE INDEX ON account (branch_id);
INSERT INTO branch SELECT i, i % 3 FROM generate_series(0, 9) AS i;
INSERT INTO account SELECT i, i % 10, i % 2 * 2 - 1 FROM generate_series(1, 1000) AS i;
ANALYZE branch, account;

CREATE VIEW balances AS SELECT a.id, b.region, a.balance, a.version FROM account AS a JOIN branch AS b ON b.id = a.branch_id;
CREATE VIEW regions AS SELECT region, id % 4 AS class, sum(balance) AS balance FROM balances GROUP BY 1, 2;
-- A change of an account leads only to a part of this key.
CREATE VIEW richest AS SELECT b.id AS branch_id, a.id, b.region, a.balance FROM branch AS b,
	LATERAL (SELECT * FROM account WHERE branch_id = b.id ORDER BY balance DESC, id LIMIT 2) AS a
	UNION ALL SELECT id, 0, region, 0 FROM branch;

CREATE TABLE mistake (what text);
CREATE FUNCTION note_step_back() RETURNS trigger LANGUAGE plpgsql AS
$$ BEGIN INSERT INTO mistake VALUES (format('%s went back from %s to %s', TG_TABLE_NAME, OLD, NEW)); RETURN NULL; END $$;

CREATE PROCEDURE transfer(giver int, taker int, amount int) LANGUAGE sql AS $$
	UPDATE account SET balance = balance - amount, version = version + 1 WHERE id = giver;
	UPDATE account SET balance = balance + amount, version = version + 1 WHERE id = taker;
$$;
SQL

# The view, the key and the setting of each target.
my %targets = (
	consistent_balances => [ 'balances', 'id', 'consistent => true' ],
	consistent_regions => [ 'regions', 'region, class', 'consistent => true' ],
	split_balances => [ 'balances', 'id', 'consistent => false' ],
	split_richest => [ 'richest', 'branch_id, id', 'consistent => false' ]);
my @targets = sort keys %targets;

for (@targets)
{
	my ($view, $key, $setting) = @{ $targets{$_} };

	ask("SELECT ruststream.derive('$_', '$view', '{$key}', $setting, retry_delay => '10 ms', max_retry_delay => '50 ms')"
	);
	ask("CREATE TRIGGER step_back AFTER UPDATE ON $_ FOR EACH ROW WHEN (NEW.version < OLD.version) EXECUTE FUNCTION note_step_back()"
	) if $view eq 'balances';
}

# -------------------------------------------------------------------- the sessions

my $read = join '; ',
  map { "INSERT INTO mistake SELECT '$_ had the sum ' || sum(balance) FROM $_ HAVING sum(balance) <> 0" }
  grep { /^consistent/ } @targets;

# Most transfers are between a few accounts, so that the next one often changes an account that a run has taken.
sub transfer
{
	return sprintf 'CALL transfer(%d, %d, %d)', (map { 1 + int rand pick(8, 8, 1000) } 1, 2), 1 + rand 1000;
}

# The condition for a worker that is in a run.
my $is_running = "backend_type = 'ruststream worker' AND backend_xid IS NOT NULL";

# Each of these returns a transaction that happens once per round.
my @events = (
	(   map {
			my $pairs = $_;
			sub {
				"UPDATE account SET balance = balance + (id % 2 * 2 - 1) * @{[ 1 + int rand 9 ]}, version = version + 1 WHERE id > 1000 - 2 * $pairs";
			}
		} 60,
		495),
	sub { sprintf 'UPDATE branch SET region = %d WHERE id = %d', rand 4, rand 10 },
	sub { sprintf 'UPDATE account SET branch_id = %d WHERE id = %d', rand 10, 1 + rand 8 },
	(sub { "SELECT ruststream.refresh('@{[ pick(@targets) ]}')" }) x 2,
	(   sub {
			"SELECT pg_terminate_backend(pid) FROM (SELECT pid FROM pg_stat_activity WHERE $is_running ORDER BY random() LIMIT 1) AS w";
		}) x 2,
	sub {
		join '; ', 'BEGIN', "SELECT FROM (TABLE @{[ pick(@targets) ]} ORDER BY 1 LIMIT 4 FOR UPDATE) AS r", transfer(),
		  'SELECT pg_sleep(0.02)', 'COMMIT';
	},
	sub {
		join '; ', 'BEGIN', transfer(), "SELECT ruststream.run_pending('@{[ pick(@targets) ]}')", transfer(),
		  pick(qw(COMMIT ROLLBACK));
	});

# Let three sessions make transfers and these transactions, and read the sums after each.  pgbench
# rolls back the loser of a deadlock, and goes on with the next transaction.
sub write_concurrently
{
	my @transactions = shuffle @_, map { transfer() } 1 .. 60;
	my $output;
	my $steps = int((@transactions + 2) / 3);
	my $script =
		"\\set number 3 * :step + :client_id\n\\set step :step + 1\n"
	  . join('', map { "\\if :number = $_\n" . $transactions[$_] =~ s/; /;\n/gr . ";\n\\endif\n" } 0 .. $#transactions)
	  . "\\sleep 2 ms\n"
	  . $read =~ s/; /;\n/gr;

	IPC::Run::run([ qw(pgbench -n -c 3 -D step=0 -f - -t), $steps, $node->connstr('postgres') ],
		'<', \$script, '>&', \$output)
	  or die "pgbench has failed:\n$output";
	return;
}

# ---------------------------------------------------------------------- the rounds

# Wait for the workers, and return the mistakes and the rows that differ.
sub mistakes
{
	ask($read);
	ask("CALL ruststream.wait_for(timeout => '$PostgreSQL::Test::Utils::timeout_default s')");
	return ask(
		join ' UNION ALL ',
		'TABLE mistake',
		map {
			(   "SELECT '$_ has ' || r::text FROM (TABLE $_ EXCEPT ALL TABLE $targets{$_}[0]) AS r",
				"SELECT '$_ lacks ' || r::text FROM (TABLE $targets{$_}[0] EXCEPT ALL TABLE $_) AS r")
		} @targets);
}

# SIGKILL restarts the whole server.  It hits the run for this change of account 999, after the run has written its rows.
sub crash
{
	my ($change) = @_;
	my $offset = -s $node->logfile;
	my $holder = $node->open_session('postgres');
	my $waiting = "FROM pg_stat_activity WHERE $is_running AND wait_event = 'advisory'";

	ask(q{CREATE OR REPLACE FUNCTION stall() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
		'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
		CREATE OR REPLACE TRIGGER stall AFTER UPDATE ON consistent_balances FOR EACH ROW WHEN (NEW.id = 999) EXECUTE FUNCTION stall()}
	);
	$holder->do('SELECT pg_advisory_lock(1)');
	ask($change);
	wait_until($node, "SELECT count(*) $waiting", 1);
	ask($read);
	kill 'KILL', ask("SELECT pid $waiting");
	$node->wait_for_log(qr/ready to accept connections/, $offset);
	$session = $node->open_session('postgres');
	return;
}

my $wrong = mistakes();
like(
	ask("SELECT note FROM ruststream.sources WHERE subscription = 'split_richest' AND source = 'account'::regclass"),
	qr/^A change determines only a part of the key/,
	'one table has partial keys');
for my $round (1 .. $ENV{MODEL_ROUNDS} // (long_run() ? 10 : 2))
{
	last if $wrong;
	# With a low limit, these changes are large, and a refresh has many ranges.
	configure('ruststream_derive.key_limit = ' . ($round % 2 ? 40 : pick(10, 150, 100000)));
	write_concurrently(map { $_->() } @events);
	$wrong = mistakes();
	next if $wrong || $round % 5 != 2;
	crash(
		$round % 2
		? 'UPDATE account SET balance = balance + id % 2 * 2 - 1, version = version + 1'
		: 'CALL transfer(1, 999, 1)');
	$wrong = mistakes();
}
is($wrong, '', 'with consistent, the sum is always zero, and all targets equal their views after each round')
  or diag "MODEL_SEED=$seed";

# The defect shows only in a run of few keys.  On a slow machine, cooldowns would make the runs large.
ask(q{SELECT ruststream.derive('consistent_balances', 'balances', '{id}', consistent => true, target_lag => '0')});
configure('ruststream_derive.key_limit = DEFAULT');
configure('ruststream.defect = write_in_new_snapshot');
ok( (any { write_concurrently(); ask('TABLE mistake') =~ /^consistent_\w+ had the sum/m } 1 .. 100),
	'if a run writes in a later snapshot than the one in which it has read the log, a reader sees another sum');

done_testing();
