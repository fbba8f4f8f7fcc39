"""Restricted roles.  The grants come from the pages that show them."""

import os
import re
from datetime import UTC, datetime
from importlib.resources import files
from pathlib import Path

import prefork
import psycopg
import pytest
from conftest import PATIENCE
from psycopg.errors import InsufficientPrivilege

import pg_ruststream

pytestmark = [pytest.mark.long, pytest.mark.both_editions]

DOCS = Path(__file__).parents[2] / "docs"
GUIDE = (DOCS / "editions/plain-sql.md").read_text()
REFERENCE = (DOCS / "python/reference.md").read_text()
OWN_TABLE = (DOCS / "guide/own-table.md").read_text()
SCRIPT = files("pg_ruststream").joinpath("ruststream.sql").read_text("utf-8")
UNINSTALL, ADMINISTRATOR, OWNER = re.findall(r"(?ms)<<'SQL'\n(.*?)^SQL$", GUIDE)
SCHEMAS = "ruststream", "ruststream_internal", "ruststream_tasks"

# An overdue task takes another way through the triggers of the plain edition.
OPTIONS = [
    "",
    ", priority => 1",
    ", delay => '1 h'",
    ", run_at => now() + '1 h'",
    ", run_at => now() - '1 h'::interval",
    """, headers => '{"a": "b"}'""",
    ", partition_key => 7",
]

APP = """
import pg_ruststream
@pg_ruststream.task
def nothing(): pass
"""

SETTINGS = """
import os
INSTALLED_APPS = ["pg_ruststream.django"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql"}}
DATABASES["default"] |= {"NAME": os.environ["PGDATABASE"]}
"""

DJANGO_TASKS = """
import pg_ruststream.django
from django.tasks import task

@task
def plain(): pass

@pg_ruststream.django.options(debounce=1)
@task
def debounced(): pass

@pg_ruststream.cron("@yearly")
@task
def yearly(): pass
"""

DJANGO_ENQUEUES = """
from django.utils import timezone
from shop.tasks import debounced, plain

for options in (
    {}, {"priority": 1}, {"delay": 60}, {"run_after": timezone.now()},
    {"queue_name": "default"}, {"partition_key": 7}, {"unique_key": "django"},
):
    assert plain.using(**options).enqueue()
assert plain.using(unique_key="django").enqueue() is None
assert debounced.enqueue() and len(plain.enqueue_many([(), ()])) == 2
"""


def grants(page, role):
    return re.findall(rf"(?m)^GRANT [^;]*\sTO {role};", page)


def connect(database, role=None):
    return psycopg.connect(dbname=database, user=role, autocommit=True)


@pytest.fixture(scope="module", autouse=True)
def roles():
    with connect("postgres") as admin:
        for role in "app", "publisher":
            if not admin.execute("SELECT to_regrole(%s)", [role]).fetchone()[0]:
                admin.execute(f"CREATE ROLE {role} LOGIN")


@pytest.fixture
def project(tmp_path):
    """Provide a function that runs "python -m" as a role, beside a Django project."""
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/tasks.py").write_text(DJANGO_TASKS)
    (tmp_path / "settings.py").write_text(SETTINGS + 'INSTALLED_APPS += ["shop"]')
    (tmp_path / "app.py").write_text(APP)

    def run(database, role, *arguments):
        env = dict(PGDATABASE=database, PGUSER=role, DJANGO_SETTINGS_MODULE="settings")
        with open(tmp_path / "log", "w") as log:
            process = prefork.start(
                *arguments, cwd=tmp_path, env=os.environ | env, stderr=log
            )
        try:
            return (tmp_path / "log").read_text() if process.wait(PATIENCE) else "done"
        finally:
            process.kill()

    return run


@pytest.fixture
def shop():
    """Provide a superuser's connection to a database that the guide has prepared."""
    with connect("postgres") as admin:
        admin.execute("CREATE DATABASE shop")
        with connect("shop") as shop:
            shop.execute(
                "REVOKE TEMP ON DATABASE shop FROM PUBLIC;"
                "CREATE TABLE orders (id serial, is_shipped boolean);"
                "ALTER TABLE orders OWNER TO app;" + ADMINISTRATOR
            )
            yield shop
        admin.execute("DROP DATABASE shop (FORCE)")
        admin.execute("DROP ROLE worker")


