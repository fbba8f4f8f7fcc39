"""The code of docs/guide/own-table.md, with Django or SQLAlchemy as the application."""

import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from conftest import PATIENCE

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[2] / "docs/guide/own-table.md").read_text()
BLOCKS = re.findall(r"(?ms)^```sql\n(.*?)^```", PAGE)
ORDERS, PRIVILEGES, *_, SALES, PAYMENTS = BLOCKS
FIELDS, MODEL, LISTENER = re.findall(r"(?ms)^```python\n(.*?)^```", PAGE)

SETUP = """
import sys
import django
from django.conf import settings
from django.db import IntegrityError, ProgrammingError, connection, models
from django.db.models.functions import Now

database = {"ENGINE": "django.db.backends.postgresql", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": database | {"USER": sys.argv[2]}})
django.setup()
"""

# Each object is stale when it is saved, because its task has changed since.
STALE_SAVES = """
def state():
    fields = "retry_at attempt invoiced_at outcome".split()
    return list(Order.objects.order_by("id").values_list(*fields))

orders = [Order.objects.create(total=total) for total in (1, 13)]
orders += Order.objects.bulk_create([Order(total=2, outcome="ignored")])
orders += Order.objects.all()
assert state()[2][3] is None
connection.cursor().execute("SELECT ruststream.cancel('orders', 3)")
connection.cursor().execute("CALL ruststream.drain('invoicing')")
before = state()
for order in orders:
    order.total += 100
    order.save()
assert state() == before, (before, state())
"""

ORDINARY_FIELDS = """
QueueTime = models.DateTimeField
QueueInteger = models.IntegerField
QueueText = models.TextField
"""

ORDINARY_SAVE = """
order = Order.objects.create(total=1)
connection.cursor().execute("CALL ruststream.drain('invoicing')")
order.total = 2
try:
    order.save()
except IntegrityError as error:
    assert "would run a finished task" in str(error)
else:
    raise AssertionError("save() has reopened the task")
"""

WITHOUT_PRIVILEGE = """
order = Order.objects.create(total=1)
order.total = 2
order.save(update_fields=["total"])
try:
    order.save()
except ProgrammingError as error:
    assert "permission denied" in str(error)
else:
    raise AssertionError("save() has written the queue's columns")
"""


def define(db, sql, subscription):
    """Run a block of the guide, and leave the deliveries to drain."""
    stop = f"SELECT ruststream.alter_subscription('{subscription}', workers => 0"
    db.execute(f"{sql} {stop}, retry_delay => '1 h')")


def run_django(db, code, role="app", fields=FIELDS):
    model = MODEL.replace("class Meta:", "class Meta:\n        app_label = 'shop'")
    command = [sys.executable, "-c", SETUP + fields + model + code]
    command += [db.connection.info.dbname, role]
    subprocess.run(command, check=True, timeout=PATIENCE)


def test_a_stale_save_changes_no_task(db):
    define(db, ORDERS, "invoicing")
    db.execute("ALTER TABLE invoice ADD CHECK (amount <> 13)")
    run_django(db, STALE_SAVES)
    query = "SELECT total, attempt, outcome FROM orders ORDER BY id"
    assert db.execute(query).fetchall() == [
        (101, 1, "completed"),
        (113, 2, None),
        (102, 1, "cancelled"),
    ]


def test_a_stale_merge_changes_no_task(db):
    from sqlalchemy import NullPool, Table, create_engine, orm

    define(db, ORDERS, "invoicing")
    db.execute("INSERT INTO orders (total) VALUES (20)")
    url = f"postgresql+psycopg://app@/{db.connection.info.dbname}"
    engine = create_engine(url, poolclass=NullPool)
    base = orm.declarative_base()

    class Order(base):
        __table__ = Table("orders", base.metadata, autoload_with=engine)

    exec(LISTENER, {"Order": Order})
    with orm.Session(engine) as session:
        order = session.get(Order, 1)
    db.execute("CALL ruststream.drain('invoicing')")
    order.total = 25
    with orm.Session(engine) as session, session.begin():
        session.merge(order)
    query = "SELECT total, invoiced_at IS NOT NULL, outcome FROM orders"
    assert db.execute(query).fetchall() == [(25, True, "completed")]


@pytest.mark.both_editions
def test_column_privileges(db):
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        if not admin.execute("SELECT to_regrole('publisher')").fetchone()[0]:
            admin.execute("CREATE ROLE publisher LOGIN")
    define(db, ORDERS, "invoicing")
    db.execute("GRANT USAGE ON SCHEMA public TO publisher;" + PRIVILEGES)
    run_django(db, WITHOUT_PRIVILEGE, "publisher")
    db.execute("CALL ruststream.drain('invoicing')")
    assert db.column("SELECT amount FROM invoice") == [2]


def test_only_paid_orders(db):
    define(db, SALES, "receipts")
    for statement in PAYMENTS.replace("wait_for", "drain").split(";"):
        db.execute(statement)
    assert db.column("SELECT sale_id FROM receipt ORDER BY 1") == [1, 2]
    assert db.column("SELECT count(*) FROM paid_sale") == [2]


@pytest.mark.both_editions
def test_a_stale_save_of_ordinary_fields_is_refused(db):
    define(db, ORDERS, "invoicing")
    run_django(db, ORDINARY_SAVE, fields=ORDINARY_FIELDS)
    db.execute("CALL ruststream.drain('invoicing')")
    assert db.execute("SELECT total, outcome FROM orders").fetchall() == [
        (1, "completed")
    ]
