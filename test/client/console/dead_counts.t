# status counts the dead tasks that the advised redrive moves, and says if it has left out rows that may be its own.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(eventually start finish);
use ConsoleDatabase qw(on_each_database);
use JSON::PP qw(decode_json);
use Test::More;

my $db;

sub status
{
	my ($name) = @_;
	my $status = decode_json($db->command('status', $name, '--json'));

	return ref $status eq 'ARRAY' ? $status->[0] : $status;
}

sub counts
{
	my ($name) = @_;
	my $status = status($name);

	return $status->{dead} . ($status->{capped} ? '+' : '');
}

sub insert_letters
{
	my ($table, $count, $headers) = @_;
	return $db->insert($table, $count, group_name => 'grave', payload => '{}', headers => $headers);
}

sub explanation
{
	my ($name) = @_;
	return status($name)->{explanation} // '';
}

sub redrive
{
	my ($table, $group, @id) = @_;
	return $db->command('redrive', $table, @id, '--group', $group);
}

sub shared_group
{
	my ($table) = @_;
	my ($stock, $billing, $idle) = map { "${table}_$_" } qw(stock billing idle);

	$db->subscribe($_, $table, '--dead-letter', 'grave') for $stock, $billing, $idle;
	$db->insert($table, 3, group_name => $stock, payload => '{"error": "no answer"}');
	$db->insert($table, 1, group_name => $billing, payload => '{"error": "no answer"}');
	$db->drain($_) for $stock, $billing;
	is(join(' ', map { counts($_) } $stock, $billing, $idle), '3 1 0', "$table: each counts only its own dead letters");
	if ($db->name eq 'PostgreSQL')
	{
		like(explanation($billing), qr/^task 4 is dead/, '.. and names its own task');
		unlike(explanation($idle), qr/dead/, '.. or none');
	}

	insert_letters($table, 1, $_) for '{}', '[]', 'null', '"text"';
	is(counts($billing), 1, '.. but no task without an origin');
	like(explanation($idle), qr/not counted: task [5-8] .* no origin.*redrive each .* its id/, '.. which needs its id');
	if ($db->name eq 'PostgreSQL')
	{
		is(status($idle)->{state}, 'degraded', '.. and may be its own');
		is($db->sql("SELECT dead FROM ruststream.stat_queue WHERE queue = '$table'::regclass"),
			4, 'stat_queue counts the dead letters of all groups');
	}
	redrive($table, $idle, $_) for 5 .. 8;
	unlike(explanation($idle), qr/origin/, 'that advice works');
	return;
}

# The dead-letter group has a task of the subscription, one of a deleted subscription, and one without an origin.
sub unshared_group
{
	$db->create_queue('letters', groups => 1);
	$db->subscribe('mail', 'letters', '--dead-letter', 'grave');
	insert_letters('letters', 1, $_) for (map { qq({"ruststream-origin-group": "$_"}) } qw(mail gone)), '{}';
	is(counts('mail'), 2, 'a task of a deleted subscription does not count for another');
	$db->subscribe('grave', 'letters');
	is(counts('mail'), 1, 'nor does a task that was published to a dead-letter group with a subscription');
	redrive('letters', 'mail');
	is(counts('mail'), 0, 'the advised redrive leaves no dead task');
	unlike(explanation('mail'), qr/dead/, '.. and no warning');
	return;
}

sub without_headers
{
	my $by_id = qr/\bID\b.* for each task that came from that group/;

	$db->create_queue('bare', groups => 1, no_headers => 1);
	$db->subscribe('first', 'bare', '--dead-letter', 'grave');
	$db->insert('bare', 2, group_name => 'grave', payload => '{}');
	like(explanation('first'), qr/dead.*redrive(?!.*\bID\b)/, 'without headers, one group needs no ids')
	  if $db->name eq 'PostgreSQL';
	$db->subscribe('second', 'bare', '--dead-letter', 'grave');
	is(counts('first'), 2, 'without headers, each row of a shared group may be its own');
	if ($db->name eq 'PostgreSQL')
	{
		like(explanation('first'), $by_id, '.. so the advice has an id');
		return is($db->sql("SELECT dead FROM ruststream.stat_queue WHERE queue = 'bare'::regclass"),
			2, '.. and stat_queue counts them once');
	}

	# These databases have the state of dead tasks only while a worker runs.
	my $worker = start({}, 'work', $db->url, 'first');
	ok(eventually { explanation('first') =~ $by_id }, '.. so the advice has an id');
	kill 'TERM', $worker->{pid};
	finish($worker);
	return;
}

sub all_groups
{
	$db->sql(<<'SQL');
SELECT ruststream.create_queue('lines', groups => true, fifo => true);
SELECT ruststream.subscribe('all', 'lines', NULL, group_name => '*', on_error => 'retry', dead_letter => 'grave');
INSERT INTO lines (group_name, processed_at, outcome) VALUES ('a', now(), 'dead'), ('grave', now(), 'dead');
INSERT INTO lines (group_name, headers) VALUES ('grave', '{"ruststream-origin-group": "b"}');
SQL
	is(counts('all'), 2, 'a subscription to all groups counts no task that has died in its dead-letter group');
	is($db->sql(q{SELECT ruststream.redrive('lines', group_name => '*')}), 2, '.. like redrive');
	return;
}

sub limits
{
	$db->sql(q{CREATE INDEX ON events (group_name, id) WHERE processed_at IS NOT NULL AND outcome = 'dead'})
	  if $db->name eq 'PostgreSQL';
	insert_letters('events', 10001, '{"ruststream-origin-group": "events_stock"}');
	insert_letters('events', 1, '{"ruststream-origin-group": "events_billing"}');
	is(counts('events_stock'), '10000+', 'the count has a limit');
	is(counts('events_billing'), 2, '.. but the tasks of another group do not use it up');
	like(explanation('events_stock'), qr/^at least 10000 tasks are dead/, '.. and the explanation says so')
	  if $db->name eq 'PostgreSQL';

	insert_letters('events', 90000, '{"ruststream-origin-group": "events_stock"}');
	like(counts('events_billing'), qr/\A\d\+\z/, 'a very large shared group is not read to its end');
	like(explanation('events_billing'), qr/^at least \d tasks are dead/, '.. and the explanation says so')
	  if $db->name eq 'PostgreSQL';

	insert_letters('events', 1, '{"ruststream-origin-group": "events_idle"}');
	my $idle = status('events_idle');
	like($idle->{explanation}, qr/not counted: .* over 100000 rows/,
		'status warns of dead tasks among the unread rows');
	is($idle->{state}, 'degraded', '.. and is not ok') if $db->name eq 'PostgreSQL';
	return;
}

on_each_database(
	sub {
		($db) = @_;
		$db->create_queue('events', groups => 1);
		shared_group('events');
		if ($db->name eq 'PostgreSQL')
		{
			local $db->{json} = 'json';
			$db->sql(
				q{CREATE FUNCTION fail_text(task json) RETURNS void LANGUAGE sql AS 'SELECT app.fail(task::jsonb)'});
			local $db->{fail} = [qw(--handler fail_text)];
			$db->create_queue('texts', groups => 1);
			shared_group('texts');
			all_groups();
		}
		unshared_group();
		without_headers();
		limits();
	});

done_testing();