def test_a_restricted_owner(shop):
    with connect("shop", "worker") as worker, connect("shop", "app") as app:
        worker.execute(SCRIPT)
        worker.execute(OWNER)
        worker.execute("INSERT INTO orders DEFAULT VALUES")
        app.execute("""INSERT INTO tasks.shipping (payload) VALUES ('{"order": 1}')""")
        worker.execute(SCRIPT)  # an upgrade
        worker.execute("CALL ruststream.drain('shipping')")
        assert app.execute("TABLE orders").fetchall() == [(1, True)]
        with pytest.raises(InsufficientPrivilege):
            worker.execute("DROP TABLE orders")

        worker.execute(UNINSTALL)
        with pytest.raises(InsufficientPrivilege) as refusal:
            worker.execute(SCRIPT)
        shop.execute(refusal.value.diag.message_hint.partition(" run ")[2][:-1])
        worker.execute(SCRIPT)


def test_prepared_schemas_keep_no_grants(shop):
    for schema in SCHEMAS[:2]:
        shop.execute(
            f"GRANT USAGE ON SCHEMA {schema} TO app WITH GRANT OPTION; SET ROLE app;"
            f"GRANT USAGE ON SCHEMA {schema} TO PUBLIC; RESET ROLE;"
            f"ALTER DEFAULT PRIVILEGES FOR ROLE worker IN SCHEMA {schema}"
            " GRANT ALL ON TABLES TO app"
        )
    with connect("shop", "worker") as worker:
        worker.execute(SCRIPT)
    query = """SELECT has_schema_privilege('app', 'ruststream', 'USAGE'),
        has_table_privilege('app', 'ruststream_internal.subscription', 'TRIGGER')"""
    assert shop.execute(query).fetchone() == (False, False)


def test_unsafe_schemas_are_refused(shop):
    shop.execute("CREATE SCHEMA ruststream_tasks AUTHORIZATION worker")
    imitation = """
        CREATE TABLE ruststream_internal.memo ();
        CREATE FUNCTION ruststream.version() RETURNS text RETURN '99';
        ALTER TABLE ruststream_internal.memo OWNER TO app;
        ALTER FUNCTION ruststream.version OWNER TO app"""
    cases = [
        (imitation, "is not empty"),
        ("DROP SCHEMA ruststream", '"ruststream" does not'),
        ("DROP SCHEMA ruststream_internal", '"ruststream_internal" does not'),
        (
            "DROP SCHEMA ruststream_tasks",
            "CREATE SCHEMA ruststream_tasks AUTHORIZATION",
        ),
        (
            "CREATE TABLE ruststream_tasks.queue ();"
            "ALTER TABLE ruststream_tasks.queue OWNER TO app",
            "cannot be used",
        ),
    ]
    for change, message in (
        ("CREATE DOMAIN {}.planted AS int", "is not empty"),
        ("ALTER SCHEMA {} OWNER TO app", "belongs to role app"),
        ("GRANT CREATE ON SCHEMA {} TO PUBLIC", "REVOKE CREATE .* FROM PUBLIC"),
    ):
        cases += [(change.format(schema), message) for schema in SCHEMAS[:2]]
        cases.append((change.format(SCHEMAS[2]), "cannot be used"))
    for change, message in cases:
        with pytest.raises(psycopg.Error, match=message):
            with shop.transaction(force_rollback=True):
                shop.execute(f"{change}; SET LOCAL ROLE worker")
                pg_ruststream.apply(shop)
    # The role worker could replace the code that this superuser would then run.
    with pytest.raises(InsufficientPrivilege, match="belongs to role worker"):
        shop.execute(SCRIPT)


@pytest.mark.parametrize(
    "command", ["pg_ruststream apply app", "django migrate"], ids=["apply", "migrate"]
)
def test_installers_use_prepared_schemas(shop, project, command):
    shop.execute("CREATE SCHEMA ruststream_tasks AUTHORIZATION worker")
    shop.execute("GRANT CREATE ON SCHEMA public TO worker")  # for django_migrations
    assert "is missing" in project("shop", "worker", "pg_ruststream", "work", "app")
    for _ in range(2):
        assert project("shop", "worker", *command.split()) == "done"
    query = "SELECT owner::text FROM ruststream.subscriptions WHERE name = 'default'"
    assert shop.execute(query).fetchall() == [("worker",)]


def test_other_callers_learn_the_owner(shop):
    with connect("shop", "worker") as worker, connect("shop", "app") as app:
        worker.execute(SCRIPT)
        worker.execute(
            "GRANT USAGE ON SCHEMA ruststream_internal TO app;"
            "GRANT ALL ON ruststream_internal.memo TO app"
        )
        with pytest.raises(InsufficientPrivilege, match="Connect as worker"):
            app.execute("DELETE FROM ruststream_internal.memo")


