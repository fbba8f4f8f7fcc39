# Workers that share a search take the same tasks as a model, while the queue changes at random.
#
# Each handler waits for a lock of its task, which this test holds.  So the workers stand still while the test changes
# the queue.  It then lets one task finish, and compares the task that starts next with the model's first one.
# SEED chooses the changes.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use DBD::Pg qw(:async);
use List::Util qw(any);
use RuststreamSql;
use RuststreamTest;
use Test::More;
use Time::HiRes qw(sleep time);

my $node = new_node('shared_search_model', conf => "autovacuum = off\nlog_statement = none");
need_failpoints($node);

my $seed = $ENV{SEED} // 1;
my $workers = 3;
my $backlog = 90;    # more than a list holds
my ($session, $migration) = map { $node->open_session('postgres') } 1 .. 2;

# The contract's bounds for the wait of an urgent task, and of a late commit.
my ($urgent_wait, $late_wait) = (0.01, 0.25);

# The model.  Each waiting task has a priority and a due time.  The task of a killed worker can come back at any time.
my (%waiting, %running, %killed, %expected, $last_id, $clock);

ask_uses(\$session);
ask(<<'SQL');
CREATE TABLE handled (id bigint, version int);
CREATE FUNCTION due(number int) RETURNS timestamptz RETURN timestamptz '2020-01-01 UTC' + number * interval '1 s';
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	PERFORM pg_advisory_xact_lock_shared(1, (task ->> 'id')::int);
	INSERT INTO handled VALUES ((task ->> 'id')::int, (task ->> 'version')::int);
END $$;
CREATE VIEW running AS
SELECT objid::int AS id, pid FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 AND NOT granted
SQL

sub pick { my @choices = @_; return $choices[ rand @choices ]; }

sub in_order
{
	my @ids = sort { $waiting{$a}[0] <=> $waiting{$b}[0] || $waiting{$a}[1] <=> $waiting{$b}[1] || $a <=> $b }
	  keys %waiting;
	return @ids;
}

sub pick_soon { return pick((in_order())[ 0 .. 2 ]); }

sub pick_running
{
	return pick(sort { $a <=> $b } keys %running);
}

sub wait_while
{
	my ($condition) = @_;
	my $deadline = time + $PostgreSQL::Test::Utils::timeout_default;

	while ($condition->())
	{
		time < $deadline or die "the workers are stuck\n";
		sleep 0.001;
	}
	return;
}

sub insert
{
	my ($count, $group, $priority, $due) = @_;
	my $first = $last_id + 1;

	$last_id += $count;
	ask(<<"SQL");
SELECT pg_advisory_lock(1, i) FROM generate_series($first, $last_id) AS i;
INSERT INTO job (id, group_name, priority, retry_after, payload) OVERRIDING SYSTEM VALUE
SELECT i, '$group', $priority, due($due), jsonb_build_object('id', i, 'version', 0)
FROM generate_series($first, $last_id) AS i
SQL
	return if $group ne 'ours';
	($waiting{$_}, $expected{$_}) = ([ $priority, $due ], 0) foreach $first .. $last_id;
	return;
}

sub refill
{
	insert(10, 'ours', 0, ++$clock) while keys %waiting < $backlog;
	return;
}

sub forget
{
	my (@ids) = @_;

	delete @waiting{@ids};
	delete @expected{@ids};
	return;
}

