# Django's worker sends each query to the right schema and server.  The project uses django-tenants and a standby.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements(), 'django-tenants>=4.1,<5');
my $node = new_node(
	'routing',
	preload => 'views',
	extension => 0,
	init => { allows_streaming => 1, extra => ['--encoding=UTF8'] });
my $project = PostgreSQL::Test::Utils::tempdir();

mkdir "$project/shop" or die $!;
append_to_file("$project/shop/__init__.py", '');
append_to_file("$project/settings.py", <<'PYTHON');
TENANT_APPS = ["django.contrib.contenttypes"]
INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "shop", "pg_ruststream.django"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "shop.Customer", "shop.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": "postgres"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
RUSTSTREAM_EXTENSION = True
CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}}
PYTHON
append_to_file("$project/shop/models.py", <<'PYTHON');
from django.db import models
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin):
    pass

class Domain(DomainMixin):
    pass

class Note(models.Model):
    text = models.TextField()

class Order(models.Model):
    note = models.ForeignKey(Note, models.CASCADE)
    billed_at = models.DateTimeField(null=True)

class Unmanaged(models.Model):
    class Meta:
        managed = False

class Legacy(models.Model):
    class Meta:
        managed = False

class Unmigrated(models.Model):
    pass

class Report(models.Model):
    pass

class OnlyRead(models.Model):
    pass

class Refused(models.Model):
    pass

class Elsewhere(models.Model):
    pass
PYTHON
append_to_file("$project/shop/tasks.py", <<'PYTHON');
import asyncio, threading
from concurrent.futures import ThreadPoolExecutor
import pg_ruststream
from asgiref.sync import sync_to_async
from django.core.cache import cache
from django.db import connection, router
from pg_ruststream.django import each, on_change
from .models import *
from django.tasks import task

@task
def write(tenant):
    if tenant:
        connection.set_tenant(Customer(schema_name=tenant))
    Note.objects.create(text=tenant or "staff")

@task
def write_below_asyncio(tenant):
    asyncio.run(write.acall(tenant))

executor = ThreadPoolExecutor(1)

@task
def write_in_executor(tenant):
    executor.submit(write.call, tenant).result()

@pg_ruststream.task
async def write_on_loop(tenant):
    await write.acall(tenant)

@task
def write_without_django(tenant):
    if tenant:
        return write.call(tenant)
    connection.ensure_connection()
    connection.connection.execute("INSERT INTO shop_note (text) VALUES ('staff')")

released = threading.Event()

@task
def abandon(queries):
    started = threading.Event()

    def hang():
        connection.set_schema("acme")
        if queries:
            Note.objects.count()
        released.clear()
        started.set()
        released.wait()

    async def start():
        call = asyncio.create_task(sync_to_async(hang)())
        await asyncio.to_thread(started.wait)
        call.cancel()

    asyncio.run(start())

@task
def release_and_write():
    released.set()
    write_below_asyncio.call(None)

@each(Order, done="billed_at")
def bill(order):
    for model in Order, Note, Unmanaged, Refused, Report, cache.cache_model_class:
        assert router.db_for_read(model) == "default", model
    assert router.db_for_read(Elsewhere).startswith("replica")
    for model in OnlyRead, Legacy, Unmigrated:
        assert router.db_for_read(model) == router.db_for_read(model, instance=order) == "warehouse", model
    Note.objects.create(text=f"each sees {order.note.text}")

@on_change(Refused, fields=["id"])
def follow_refused(pk):
    Note.objects.create(text=f"on_change of a read-only model sees {Refused.objects.count()}")

@on_change(Order, fields=["note"], backfill=False)
async def follow(pk):
    await Note.objects.acreate(text=f"on_change sees {await Order.objects.acount()}")
    await count.aenqueue()

@task
def count():
    Note.objects.create(text=f"task sees {Order.objects.count()}")
PYTHON

local @ENV{qw(PGHOST PGPORT PYTHONPATH DJANGO_SETTINGS_MODULE)} = ($node->host, $node->port, $project, 'settings');
my @manage = ($python, qw(-m django));

system_or_bail(@manage, qw(makemigrations shop));
system_or_bail(@manage, 'migrate');
$node->safe_psql('postgres', 'CREATE SCHEMA acme; CREATE TABLE acme.shop_note (LIKE shop_note INCLUDING ALL)');
system_or_bail(@manage, qw(shell -c), <<'PYTHON');
from shop.tasks import *
for function in write, write_below_asyncio, write_in_executor, write_without_django:
    function.enqueue("acme")
    function.enqueue(None)
for tenant in "acme", None:
    write_on_loop.enqueue(connection, tenant)
for queries in True, False:
    abandon.enqueue(queries)
    release_and_write.enqueue()
PYTHON

# This standby never applies the order.
$node->backup('backup');
my $standby = RuststreamNode->new('routing_standby');
$standby->init_from_backup($node, 'backup', has_streaming => 1);
$standby->start;
$standby->safe_psql('postgres', 'SELECT pg_wal_replay_pause()');
wait_until($standby, 'SELECT pg_get_wal_replay_pause_state()', 'paused');
$node->safe_psql('postgres', q{INSERT INTO shop_note VALUES (0, 'tea'); INSERT INTO shop_order (note_id) VALUES (0)});
$node->safe_psql('postgres', 'INSERT INTO shop_refused DEFAULT VALUES');

my ($host, $port) = ($standby->host, $standby->port);
append_to_file("$project/settings.py", <<"PYTHON");
import itertools

class Router:
    replicas = itertools.cycle(["replica", "replica2"])

    def db_for_read(self, model, **hints):
        if model._meta.model_name in ("onlyread", "legacy", "unmigrated", "report"):
            return "warehouse"
        return next(self.replicas)

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return model_name != "unmigrated"

    def db_for_write(self, model, **hints):
        if model._meta.model_name == "refused":
            raise RuntimeError("this model is read-only")
        if model._meta.model_name == "elsewhere":
            return "replica"

class LastRouter:
    def db_for_write(self, model, **hints):
        if model._meta.model_name not in ("order", "note", "onlyread"):
            return "default"

for alias in "replica", "replica2", "warehouse":
    DATABASES[alias] = DATABASES["default"] | {"HOST": "$host", "PORT": $port}
DATABASE_ROUTERS += [Router(), LastRouter()]
PYTHON

my $worker = IPC::Run::start([ @manage, qw(ruststream_worker --concurrency=1) ]);
wait_for($node, q{SELECT count(*) FROM ruststream_tasks.task WHERE outcome = 'completed'}, 'the tasks complete', '18');
$worker->signal('TERM');
ok($worker->finish, 'the worker exits');

is($node->safe_psql('postgres', 'SELECT text, count(*) FROM acme.shop_note GROUP BY 1'),
	'acme|5', 'no task inherits a tenant');
is( $node->safe_psql('postgres', q{SELECT text FROM shop_note WHERE text ~ 'sees' ORDER BY 1}),
	"each sees tea\non_change of a read-only model sees 1\non_change sees 1\ntask sees 0",
	'each and on_change read from the primary, and an ordinary task from the standby');

done_testing();
