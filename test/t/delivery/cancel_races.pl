# Race ruststream.cancel against deliveries, in each form and both editions.  Each task must end with either one effect
# or one committed cancel.  No delivery may fail, and no other task may lose an attempt.
#
# SEED repeats the tasks and the choices of a run, but not its timing.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run;
use List::Util qw(any);
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $seed = $ENV{SEED} // int rand 1_000_000;
srand $seed;
note "SEED=$seed";

my $tasks = 60;
my $node = new_node('cancel_races', conf => "log_statement = none\njit = off");
need_failpoints($node);
$ENV{PGOPTIONS} = "-c statement_timeout=${PostgreSQL::Test::Utils::timeout_default}s";

my $schema = <<'SQL';
CREATE TABLE effect (id bigint, attempt int);
CREATE TABLE tried (id bigint, is_cancelled boolean);
-- Other sessions see this before the handler commits.
CREATE SEQUENCE running;

CREATE FUNCTION work(seconds jsonb, d ruststream.delivery) RETURNS void LANGUAGE sql AS $$
	INSERT INTO effect VALUES (d.id::bigint, d.attempt);
	SELECT setval('running', d.id::bigint), pg_sleep(seconds::float);
$$;

-- Aim at the running task and its neighbours, and roll back some of the cancels.
CREATE PROCEDURE cancel_tasks() LANGUAGE plpgsql AS $$
DECLARE
	target bigint;
	is_cancelled boolean;
BEGIN
	WHILE EXISTS (SELECT FROM jobs WHERE processed_at IS NULL) LOOP
		PERFORM pg_sleep(random() * 0.02);
		target := (SELECT last_value FROM running) + round(random() ^ 4 * 12 - random() * 0.7);
		CONTINUE WHEN target % 3 = 0; -- these tasks are bystanders
		is_cancelled := ruststream.cancel('jobs', target);
		PERFORM pg_sleep(random() * 0.005);
		IF random() < 0.2 THEN
			ROLLBACK;
			is_cancelled := false;
		END IF;
		INSERT INTO tried VALUES (target, is_cancelled);
		COMMIT;
	END LOOP;
END $$;

-- After a cancel that was rolled back, a task may keep the lease of its interrupted delivery.
CREATE PROCEDURE deliver() LANGUAGE plpgsql AS $$
BEGIN
	WHILE EXISTS (SELECT FROM jobs WHERE processed_at IS NULL) LOOP
		CALL ruststream.drain('jobs');
		PERFORM pg_sleep(0.02);
	END LOOP;
END $$;
GRANT ALL ON tried, running TO outsider;
SQL

# The arguments of create_queue and of subscribe.
my %forms = (
	'row lock' => [ "'row_lock'", '' ],
	'shared commits' => [ "'row_lock'", ", deliveries_per_commit => 4, max_commit_wait => '1 s'" ],
	'lease' => [ "'lease'", '' ],
	'advisory lock' => [ "'advisory_lock', lock_key => '{id}'", '' ]);

# Let two sessions deliver while one cancels.  Return the numbers of wrong tasks and of failures, unless no
# cancel has won.  Then try again.
sub race
{
	my ($database, $form, $retention, $role, $tries) = @_;
	my ($queue, $subscription) = @{ $forms{$form} };
	my $payloads = join ', ', map { sprintf "('%.4f')", rand()**3 * 0.04 } 1 .. $tasks;

	$node->safe_psql($database, <<"SQL");
SET client_min_messages = error;
DROP TABLE IF EXISTS jobs;
TRUNCATE effect, tried;
SELECT setval('running', 1), ruststream.create_queue('jobs', $queue, retention => '$retention');
SELECT ruststream.subscribe('jobs', 'jobs', 'work', workers => 0 $subscription);
GRANT ALL ON jobs TO outsider;
INSERT INTO jobs (payload) VALUES $payloads;
SQL
	my @sessions = map {
		IPC::Run::start(
			[ qw(psql -Xq -v ON_ERROR_STOP=1 -o /dev/null), $node->connstr($database), map { ('-c', $_) } @$_ ])
	  } ['CALL deliver()'], ['CALL deliver()'],
	  [ "SET ROLE $role; SELECT setseed(@{[ rand ]})", 'CALL cancel_tasks()' ];
	$_->finish or die "$database, $form: a session has failed (SEED=$seed)" for @sessions;

	if ($node->safe_psql($database, 'SELECT bool_or(is_cancelled) FROM tried') ne 't')
	{
		die "$database, $form: no cancel succeeds" if ++$tries == 20;
		return race($database, $form, $retention, $role, $tries);
	}
	return $node->safe_psql($database, <<"SQL");
SELECT count(*) FILTER (WHERE effects + cancels <> 1) || ' wrong, '
	|| count(*) FILTER (WHERE (outcome = 'cancelled') <> (cancels = 1)) || ' mislabelled, '
	|| (SELECT count(*) FROM effect WHERE attempt > 1 AND id NOT IN (SELECT id FROM tried)) || ' charged, '
	|| (SELECT count(*) FROM ruststream.failure) || ' failed'
FROM generate_series(1, $tasks) AS n LEFT JOIN jobs ON id = n,
	LATERAL (SELECT count(*) AS effects FROM effect WHERE id = n) AS e,
	LATERAL (SELECT count(*) AS cancels FROM tried WHERE id = n AND is_cancelled) AS c
SQL
}

$node->safe_psql('postgres', $_) for 'CREATE ROLE outsider', 'CREATE DATABASE plain TEMPLATE template0';
$node->safe_psql('plain', slurp_file(plain_script()));
$node->safe_psql($_, $schema) for qw(postgres plain);

# The outsider may cancel tasks, but it cannot interrupt their handlers.
for (
	[ 'the extension', 'postgres', 'NONE' ],
	[ 'without interrupts', 'postgres', 'outsider' ],
	[ 'the plain edition', 'plain', 'NONE' ])
{
	my ($name, $database, $role) = @$_;

	for my $form (sort keys %forms)
	{
		is( race($database, $form, $_, $role),
			'0 wrong, 0 mislabelled, 0 charged, 0 failed',
			"$name, $form, retention $_")
		  or diag "SEED=$seed"
		  for '1 day', '0';
	}
}

sub finds_defect
{
	my ($database, $role) = @_;

	return any { race($database, 'advisory lock', '1 day', $role) !~ /^0 wrong/ } 1 .. 5;
}

# Plant the same defect in both editions: accept an ack that finds its row cancelled.
$node->safe_psql('postgres', q{ALTER DATABASE postgres SET ruststream.defect = 'ack_after_cancel'});
ok(finds_defect('postgres', 'outsider'), 'the test finds a defect of the extension');
$node->safe_psql('plain', <<'SQL');
SELECT replace(pg_get_functiondef('ruststream_internal.settle'::regproc), 'queue.lock_key IS NOT NULL', 'false') \gexec
SQL
ok(finds_defect('plain', 'NONE'), 'it finds a defect of the plain edition');

done_testing();
