# status counts the same dead tasks as the console lists, and says if it has not counted them all.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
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
	return $db->sql("SELECT explanation FROM ruststream.status WHERE subscription = '$name'");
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
	is(counts($billing), 5, '.. and also the tasks without an origin');
	return;
}

sub limits
{
	$db->sql(q{CREATE INDEX ON events (group_name, id) WHERE processed_at IS NOT NULL AND outcome = 'dead'})
	  if $db->name eq 'PostgreSQL';
	insert_letters('events', 10001, '{"ruststream-origin-group": "events_stock"}');
	insert_letters('events', 1, '{"ruststream-origin-group": "events_billing"}');
	is(counts('events_stock'), '10000+', 'the count has a limit');
	is(counts('events_billing'), 6, '.. but the tasks of another group do not use it up');
	like(explanation('events_stock'), qr/^at least 10000 tasks are dead/, '.. and the explanation says so')
	  if $db->name eq 'PostgreSQL';

	insert_letters('events', 90000, '{"ruststream-origin-group": "events_stock"}');
	like(counts('events_billing'), qr/\A\d\+\z/, 'a very large shared group is not read to its end');
	like(explanation('events_billing'), qr/^at least \d tasks are dead/, '.. and the explanation says so')
	  if $db->name eq 'PostgreSQL';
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
		}
		limits();
	});

done_testing();
