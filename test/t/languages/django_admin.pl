# Django's admin in a new project, after an outage with a real worker.  Both editions run
# test/python/django_admin_cases.py.  Then a browser finds a dead task and redrives it.
#
# The browser saves django-admin.png in the directory of the logs.  docs/images has a copy, reduced by pngquant.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib", "$FindBin::RealBin/../../client/lib";
use Browser;
use IO::Socket::INET;
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;
use Time::HiRes ();

my $python = python_with(django_requirements());
my $node = new_node('django_admin', extension => 0);
my $project = PostgreSQL::Test::Utils::tempdir();
my @manage = ($python, "$project/manage.py");

local @ENV{qw(PGHOST PGPORT PYTHONPATH)} = ($node->host, $node->port, source_dir() . '/test/python');
$node->safe_psql('postgres', 'CREATE ROLE app LOGIN');
$node->safe_psql('postgres', "CREATE DATABASE $_ OWNER app TEMPLATE template0 ENCODING 'UTF8' LOCALE 'C'")
  foreach qw(extension plain);
$node->safe_psql('extension', 'CREATE EXTENSION ruststream');

system_or_bail($python, qw(-m django startproject shop), $project);
append_to_file("$project/shop/settings.py", <<'PYTHON');
import os
INSTALLED_APPS += ["pg_ruststream.django", "shop"]
ALLOWED_HOSTS = ["*"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
if "EDITION" in os.environ:
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["EDITION"], "USER": "app"}}
PYTHON
append_to_file("$project/shop/tasks.py", <<'PYTHON');
import pg_ruststream
from pg_ruststream.django import options
from pg_ruststream.django.backend import interface

@options(max_attempts=2, retry_delay=0.01)
@interface.task
def send_receipt(order_id, to=None):
    if to:
        raise ConnectionError(f"cannot send to {to}")

@pg_ruststream.task(retry_delay=3600)
def sync(address):
    raise ValueError(address)

@pg_ruststream.cron("0 3 29 2 *", name="report")
def report(at):
    pass
PYTHON

sub shell_ok
{
	my ($name, $code) = @_;
	my $passed = IPC::Run::run([ @manage, qw(shell -c), $code ], '<', \undef, '>&', \my $output);
	return ok($passed, $name) || diag($output);
}

shell_ok('SQLite gets no pages', 'from django.contrib import admin; assert not admin.site.is_registered(StoredTask)');

foreach my $edition (qw(extension plain))
{
	local $ENV{EDITION} = $edition;
	shell_ok("$edition: migrate and enqueue", <<'PYTHON');
from django.core.management import call_command
from django.db import connection
from shop.tasks import send_receipt, sync
call_command("migrate")
User.objects.create_superuser("ada", password="secret")
send_receipt.enqueue(1041, to="ada@example.org")
send_receipt.enqueue(1042, to="bob@example.org")
send_receipt.enqueue(1043)
sync.enqueue(connection, "<eve@example.org>")
PYTHON
	my $worker = IPC::Run::start([ @manage, qw(ruststream_worker --concurrency=1) ], '<', \undef);
	wait_for(
		$node,
		q{SELECT count(*) FROM ruststream_tasks.task WHERE outcome IS NOT NULL OR retry_after > now() + '10 min'},
		"$edition: the worker has tried all tasks",
		'4', $edition);
	$worker->signal('TERM');
	$worker->finish;
	shell_ok("$edition: the cases pass", <<'PYTHON');
import unittest
from shop.tasks import send_receipt
send_receipt.enqueue(1044)
unittest.main("django_admin_cases", argv=["cases"])
PYTHON
}

local $ENV{EDITION} = 'plain';
my $address = '127.0.0.1:' . PostgreSQL::Test::Cluster::get_free_port();
my $server = IPC::Run::start([ @manage, qw(runserver --noreload), $address ], '<', \undef);
END { local $?; $server->kill_kill if $server; }
my $browser = Browser->new;

sub shows
{
	my ($selector, $text) = @_;
	return ok($browser->wait_for("document.querySelector('$selector')?.innerText.includes(`$text`)"),
		"$selector shows $text");
}

# Wait until a function returns true without an error.
sub eventually
{
	my ($condition) = @_;
	my $deadline = time() + $PostgreSQL::Test::Utils::timeout_default;
	until (eval { $condition->() })
	{
		die "timed out: $@" if time() > $deadline;
		Time::HiRes::sleep(0.05);
	}
	return;
}

# Click an element, and wait for the next page.  A script can fail while the browser replaces the page.
sub follow
{
	my ($selector) = @_;
	$browser->value('window.isOldPage = true');
	$browser->ask('POST', $browser->element($selector) . '/click');
	return eventually(sub { $browser->value('!window.isOldPage && document.readyState == "complete"') });
}

eventually(sub { IO::Socket::INET->new($address) });
$browser->resize(1280, 1000);
$browser->go("http://$address/admin/");
$browser->type('#id_username', 'ada');
$browser->type('#id_password', 'secret');
follow('[type=submit]');
follow('.model-storedtask a');
follow('#changelist-filter a[href*=dead]');
shows('#content', '10,000 newest dead tasks');
shows('.field-reason', 'ConnectionError: cannot send to bob@example.org');
follow('#result_list .field-function a');
shows('.field-call', q{shop.tasks.send_receipt(1042, to='bob@example.org')});
shows('.field-why', 'has been dead since');
shows('.field-failures', 'Attempt 2 failed');
shows('.field-traceback', 'in send_receipt');
# The picture should not show this machine's directories and name.
$browser->value(q{document.body.innerHTML = document.body.innerHTML}
	  . q{.replace(/File "[^"]*(?=.shop.tasks)/g, 'File "/srv').replace(/ on \S+:(?=\d)/g, ' on web1:')});
$browser->picture("$PostgreSQL::Test::Utils::log_path/django-admin.png");
follow('.field-manage a');
$browser->click('.action-select');
$browser->type('[name=action]', 'Redrive');
follow('[name=index]');
shows('.messagelist', 'Redriven: 1 of 1');
shows('.field-state', 'ready');
follow('#result_list .field-function a');
follow('.historylink');
shows('#change-history', 'Redriven.');

done_testing();
