# An outage of Python's tasks in a browser, with two real workers.  Only the first worker runs the tasks that fail.
# If RUSTSTREAM_PICTURES names a directory, it gets a picture of each page.
use strict;
use warnings;
use FindBin;
use lib "$FindBin::Bin/../lib", "$FindBin::Bin/../../conformance", "$FindBin::Bin/../../python";
use Browser;
use ClientTest qw(eventually);
use File::Temp qw(tempdir);
use POSIX qw(_exit);
use ServeTest;
use Test::More;
use Virtualenv qw(shared_python);

my $directory = tempdir(CLEANUP => 1);
open(my $module, '>', "$directory/shop.py") or die "shop.py: $!\n";
print $module <<'PYTHON';
import pg_ruststream


@pg_ruststream.task(max_attempts=2, retry_delay=0.01)
def charge(order):
    raise ConnectionError(f"the bank refused order {order}")


@pg_ruststream.task(max_attempts=1)
def mail(customer):
    return customer["address"]
PYTHON
close $module;

my $python = shared_python();
$ENV{PYTHONPATH} = $directory;
$ENV{DATABASE_URL} = server->url =~ s/postgres\@/app\@/r;
my %workers;    # the pid of each worker, with the pid of its parent

END
{
	local $?;
	kill('TERM', $_) && waitpid($_, 0) for grep { $workers{$_} == $$ } keys %workers;
}

# Run a command of the package in the background, and return its pid.
sub python
{
	my ($command) = @_;
	my $pid = fork() // die "fork: $!\n";
	return $pid if $pid;
	open(STDOUT, '>>', "$directory/log");
	open(STDERR, '>&', \*STDOUT);
	exec $python, '-B', '-m', 'pg_ruststream', $command, 'shop' or _exit(127);
}

server->sql('postgres', 'GRANT CREATE ON DATABASE postgres TO app');
waitpid(python('apply'), 0);
die 'apply has failed: ', `cat $directory/log` if $?;
app(<<'SQL');
SELECT ruststream.publish('ruststream_tasks.task',
	format('{"task": "shop.%s", "args": [%s], "kwargs": {}}', name, argument)::jsonb, 'default')
FROM (VALUES ('charge', '17'), ('charge', '18'), ('mail', '{}'), ('mail', '{"address": "ada"}')) AS t (name, argument);
SELECT ruststream.schedule('report', '0 3 1 1 *', command => 'SELECT 1 / 0', time_zone => 'Europe/Berlin');
SELECT ruststream.run_now('report');
SQL
my ($child, $place) = serve({}, 'app', '--allow-actions');
my $browser = Browser->new;

# The chart needs a sample from before the failures.
$browser->go($place);
$browser->element('.row');
$workers{ python('work') } = $$;
app('SET client_min_messages = error', q{CALL ruststream.drain('report')}) unless has_extension();
eventually { app('SELECT count(processed_at) FROM ruststream_tasks.task') == 4 };
$workers{ python('work') } = $$;
my $worker = app(q{SELECT DISTINCT worker FROM ruststream.failure WHERE subscription = 'default'});
my ($pid) = $worker =~ /:(\d+)$/;

# Wait until the text of an element matches.
sub shows
{
	my ($selector, $pattern, $what) = @_;
	return becomes(
		sub {
			my $text = $browser->value("document.querySelector(`$selector`)?.innerText") // '';
			$text =~ $pattern ? 'a match' : $text;
		},
		'a match',
		$what);
}

