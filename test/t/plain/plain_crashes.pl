# In the plain SQL edition, a handler that crashes the server must not do so for ever, and must not stop other tasks.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use RuststreamTest;
use PostgreSQL::Test::Utils;
use Test::More;

my $node = new_node('plain_crashes', preload => 0, extension => 0, conf => 'restart_after_crash = on');

sub sql { return $node->safe_psql('postgres', $_[0]); }

sql(slurp_file(plain_script()));
sql(<<'SQL');
CREATE TABLE handled (task int);
CREATE TABLE is_broken AS SELECT true;
CREATE FUNCTION crash() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
	EXECUTE format('COPY (SELECT) TO PROGRAM ''kill -9 %s''', pg_backend_pid());
END $$;
CREATE FUNCTION handle(task jsonb) RETURNS void LANGUAGE sql AS $$
SELECT crash() FROM is_broken WHERE task = '2';
INSERT INTO handled VALUES (task::int);
$$;
SQL

# Deliver until a condition holds, and return the number of crashes.  Give up after ten.
sub crashes_until
{
	my ($subscription, $condition) = @_;
	my $crashes = 0;

	while ($crashes < 10 && sql("SELECT $condition") ne 't')
	{
		my $log_start = -s $node->logfile;
		my (undef, undef, $errors) =
		  $node->psql('postgres', "CALL ruststream.work('0.1 s', '$subscription')", on_error_stop => 0);

		next if $errors !~ /connection/;
		$crashes++;
		$node->wait_for_log(qr/ready to accept connections/, $log_start);
	}
	return $crashes;
}

for my $case (map { ([ $_, 0 ], [ $_, 1 ]) } qw(row_lock lease advisory_lock))
{
	my ($form, $is_batch) = @$case;
	my $name = $is_batch ? "${form}_batch" : $form;
	my $key = $form eq 'advisory_lock' ? ", lock_key => '$name-{id}'" : '';
	my $handler = $is_batch ? "'$name', batch_size => 3, transactional => false" : "'handle'";

	sql(<<"SQL");
TRUNCATE handled, is_broken;
INSERT INTO is_broken VALUES (true);
SELECT ruststream.create_queue('$name', '$form'$key);
CREATE FUNCTION $name(tasks ${name}[]) RETURNS void LANGUAGE sql AS 'SELECT handle(payload) FROM unnest(tasks)';
SELECT ruststream.subscribe('$name', '$name', $handler, retry_delay => '1 ms', lease => '1 s');
INSERT INTO $name (payload) VALUES ('1'), ('2'), ('3');
SQL
	# With row locks, the first crash goes unrecorded.
	is( crashes_until(
			$name,
			"(SELECT state = 'quarantined' FROM ruststream.status WHERE subscription = '$name')
				AND (SELECT count(*) = 2 FROM handled)"),
		$form eq 'row_lock' ? 4 : 3,
		"$name: the third recorded crash quarantines the task");
	is(sql("CALL ruststream.drain('$name'); SELECT array_agg(task ORDER BY task) FROM handled"),
		'{1,3}', "$name: the other tasks run once, and the server stays up");
	like(
		sql("SELECT id, message, hint FROM ruststream.failure WHERE subscription = '$name' AND detail ~ 'quarantined'"),
		qr/^2\|the server has crashed in 3 consecutive deliveries.*resume\('$name'\)\.$/,
		"$name: the failure names the task, the cause and the remedy");

	sql("DELETE FROM is_broken; SELECT ruststream.resume('$name')");
	is(crashes_until($name, 'count(*) = 3 FROM handled'), 0, "$name: after the fix, resume runs the task");
}

sql(q{SELECT ruststream.schedule('nightly', '0 0 29 2 *', 'crash', retry_delay => '1 ms');
	UPDATE ruststream.schedule SET run_at = now(), due = now()});
is(crashes_until('nightly', q{count(*) = 1 FROM ruststream.schedule_runs WHERE is_final}),
	3, 'the third crash ends the run of a schedule');
is(sql(q{SELECT next_time > now() FROM ruststream.schedules}), 't', '.. which moves to its next time');
is(sql('SELECT count(*) FROM ruststream_internal.claim_record'), 0, 'no record of a claim is left');

done_testing();
