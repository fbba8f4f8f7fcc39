# The client on MariaDB or MySQL: replacing a handler or altering a table costs no attempt, even while workers are busy.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(must eventually);
use JSON::PP qw(decode_json);
use MysqlTest;
use Test::More;

# DROP PROCEDURE also deletes this account's privilege on the procedure.
sql('CREATE USER worker@localhost; GRANT SELECT, INSERT, UPDATE, DELETE, REFERENCES ON app.* TO worker@localhost');

my $CALL = 'CALL mailer(:id, :payload, :attempt, @ruststream_outcome)';
my $INSERT = 'INSERT INTO sent (id, body, attempt) VALUES (:id, :payload, :attempt)';
my @PARAMETERS = ('task BIGINT', 'word TEXT', 'try INT');
my $published;

sub grant { return "GRANT EXECUTE ON PROCEDURE $_[0] TO worker\@localhost"; }

# Return the statements that replace a procedure.
sub deploy
{
	my ($name, @parameters) = @_;
	return
		"DROP PROCEDURE IF EXISTS $name; CREATE PROCEDURE $name ("
	  . join(', ', @parameters, 'OUT outcome TEXT')
	  . ') INSERT INTO sent (id, body, attempt) VALUES (task, word, try);'
	  . grant($name);
}

# Return a statement that publishes some more tasks.
sub tasks
{
	my ($count) = @_;
	my $first = $published;

	$published += $count;
	return "INSERT INTO jobs (id, payload) SELECT $first + seq, CONCAT('for ', $first + seq) FROM seq_1_to_$count";
}

sub use_handler { return subscribe($_[0], qw(--workers 2 --max-attempts 1 --dead-letter dead)); }
sub state_in_view { return sql('SELECT state FROM ruststream_status'); }
sub waiting { return sql("SELECT COUNT(*) FROM jobs WHERE group_name = 's'"); }

# Run a deployment while the workers are busy with a handler, and check the tasks.
sub deployment
{
	my ($form, $name, $handler, $steps) = @_;

	new_queue($form, qw(--group group_name));
	sql('CREATE TABLE sent (id BIGINT, body TEXT, attempt INT);' . deploy('mailer', @PARAMETERS));
	use_handler($handler);
	$published = 0;
	sql(tasks(20));
	my $worker = ClientTest::start({}, 'work', $server->url('worker'));
	subtest "$form: $name" => sub {
		my $is_done = eval {
			eventually { sql('SELECT COUNT(*) > 0 FROM sent') };
			$steps->();
			sql(tasks(20));
			eventually { waiting() == 0 && state_in_view() ne 'broken' };
		};
		ok($is_done, 'the workers finish all tasks without a restart') or diag $@;
		is( sql("SELECT COUNT(*), COUNT(DISTINCT id), SUM(body = CONCAT('for ', id) AND attempt = 1) FROM sent"),
			"$published $published $published",
			'each task has one row, with its values and attempt 1');
		is(sql('SELECT DISTINCT message FROM ruststream_failure'), '', 'no task has failed');
		is(sql('SELECT COUNT(*) FROM jobs'), 0, 'no task is dead');
	};
	stop_worker($worker);
	return;
}

# Break the handler by one statement, and repair it by another when the subscription is broken.
sub gap
{
	my ($what, $break, $repair) = @_;

	sql(join ';', tasks(20), $break, tasks(5));
	my $is_shown = eval {
		eventually
		{
			state_in_view() eq 'broken' && decode_json(must('status', $url, 's', '--json'))->[0]{state} eq 'broken'
		};
	};
	ok($is_shown, "the view and status show \"broken\" while $what");
	cmp_ok(waiting(), '>=', 5, '.. and the tasks wait');
	sql($repair);
	eventually { waiting() == 0 && state_in_view() ne 'broken' };
	return;
}

for my $form (sort keys %FORM)
{
	deployment(
		$form,
		'a procedure is replaced without a gap',
		$CALL,
		sub {
			for (1 .. 10)
			{
				sql(tasks(20) . ';' . deploy('mailer', @PARAMETERS));
				eventually { waiting() <= 15 };
			}
		});
	deployment(
		$form,
		'a procedure is unusable for a while',
		$CALL,
		sub {
			my $repair = deploy('mailer', @PARAMETERS);
			gap('it is missing', 'DROP PROCEDURE mailer', $repair);
			gap('it is forbidden', 'REVOKE EXECUTE ON PROCEDURE mailer FROM worker@localhost', grant('mailer'));
			gap('it takes other arguments', deploy('mailer', 'extra INT', @PARAMETERS), $repair);
		});
	deployment($form, 'a later statement calls a missing procedure',
		"DO 0; $CALL", sub { gap('it is missing', 'DROP PROCEDURE mailer', deploy('mailer', @PARAMETERS)) });
	deployment(
		$form,
		'a procedure with a new name takes its arguments in another order',
		$CALL,
		sub {
			sql(deploy('mailer_2', reverse @PARAMETERS) . ';' . tasks(100));
			use_handler('CALL mailer_2(:attempt, :payload, :id, @ruststream_outcome)');
			sql(tasks(20) . '; DROP PROCEDURE mailer');
		});
	deployment(
		$form,
		'tables are altered',
		$INSERT,
		sub {
			for my $change (
				'ALTER TABLE sent ADD note INT FIRST',
				'ALTER TABLE sent MODIFY body VARCHAR(100) AFTER attempt',
				'ALTER TABLE jobs ADD note INT FIRST',
				'RENAME TABLE sent TO away; RENAME TABLE away TO sent')
			{
				sql(tasks(30) . ";$change");
				eventually { waiting() <= 15 };
			}
			gap('the table is missing', 'RENAME TABLE sent TO away', 'RENAME TABLE away TO sent');
			gap('a column is missing',
				'ALTER TABLE sent RENAME COLUMN body TO away',
				'ALTER TABLE sent RENAME COLUMN away TO body');
		});
}

done_testing();