# Wait until each worker waits in a handler again.  Die unless the workers have started the model's first tasks.
sub compare
{
	my @now;

	wait_while(sub { (@now = split /\n/x, ask('SELECT id FROM running')) < $workers });
	my @started = sort { $a <=> $b } grep { !$running{$_} && !$killed{$_} } @now;
	my @first = sort { $a <=> $b } (in_order())[ 0 .. $#started ];

	"@started" eq "@first" or die "the workers have started (@started) instead of (@first)\n";
	delete @waiting{@started};
	%running = map { $_ => 1 } @now;
	return;
}

sub release
{
	my (@ids) = @_;

	sleep $urgent_wait if any { $_->[0] < 0 } values %waiting;
	ask("SELECT pg_advisory_unlock(1, $_)") foreach @ids;
	return;
}

sub finish_one
{
	release(pick_running());
	return compare();
}

sub finish_each
{
	foreach my $id (sort { $a <=> $b } keys %running)
	{
		release($id);
		compare();
	}
	return;
}

# Run a command that locks the whole queue.  It may have to wait for the running tasks.
sub migrate
{
	my ($command) = @_;
	my $waits = "SELECT cardinality(pg_blocking_pids($migration->{pg_pid})) > 0";

	$migration->do($command, { pg_async => PG_ASYNC });
	wait_while(sub { !$migration->pg_ready && ask($waits) eq 'f' });
	release(keys %running);
	$migration->pg_result;
	return;
}

my %change = (
	'a cancel of a running task' => sub { stop_one('cancel') },
	'a kill' => sub { stop_one('kill') },
	'a truncation' => \&truncate_queue,
	'an urgent task' => sub { insert(1 + int rand 3, 'ours', -1, ++$clock) },
	'a late commit' => sub {
		insert(pick(1, 2, 70), 'ours', 0, $waiting{ pick_soon() }[1] - 1);
		sleep $late_wait;
	},
	'a new payload' => sub {
		my $id = (in_order())[0];

		$expected{$id}++;
		ask("UPDATE job SET payload = jsonb_set(payload, '{version}', '$expected{$id}') WHERE id = $id");
	},
	'a new position' => sub {
		my $id = pick_soon();

		$waiting{$id} = [ pick(-1, 0), ++$clock ];
		ask("UPDATE job SET priority = $waiting{$id}[0], retry_after = due($clock) WHERE id = $id");
	},
	'another group' => sub {
		my $id = pick_soon();

		ask("UPDATE job SET group_name = 'other' WHERE id = $id");
		forget($id);
	},
	'a cancel' => sub {
		my $id = pick_soon();

		ask("SELECT ruststream.cancel('job', $id)");
		forget($id);
	},

	# The running handlers keep VACUUM from removing the rows, and so do the snapshots of their successors.
	'reused TIDs' => sub {
		my @ids = (in_order())[ 2 * $workers .. 2 * $workers + 19 ];

		ask('DELETE FROM job WHERE id IN (' . join(', ', @ids) . ')');
		forget(@ids);
		finish_each() foreach 1 .. 2;
		ask('VACUUM (INDEX_CLEANUP) job');
		insert(150, 'other', 0, 0);

		# After a VACUUM, each worker loads the queue again, and uses the list only for its second claim.
		finish_each() foreach 1 .. 2;
	},
	'a vacuum that moves the rows' => sub { rewrite('VACUUM FULL job') },
	'a new type' => sub {
		my $type = ask('SELECT pg_typeof(priority) FROM job LIMIT 1') eq 'bigint' ? 'smallint' : 'bigint';

		rewrite("ALTER TABLE job ALTER priority TYPE $type");
	});

sub rewrite
{
	my ($command) = @_;

	migrate($command);
	return compare();
}

# A running task may commit before the TRUNCATE, or be lost with its row.
sub truncate_queue
{
	my @unknown = (keys %running, keys %killed);

	migrate('TRUNCATE job');
	forget(keys %waiting, @unknown);
	insert($backlog, 'ours', 0, ++$clock);
	compare();
	return ask('DELETE FROM handled WHERE id IN (' . join(', ', @unknown) . ')');
}

sub stop_one
{
	my ($how) = @_;
	my $id = pick_running();
	my $pid = ask("SELECT pid FROM running WHERE id = $id");

	if ($how eq 'kill')
	{
		$killed{$id} = 1;
		ask("SELECT pg_terminate_backend($pid, 60000)");
	}
	else
	{
		ask("SELECT ruststream.cancel('job', $id)");
		forget($id);
		wait_while(sub { ask("SELECT count(*) FROM running WHERE id = $id") });
	}
	return compare();
}

sub play
{
	my ($form, @changes) = @_;
	my $key = $form eq 'advisory_lock' ? q{, lock_key => 'job-{id}'} : '';

	(%waiting, %running, %killed, %expected) = ();
	($last_id, $clock) = (0, 0);
	ask("SELECT ruststream.create_queue('job', form => '$form', groups => true$key); TRUNCATE handled");
	refill();
	ask("SELECT ruststream.subscribe('job', 'job', 'handle', group_name => 'ours', workers => $workers)");
	compare();
	foreach my $name (@changes)
	{
		note $name;
		refill();
		finish_one() foreach 1 .. 2;
		$change{$name}->();
		finish_one() foreach 0 .. rand 4;
	}
	return;
}

sub clean_up
{
	ask(q{SELECT ruststream.unsubscribe('job'); SELECT pg_advisory_unlock_all()});
	ask(q{SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE backend_type = 'ruststream worker'});
	ask('DROP TABLE job');
	return;
}

foreach my $form (qw(row_lock lease advisory_lock))
{
	srand $seed;
	my @changes = map { $_->[1] } sort { $a->[0] <=> $b->[0] } map { [ rand, $_ ] } (sort keys %change) x 2;

	ok(eval { play($form, @changes); 1 }, "$form: the workers start the same tasks as the model")
	  or diag "seed $seed: $@";

	# The leases of killed workers would last long.
	ask('UPDATE job SET locked_until = now() WHERE locked_until IS NOT NULL AND id IN ('
		  . join(', ', 0, grep { !$running{$_} } keys %killed) . ')')
	  if $form eq 'lease';
	ask('SELECT pg_advisory_unlock_all()');
	wait_until($node, q{SELECT count(*) = 0 FROM job WHERE group_name = 'ours' AND processed_at IS NULL});
	is( ask(q{SELECT string_agg(id || ':' || version, ' ' ORDER BY id) FROM handled}),
		join(' ', map { "$_:$expected{$_}" } sort { $a <=> $b } keys %expected),
		"$form: each task commits once, with its last payload");
	clean_up();
}

foreach ([ trust_listed_tid => 'reused TIDs' ], [ skip_changed_row => ('a new payload') x 10 ])
{
	my ($defect, @changes) = @$_;

	srand $seed;
	ask("ALTER DATABASE postgres SET ruststream.defect = $defect");
	like(eval { play('row_lock', @changes); 'nothing' } // $@, qr/instead \s of/x,
		"the model finds the defect $defect");
	clean_up();
}

done_testing();
