# The page's section on Django.
use strict;
use warnings;
use FindBin;
use lib $FindBin::Bin;
use Orms;
use Test::More;

my %ENGINE = (sqlite => 'sqlite3', mariadb => 'mysql', postgres => 'postgresql');

in_project($ENV{RUSTSTREAM_PYTHON},
	qw(-m pip install --quiet --no-cache-dir --target . django==6.1.* pymysql psycopg[binary]));
in_project(qw(mkdir shop));

sub manage { return in_project($ENV{RUSTSTREAM_PYTHON}, qw(-B -m django), @_, '--settings=settings'); }

on_databases
{
	my ($db) = @_;
	my ($database, $port) = ($db->{file} // 'app', $db->{port} // 0);
	my $transaction = block('Django', qr/atomic/) . '    transaction.set_rollback(sys.argv[1] == "rollback")';

	put('settings.py', <<"PYTHON");
import pymysql
pymysql.install_as_MySQLdb()
INSTALLED_APPS = ["shop"]
TIME_ZONE = "$Orms::ZONE"
DATABASES = {"default": {"ENGINE": "django.db.backends.$ENGINE{$db->{name}}", "NAME": "$database",
    "HOST": "127.0.0.1", "PORT": $port, "USER": "app", "PASSWORD": "app"}}
PYTHON
	put('shop/models.py', <<'PYTHON');
from django.db import models
class Order(models.Model):
    note = models.TextField()
    class Meta:
        db_table = "orders"
        managed = False
class Note(models.Model):
    class Meta:
        db_table = "note"
PYTHON
	put('app.py', <<"PYTHON");
import django, sys
django.setup()
from django.db import transaction
from shop.models import Order
@{[ for_database($db, block('Django', qr/def enqueue/), '%s', '%s') ]}
payload, delay = json.loads(sys.argv[2]), int(sys.argv[3])
$transaction
PYTHON
	check_enqueue($db,
		sub { in_project(qw(env DJANGO_SETTINGS_MODULE=settings), $ENV{RUSTSTREAM_PYTHON}, qw(-B app.py), @_) });
	check_migration($db, sub { manage(split) for 'makemigrations shop', 'migrate' });
}
qw(sqlite mariadb postgres);

done_testing();
