# The console's page stays where the operator is, and speaks the operator's language.  That is the same on each
# database, so this file uses SQLite.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance";
use ClientTest qw(start finish);
use ConsoleDatabase;
use Operator;
use Test::More;

my $db = ConsoleDatabase->new('SQLite');
my $console = $db->serve({}, '--allow-actions');
my $operator = Operator->new;

# Press Tab until a control has the focus.
sub tab_to
{
	my ($name) = @_;

	for (1 .. 100)
	{
		return if $operator->focus eq $name;
		$operator->hit('Tab');
	}
	die "the keyboard does not reach \"$name\"\n";
}

$db->add_queue('mails');
$db->insert_dead('mails', 2, 'no address');
$db->insert_dead('mails', 1, 'mailbox is full');

# ------------------------------------------------------------- the keyboard

$operator->visit("$console#mails");
tab_to('Select task 2');
$operator->hit('Space');
$db->insert_dead('mails', 2, 'no address');
$operator->lists('5 4 3 2 1', 'new tasks appear above the focus');
is($operator->focus, 'Select task 2', '.. which stays at its task');
$db->command('redrive', 'mails', 5);
$db->command('redrive', 'mails', 3);
$operator->lists('4 2 1', 'tasks above the focus vanish');
is($operator->focus, 'Select task 2', '.. and it still stays');

$operator->press('An id, or text in the payload');
tab_to('Redrive 1 selected');
$operator->hit(qw(Enter Enter));
is($db->ids('mails', 'processed_at IS NULL'), '2 3 5', 'pressing Enter twice redrives only the ticked task');
$operator->lists('4 1', '.. which leaves the list');
is($operator->focus, 'Redrive 0 selected', '.. and the button keeps the focus');

$operator->fill('An id, or text in the payload', 'half a wor');
$db->insert('mails', 1, payload => '{"error": "no route"}');
$db->drain('mails');
$operator->sees(qr/Failures.*no route/s, 'a new section appears while the operator types');
is($operator->value('document.activeElement.value'), 'half a wor', '.. and the field keeps its focus and text');

# ---------------------------------------------------------- pages and reloads

$db->add_queue('orders');
$db->insert_dead('orders', 1, 'no stock');
$db->insert_dead('orders', 45, 'no answer');
$operator->visit("$console#orders");
$operator->press('Same error');
$operator->press('Next');
$operator->lists(join(' ', reverse 7 .. 26), '"Next" shows the second page');
ok($operator->is_in_window('Select task 26'), '.. from its top');
is($operator->focus, 'Next', '.. and keeps the focus');
$operator->reload;
$operator->lists(join(' ', reverse 7 .. 26), 'a reload keeps the page of the list');
$operator->sees(qr/Redrive these 45/, '.. and the chosen error');
$operator->search('13');
$operator->reload;
$operator->lists(13, '.. and a search');
$operator->press('Overview');
$operator->ask('POST', '/back');
$operator->lists(13, 'the browser\'s "Back" returns to the chosen list');

$operator->visit("$console#mails");
$db->insert_dead('mails', 15, 'no address');
$operator->press('Next');
$operator->press('Select task 1');
$operator->press('Redrive 1 selected');
$operator->sees(qr/earlier pages may have tasks/, 'an emptied last page does not deny the other dead tasks');

# Only a long overview has a filter.
$db->add_schedule("report_$_", '@yearly') for 1 .. 7;
$operator->visit($console);
$operator->fill('Find by name', 'ord');
$operator->reload;
$operator->sees(qr/\A(?!.*report_1).*orders/s, 'a reload keeps the filter of the overview');

# ------------------------------------------------------------------ errors

$db->create_queue('reminders');
$db->command(qw(subscribe reminders reminders --max-attempts 1 --handler),
	q{SELECT json_extract('{}', :payload ->> 'path')});
$db->insert('reminders', 1, payload => '{"path": "first"}');
$db->drain('reminders');
$operator->visit("$console#reminders");
$operator->press('Call stack', 'first');
$db->insert('reminders', 3, payload => '{}');
$db->command(qw(subscribe reminders reminders --max-attempts 1 --handler), q{SELECT json('[')});
$db->drain('reminders');
$operator->sees(
	qr/Failures\s+malformed JSON\s+Call stack\s+3 times.*Call stack\s+statement 1 of the handler: SELECT json_extract/s,
	'an open call stack stays open, and with its error, when another error appears');

$db->insert('orders', 1, payload => '{"error": "' . 'very ' x 150 . 'long"}');
$db->drain('orders');
$operator->visit("$console#orders/47");
$operator->sees(qr/History(?!.*very long.*Payload).*Show all/s, 'a long error is shortened');
$operator->press('very very .*Show all');
$operator->sees(qr/History.*very long.*Payload/s, '.. until the operator asks for all of it');

# ----------------------------------------------------------------- wording

$db->command(qw(publish orders {} --delay 46h));
$operator->visit("$console#orders");
$operator->press('waiting 1');
$operator->sees(qr/due in 2 d\b/, '46 hours are rounded to two days');
unlike($operator->text, qr/no_workers/, 'a state is shown in words');

$operator->visit("$console#/");
$operator->sees(qr/Queues and schedules/, 'an address without a name shows the overview');

$db->command(qw(subscribe backup --schedule @yearly --exec false));
$operator->visit("$console#backup");
$operator->press('Run now');
$db->drain('backup');
# A subscription is failing only after a minute of failures, and while it has a worker.
$db->sql(q{UPDATE ruststream_counter SET score = 3, reached_at = 1 WHERE subscription = 'backup'});
my $worker = start({}, 'work', $db->url, 'backup');
$operator->sees(qr/backup\s+failing/, 'a schedule fails');
unlike($operator->controls, qr/Resume/, '.. and has no "Resume", because it is not paused');
kill 'TERM', $worker->{pid};
finish($worker);

$operator->visit($db->serve({}) . '#orders');
$operator->sees(qr/Read-only.*--allow-actions/, 'a read-only console says how to get the buttons');
unlike($operator->controls, qr/Pause|Redrive|Select task/, '.. and has none');

# ----------------------------------------------------------- the connection

$operator->visit("$console#orders");
$operator->value(<<'SCRIPT');
void (send => fetch = (...request) => new Promise(go => setTimeout(go, 5000)).then(() => send(...request)))(fetch)
SCRIPT
$operator->pass_time($_) for 2, 3;
$operator->press('waiting 1');
$operator->pass_time(1) for 1 .. 30;
is($operator->tasks, 48, 'a click during a slow update gets its list');

my $token = 'a-token-of-many-characters';
$operator->visit(
	$db->serve({ RUSTSTREAM_TOKEN => $token }, '--allow-actions') =~ s{//}{//operator:$token\@}r . '#orders');
$operator->sees(qr/no answer/, 'a configured token opens the page');
$db->stop_consoles;
$operator->press('Pause');
$operator->sees(qr/not connected.*unknown whether orders was paused/s, 'an action without an answer says so');

done_testing();