@pytest.fixture
def publisher(db, edition):
    """Provide a connection of the role publisher, without the grants of earlier tests."""
    db.execute("GRANT USAGE ON SCHEMA public TO publisher")
    name = db.connection.info.dbname
    with connect(name, "publisher") as connection:
        yield connection
    with connect(name) as admin:
        admin.execute("DROP OWNED BY publisher")


def allow_publish(db, edition):
    """Give the grants on the edition's own objects.  The extension needs none."""
    for grant in grants(GUIDE, "publisher") if edition == "plain" else []:
        if " emails " not in grant:
            db.execute(grant)


def test_workers_name_their_role(db, edition, publisher, project):
    database = db.connection.info.dbname
    assert project(database, "app", "django", "migrate") == "done"
    for _ in "without grants", "with a publisher's":
        for command in "pg_ruststream work app", "django ruststream_worker":
            error = project(database, "publisher", *command.split())
            assert re.search("cannot start: .*(as role|member of) app", error, re.S)
        allow_publish(db, edition)


@pytest.mark.parametrize("form", ["row_lock", "lease"])
def test_each_option_of_publish(db, edition, publisher, form):
    db.execute(
        "SELECT ruststream.create_queue('emails', %s, groups => true,"
        " partition_key => true, unique_key => true)",
        [form],
    )
    db.execute("SELECT ruststream.subscribe('emails', 'emails', NULL)")
    allow_publish(db, edition)
    basic, for_keys = [g for g in grants(GUIDE, "publisher") if " emails " in g]

    def publish(options, queue="'emails'", payload="'1'"):
        call = f"SELECT ruststream.publish({queue}, {payload}, 'emails'{options})"
        return publisher.execute(call).fetchone()[0]

    db.execute(basic)
    for option in OPTIONS:
        assert publish(option)
        assert publish(option, "'emails'::regclass", "'1'::json")
    db.execute(for_keys)
    for key, option in enumerate(OPTIONS):
        assert publish(f"{option}, unique_key => '{key}'")
        assert publish(f"{option}, unique_key => '{key}'") is None
    with pytest.raises(InsufficientPrivilege):
        publisher.execute("SELECT payload FROM emails")


def test_each_option_of_enqueue(db, url, edition, publisher, project):
    task = pg_ruststream.task(lambda: None, name="plain")
    debounced = pg_ruststream.task(lambda: None, name="debounced", debounce=1)
    pg_ruststream.apply(url)
    database = db.connection.info.dbname
    assert project(database, "app", "django", "migrate") == "done"
    allow_publish(db, edition)
    db.execute("".join(grants(REFERENCE, "publisher")))

    times = [{}, {"delay": 60}, {"run_at": datetime(2000, 1, 1, tzinfo=UTC)}]
    for key, options in enumerate([*times, {"priority": 1}, {"partition_key": 7}]):
        assert task.using(**options).enqueue(publisher)
        assert len(task.using(**options).enqueue_many(publisher, [(), ()])) == 2
        assert task.using(**options, unique_key=key).enqueue(publisher)
        assert task.using(**options, unique_key=key).enqueue(publisher) is None
    for options in *times, {"priority": 1}:
        assert debounced.using(**options).enqueue(publisher)
    shell = "django", "shell", "-c", DJANGO_ENQUEUES
    assert project(database, "publisher", *shell) == "done"
    with pytest.raises(InsufficientPrivilege):
        publisher.execute("SELECT payload FROM ruststream_tasks.task")


def test_the_grants_for_own_tables(db, edition, publisher):
    blocks = re.findall(r"(?ms)^```sql\n(.*?)^```", OWN_TABLE)
    orders, privileges, *_, sales, _ = blocks
    db.execute(orders + privileges + sales)
    # The trigger of "sale" needs no grant on the edition.
    db.execute("GRANT INSERT ON sale, paid_sale TO publisher")
    publisher.execute("INSERT INTO sale VALUES (1, 'paid')")
    assert db.column("SELECT unique_key FROM paid_sale") == ["1"]

    # The table has columns only for the options with a time.
    db.execute("ALTER TABLE orders ALTER total SET DEFAULT 0")
    allow_publish(db, edition)
    for option in "", *(o for o in OPTIONS if "delay" in o or "run_at" in o):
        call = f"SELECT ruststream.publish('orders', NULL::jsonb{option})"
        assert publisher.execute(call).fetchone()[0]
