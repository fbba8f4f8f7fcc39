# The console in a browser, on each database: an action changes exactly the chosen tasks and reports its result, and a
# list has the tasks that it claims to have.
use strict;
use warnings;
use utf8;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ConsoleDatabase qw(on_each_database);
use Operator;
use Test::More;

my $OPEN = 'processed_at IS NULL';
my $CANCELLED = q{outcome = 'cancelled'};
my %CLICKS = ('a double click' => 1, 'a second click after half a second' => 0);

my $operator = Operator->new;
my ($db, $console);

sub secret_address
{
	$db->add_queue('letters');
	$db->insert('letters', 1, payload => '"private"');
	$operator->visit("$console#letters");
	$operator->sees(qr/private/, 'the printed address shows a payload');
	$operator->visit($console =~ s{\w+/$}{#letters}r);
	$operator->sees(qr/\A(?!.*private).*has printed/s, '.. but the port alone does not');
	return;
}

sub selected_tasks
{
	$db->add_queue('mails');
	$db->insert_dead('mails', 12, 'no address');
	$operator->visit("$console#mails");
	$operator->press('Select task 7');
	$operator->press_twice('Redrive 1 selected');
	is($db->ids('mails', $OPEN), 7, 'two clicks on "Redrive 1 selected" redrive one of 12 tasks');
	$operator->sees(qr/1 task was redriven/, '.. and the page says so');

	$operator->press('Select task 3');
	$db->insert_dead('mails', 20, 'no address');
	$operator->lists(join(' ', reverse 13 .. 32), 'newer dead tasks move a ticked one to the next page');
	$operator->press('Redrive 1 selected');
	is($db->ids('mails', $OPEN), '3 7', '.. and the button still redrives only that task');

	$operator->press("Select task $_") for 30 .. 32;
	$db->command('redrive', 'mails', 31);
	like($operator->ask_to('Cancel 3 selected'), qr/\b3\b/, 'a cancel asks with its number');
	$operator->confirm;
	is($db->ids('mails', $CANCELLED), '30 32', '.. and skips a task that a colleague has redriven');
	$operator->sees(qr/2 tasks were cancelled, and 1 was not/, '.. and reports both numbers');

	like($operator->ask_to('Redrive all'), qr/\b27\b/, '"Redrive all" asks with its number');
	$operator->decline;
	is($db->ids('mails', $OPEN), '3 7 31', '.. and changes nothing without a confirmation');
	$operator->ask_to('Redrive all');
	$db->insert_dead('mails', 1, 'no address');
	$operator->confirm;
	is($db->ids('mails', "NOT $OPEN"), '30 32 33', '.. and otherwise redrives those tasks, but none that died later');
	return;
}

sub shared_dead_letters
{
	$db->create_queue('events', groups => 1);
	for my $name (qw(stock billing))
	{
		$db->subscribe($name, 'events', '--dead-letter', 'grave');
		$db->insert('events', 3, group_name => $name, payload => '{"error": "no answer"}');
		$db->drain($name);
	}
	$db->insert('events', 1, group_name => 'billing', payload => '{}');

	for my $id (4, 7)
	{
		$operator->visit("$console#stock/$id");
		$operator->sees(qr/Task $id does not belong to stock/, "the page of task $id says that it is foreign");
		unlike($operator->controls, qr/Cancel|Redrive|Retry/, '.. and has no buttons');
	}
	$operator->visit("$console#stock");
	$operator->lists('3 2 1', 'a subscription lists its own tasks of a shared dead-letter group');
	$operator->press('Same error');
	$operator->ask_to('Cancel these 3');
	$operator->confirm;
	is($db->ids('events', $CANCELLED), '1 2 3', '.. and cancels only those');
	return;
}

sub unknown_owners
{
	$db->create_queue('notes', groups => 1, no_headers => 1);
	$db->subscribe($_, 'notes', '--dead-letter', 'grave') for qw(north south);
	$db->insert('notes', 2, group_name => 'grave', payload => '{}');
	$operator->visit("$console#north");
	$operator->press('Redrive all');
	$operator->sees(qr/0 tasks were redriven\. Cause: 2 tasks are left out/,
		'"Redrive all" says that it has skipped the tasks without a known owner');
	return $operator->pass_time(2);
}

sub repeated_clicks
{
	my $runs = 0;

	$db->add_schedule('report', '@yearly');
	$db->add_queue('orders');
	for my $clicks (sort keys %CLICKS)
	{
		$operator->visit("$console#report");
		$operator->press_twice('Run now', $CLICKS{$clicks}, sub { $db->drain('report') });
		$db->drain('report');
		is($db->sql('SELECT count(*) FROM run'), ++$runs, "$clicks on \"Run now\" runs the job once");

		$operator->visit("$console#orders");
		$operator->press_twice('Pause', $CLICKS{$clicks});
		ok($db->is_paused('orders'), "$clicks on \"Pause\" leaves the queue paused");
		$operator->pass_time(3);
		$operator->press('Resume');
		ok(!$db->is_paused('orders'), '.. and a later click resumes it');
	}
	return;
}

sub error_groups
{
	$db->add_queue('payments');
	$db->insert('payments', 2, payload => qq({"error": "gateway returned $_"})) for 503, 404;
	$db->drain('payments');
	$operator->visit("$console#payments");
	$operator->sees(qr/returned 404.*?2 times.*returned 503.*?2 times.*Tasks/s,
		'each status code is a group of failures');
	$operator->press('Same error', 'returned 503');
	$operator->ask_to('Redrive these 2');
	$operator->confirm;
	is($db->ids('payments', $OPEN), '1 2', '.. and is redriven separately');
	return;
}

sub outages
{
	$db->add_queue('imports');
	$db->insert_dead('imports', 300, 'no file');
	$operator->visit("$console#imports");
	$operator->press('Same error');
	$db->break_update_at(
		'imports', 26,
		sub { $operator->ask_to('Redrive these 300'); $operator->begin_confirm },
		sub { $operator->is_idle });
	is($db->ids('imports', $OPEN), '', 'a redrive that is interrupted halfway changes no task');
	$operator->pass_time(5);
	$operator->sees(qr/\blive\b.*0 tasks were redriven, and 300 were not/s,
		'.. and the page still says so after the outage');

	my $posts = $operator->value('operator.posts');
	$operator->ask_to('Redrive these 300');
	$operator->confirm;
	is($db->ids('imports', "NOT $OPEN"), '', 'the second try redrives all tasks');
	is($operator->value('operator.posts') - $posts, 1, '.. with one request');
	$operator->sees(qr/300 tasks were redriven/, '.. and reports their number');

	$operator->aim('Pause');
	$db->during_outage(sub { $operator->press('Pause') });
	$operator->pass_time(5);
	$operator->sees(qr/\blive\b.*not paused/s, 'the page says that a pause during an outage has failed');
	ok(!$db->is_paused('imports'), '.. which is true');
	return;
}

# The database keeps only the newest failures, so the error of an old task without headers is unknown.
sub incomplete_lists
{
	$db->add_queue('legacy', no_headers => 1);
	$db->insert_dead('legacy', 1470);
	$db->insert('legacy', 30, payload => '{"error": "no answer"}');
	$db->drain('legacy');
	$operator->visit("$console#legacy");
	$operator->press('Same error');
	$operator->sees(qr/1,470 /, '"Same error" counts the dead tasks whose error is unknown');
	like($operator->ask_to('Redrive these 30'), qr/1,470 /, '.. also in its question');
	$operator->confirm;
	is($db->ids('legacy', $OPEN), join(' ', 1471 .. 1500), '.. and redrives the others');
	$operator->lists('', '.. which empties the list');
	$operator->sees(qr/\A(?!.*There are no dead tasks\.).*1,470 /s,
		'.. but the page does not deny the remaining tasks');
	return;
}

sub searches
{
	my @texts = ('Müller', 'Café "Zum Löwen"', 'C:\docs');

	$db->add_queue('guests');
	$db->insert('guests', 1, payload => qq({"name": "$_"})) for 'M\u00fcller', 'Café \"Zum Löwen\"', 'C:\\\\docs';
	$operator->visit("$console#guests");
	for my $id (1 .. @texts)
	{
		$operator->search($texts[ $id - 1 ]);
		$operator->lists($id, "a search finds $texts[$id - 1]");
	}
	$db->insert('guests', 1, payload => '"C:\\\\docs"');
	$operator->lists('4 3', '.. and later tasks with that text');

	$operator->visit($console);
	$operator->search('MÜLLER');
	$operator->sees(qr/task 1\b.*\s+ready/, 'the search in all queues finds a task');
	$db->command('cancel', 'guests', 1);
	$operator->sees(qr/task 1\b.*\s+cancelled/, '.. and follows its state');
	return;
}

sub failed_statement
{
	$db->create_queue('reminders');
	$db->sql('CREATE TABLE sent (address VARCHAR(50) NOT NULL)');
	$db->command(qw(subscribe reminders reminders --max-attempts 1 --handler),
		q{INSERT INTO run VALUES (1); INSERT INTO sent VALUES (:payload ->> 'to'); DELETE FROM run});
	$db->insert('reminders', 1, payload => $db->name eq 'SQLite' ? 'no JSON' : '{}');
	$db->drain('reminders');
	$operator->visit("$console#reminders/1");
	$operator->press('Call stack');
	$operator->sees(qr/statement 2 of the handler: INSERT INTO sent/, 'a failure names the statement of the handler');
	return;
}

sub invalid_id
{
	$operator->visit("$console#letters/abc");
	$operator->sees(qr/no (task|row)\b.*abc/i, 'the page of an impossible id says that there is no such task');
	unlike($operator->text, qr/\bgone\b|syntax|bigint|Cancel/, '.. without a raw state or an SQL error');
	return;
}

sub other_spelling
{
	$db->add_queue('parcels');
	$db->insert_dead('parcels', 1, 'no street');
	$operator->visit("$console#parcels/01");
	$operator->press('Redrive');
	is($db->ids('parcels', $OPEN), 1, 'a button acts on the shown task, however the address spells its id');
	return;
}

sub locked_table
{
	my $locker = ServeTest::server()->session('postgres');

	$db->insert_dead('parcels', 1, 'no street');
	$locker->do('BEGIN; LOCK app.parcels');
	$operator->visit("$console#parcels/2");
	$operator->sees(qr/could not be read in time/, 'the page of a task says that its table is locked');
	unlike($operator->text, qr/unfinished/, '.. and does not guess the state');
	return $locker->close;
}

on_each_database(
	sub {
		($db) = @_;
		$console = $db->serve({}, '--allow-actions');
		secret_address();
		invalid_id();
		other_spelling() if $db->name eq 'PostgreSQL';
		locked_table() if $db->name eq 'PostgreSQL';
		searches();
		selected_tasks();
		shared_dead_letters();
		unknown_owners();
		repeated_clicks();
		error_groups();
		incomplete_lists();
		failed_statement() if $db->name ne 'PostgreSQL';
		outages();
	});

done_testing();