# Check the whole page, and take its picture.
sub inspect
{
	my ($name) = @_;
	unlike($browser->value('document.body.innerText'), qr/NaN|undefined|null\b|\[object/, "the $name has no gaps");
	for my $width (360, 1120)
	{
		$browser->resize($width, 1500);
		ok($browser->value("document.documentElement.scrollWidth <= $width"), ".. and fits into $width pixels");
		$browser->picture("$ENV{RUSTSTREAM_PICTURES}/python-$name-$width.png") if $ENV{RUSTSTREAM_PICTURES};
	}
	return;
}

shows('.row[href="#default"]', qr/failed, 1 h\s+5\b/, 'the overview counts each failed attempt');
shows(
	'.row[href="#report"]',
	qr{next run.*Europe/Berlin\)\s+0 3 1 1 \*.*last run (just now|\N+ ago)\s+failed}s,
	'.. and has the times and the last run of a schedule');
shows('.row[href="#report"]', qr/\A(?:(?!by zero).)*last error: division by zero\s*\z/s, '.. and its error, once');
shows('[data-key^=Workers] li:has(.ill)', qr/5 failed in 5 min.*process $pid\b/s, 'a worker with failures is marked');
shows(
	'[data-key^=Workers] li:has([href="#default"]):not(:has(.ill))',
	qr/process (?!$pid\b)/,
	'.. and the other one is not');
app(q{SELECT ruststream.publish('ruststream_tasks.task', '{}', 'defualt')});
shows('.notice', qr/^ruststream_tasks\.task .*without a subscription: defualt/, 'a misspelled group gets a warning');
app(q{SELECT ruststream.publish(ruststream.create_queue('forgotten'), '1')});
shows(
	'[data-key$=forgotten]',
	qr/forgotten has 1 task, but no subscription\. The oldest has been due for \d/,
	'so does a queue without a subscription');
inspect('overview');

$browser->go("$place#default");
shows('figure', qr/recording began.*\b1 delivered\s+5 failed/s, 'the chart counts each failed attempt, too');
shows(
	'.columns',
	qr/\AFailures.*the bank refused order 1\d\s+Traceback\s+4 times\N*shop\.charge\N*\Q$worker\E.*^Tasks/ms,
	'the grouped failures come before the tasks, with their function and worker');
$browser->click('[data-key=Failures] summary');
shows('[data-key=Failures] pre', qr/shop\.py", line \d+/, '.. and their traceback');
$browser->click('[data-key=Functions] button');
shows('.tasks', qr/\A(?!.*shop\.mail).*charge\(18\).*charge\(17\)/s, 'a click on a function lists only its tasks');
shows('[data-key=note]', qr/only the newest 10,000 dead tasks/, '.. and the page names the limit');
inspect('subscription');

$browser->click('.task a');
shows('[data-key=History]', qr/attempt 2 failed.*\Q$worker\E\N*took \d/s, 'an attempt has its worker and duration');
$browser->click('[data-key=History] summary');
inspect('task');

$browser->click('.back');
$browser->click('[data-key=function] button');
shows('.tasks', qr/shop\.mail.*shop\.charge/s, 'the filter can be removed');
$browser->type('input[name=function]', "shop.mail\n");
shows('[data-key=actions]', qr/Redrive these 1\b/, 'the actions follow a function that was entered');
$browser->value('void (window.confirm = () => true)');
$browser->click('[data-action=cancel][data-scope=listed]');
becomes(sub { app(q{SELECT id FROM ruststream_tasks.task WHERE outcome = 'cancelled'}) },
	3, '.. and spare the tasks of other functions');
$browser->click('.states [data-choice*=completed]');
shows('[data-key=Tasks]', qr/Only tasks of shop\.mail.*"ada"/s, 'another state keeps the filter');
stop($child);

server->sql(
	'postgres',
	q{UPDATE ruststream_internal.failure_history
	SET at = at - CASE WHEN row_id = '1' AND attempt = 1 THEN interval '2 h' ELSE '10 min' END});
($child, $place) = serve({}, 'app');
$browser->go($place);
shows('.row[href="#default"]', qr/failed, 1 h\s+4\b/, 'a new console counts the last hour, but no older failures');
shows('[data-key^=Workers]', qr/\A(?!.*failed).*process $pid\b/s, 'old failures do not mark a worker');
stop($child);

done_testing();
