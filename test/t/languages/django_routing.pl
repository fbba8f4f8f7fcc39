# Django's worker sends each query to the right schema and server.  The project uses django-tenants.
use strict;
use warnings;

use FindBin;
use lib "$FindBin::RealBin/../lib";
use IPC::Run ();
use PostgreSQL::Test::Utils;
use PythonTest;
use RuststreamTest;
use Test::More;

my $python = python_with(django_requirements(), 'django-tenants>=3.9,<5');
my $node = new_node('routing', extension => 0, init => { allows_streaming => 1, extra => ['--encoding=UTF8'] });
my $project = PostgreSQL::Test::Utils::tempdir();

mkdir "$project/shop" or die $!;
append_to_file("$project/shop/__init__.py", '');
append_to_file("$project/settings.py", <<'PYTHON');
TENANT_APPS = ["shop"]
INSTALLED_APPS = SHARED_APPS = ["django_tenants", "django.contrib.contenttypes", "shop", "pg_ruststream.django"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "shop.Customer", "shop.Domain"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
DATABASES = {"default": {"ENGINE": "django_tenants.postgresql_backend", "NAME": "postgres"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
RUSTSTREAM_EXTENSION = True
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
PYTHON
append_to_file("$project/shop/tasks.py", <<'PYTHON');
import asyncio
from django.db import connection
from .models import *
try:
    from django.tasks import task
except ImportError:  # Django 5.2
    from django_tasks import task

@task
def write(tenant):
    if tenant:
        connection.set_tenant(Customer(schema_name=tenant))
    Note.objects.create(text=tenant or "staff")

@task
def write_below_asyncio(tenant):
    asyncio.run(write.acall(tenant))
PYTHON

local @ENV{qw(PGHOST PGPORT PYTHONPATH DJANGO_SETTINGS_MODULE)} = ($node->host, $node->port, $project, 'settings');
my @manage = ($python, qw(-m django));

system_or_bail(@manage, qw(makemigrations shop));
system_or_bail(@manage, 'migrate');
$node->safe_psql('postgres', 'CREATE SCHEMA acme; CREATE TABLE acme.shop_note (LIKE shop_note INCLUDING ALL)');
system_or_bail(@manage, qw(shell -c), <<'PYTHON');
from shop.tasks import *
for function in write, write_below_asyncio:
    function.enqueue("acme")
    function.enqueue(None)
PYTHON

my $worker = IPC::Run::start([ @manage, qw(ruststream_worker --concurrency=1) ]);
wait_for($node, q{SELECT count(*) FROM ruststream_tasks.task WHERE outcome = 'completed'}, 'the tasks complete', '4');
$worker->signal('TERM');
ok($worker->finish, 'the worker exits');

is($node->safe_psql('postgres', 'SELECT text FROM acme.shop_note'), "acme\nacme", 'no task inherits a tenant');

done_testing();
