# kill -9 at each point of a delivery, and several processes on one queue, on a private MariaDB server.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(start finish has_ended eventually long_run);
use MysqlTest;
use POSIX ();
use Test::More;

my %POINTS = (
	row_lock => [qw(after_claim after_handler after_settle before_commit after_commit)],
	lease =>
	  [qw(after_claim after_claim_commit after_begin_delivery after_handler after_settle before_commit after_commit)],
	advisory_lock => [
		qw(after_lock after_take after_begin_delivery after_handler after_settle before_commit after_commit after_unlock)
	],);

# The expected state after a crash at each point: whether the handler's write is committed, and the attempt counted.
my %COMMITTED = map { $_ => 1 } qw(after_commit after_unlock);
my %UNCOUNTED = map { $_ => 1 } qw(after_claim after_lock);

for my $form (sort keys %POINTS)
{
	new_queue($form);
	subscribe($EFFECT);
	for my $point (@{ $POINTS{$form} })
	{
		sql("DELETE FROM jobs; DELETE FROM effect; INSERT INTO jobs (payload) VALUES ('x')");
		my ($code) = finish(start({ RUSTSTREAM_FAILPOINT => $point }, 'work', $url, '--drain'));
		is($code, -9, "$form: killed $point");
		$server->wait_until_alone;
		is(sql($LEFT), $COMMITTED{$point} ? '01' : '10', '.. either the row or its effect exists');
		is( sql('SELECT COALESCE(attempt, 1) FROM jobs'),
			$COMMITTED{$point} ? '' : $form eq 'row_lock' || $UNCOUNTED{$point} ? 1 : 2,
			'.. the attempt');
		sql("UPDATE jobs SET locked_until = '2000-01-01' WHERE locked_until IS NOT NULL");
		work();
		is(sql($LEFT), '01', '.. delivered once in the end');
	}
}

# Crashes during a settlement after a rollback.
for my $form (sort keys %POINTS)
{
	new_queue($form);
	subscribe("$EFFECT; SET \@ruststream_outcome = 'discard'");
	for my $point ($form eq 'row_lock' ? () : 'after_rollback', qw(after_settle before_commit))
	{
		sql("DELETE FROM jobs; INSERT INTO jobs (payload) VALUES ('x')");
		is((finish(start({ RUSTSTREAM_FAILPOINT => $point }, 'work', $url, '--drain')))[0],
			-9, "$form: a discard killed $point");
		$server->wait_until_alone;
		is(sql($LEFT), '10', '.. leaves the row and no effect');
	}
}

# Several processes share a queue.  At each point one of them is killed.
for my $form (long_run() ? sort keys %POINTS : ())
{
	my $rows = 0;
	new_queue($form);
	subscribe($EFFECT, qw(--lease 1s --workers 2 --poll-interval 50ms));
	my @workers = map { start({}, 'work', $url) } 1 .. 2;
	for my $point (@{ $POINTS{$form} })
	{
		my $victim = start({ RUSTSTREAM_FAILPOINT => "$point:5" }, 'work', $url);

		# Keep publishing, because the others also take rows.
		eventually
		{
			$rows += 10, sql('INSERT INTO jobs (payload) SELECT seq FROM seq_1_to_10')
			  if sql('SELECT COUNT(*) FROM jobs') < 30;
			has_ended($victim);
		};
		my ($code) = finish($victim);
		is($code, -9, "$form, with other workers: killed $point");
	}
	ok(wait_for('SELECT COUNT(*) FROM jobs', 0), "$form: several processes empty a queue, though others are killed");
	is(sql('SELECT COUNT(*), COUNT(DISTINCT id) FROM effect'), "$rows $rows", '.. and each row has its effect once');
	kill 'TERM', map { $_->{pid} } @workers;
	is((finish($_))[0], 0, '.. and exits cleanly') for @workers;
}

new_queue('advisory_lock');
subscribe($EFFECT, qw(--transactional off));
sql("INSERT INTO jobs (payload) VALUES ('a')");
my $stopped = start({ RUSTSTREAM_FAILPOINT => 'before_commit:1:stop' }, 'work', $url, '--drain');
waitpid($stopped->{pid}, POSIX::WUNTRACED());
sql('KILL ' . sql("SELECT IS_USED_LOCK('app.key-1')"));
wait_for("SELECT IS_FREE_LOCK('app.key-1')", 1);
kill 'CONT', $stopped->{pid};
finish($stopped);
is(sql('SELECT COUNT(*), (SELECT COUNT(*) FROM jobs) FROM effect') =~ tr/\t|/ /r,
	'1 0', 'finished work is not repeated if the session ends before the commit');

done_testing();
