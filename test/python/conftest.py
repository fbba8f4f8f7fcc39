"""Fixtures for python.pl: a database of each edition on the server in PGHOST."""

import asyncio
import inspect
import logging
import multiprocessing
import os
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import time
import zlib
from collections import defaultdict
from pathlib import Path

import psycopg
import pytest

import pg_ruststream
from pg_ruststream.api import definitions, hooks, tasks

PATIENCE = float(os.environ.get("PG_TEST_TIMEOUT_DEFAULT", 20))
# PythonTest.pm chooses ruststream for the files that use no views.
EXTENSION = os.environ.get("RUSTSTREAM_TEST_EXTENSION", "ruststream_derive")

# The state that a client must not leave in the sessions of a pooler.
SESSION_STATE = """
    SELECT name FROM pg_prepared_statements
    UNION ALL SELECT name FROM pg_settings WHERE source = 'session'
        AND name NOT IN ('application_name', 'client_encoding', 'DateStyle', 'TimeZone')
    UNION ALL SELECT 'lock' FROM pg_locks
        WHERE locktype = 'advisory' AND pid = pg_backend_pid()
"""


def pytest_configure(config):
    config.addinivalue_line("markers", "long: only the long run has this test")
    config.addinivalue_line("markers", "both_editions: of security or the one commit")
    config.addinivalue_line("markers", "other_edition: only the release run has it")
    config.addinivalue_line("markers", "fresh_workers: workers do not use prefork.py")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Choose one edition for each long case, by its name, and mark the other.

    A test keeps both if it takes the argument `edition`, or has the mark both_editions.
    """
    cases = defaultdict(dict)
    for item in items:
        edition = hasattr(item, "callspec") and item.callspec.params.get("edition")
        marks = {mark.name for mark in item.iter_markers()}
        if not edition or "long" not in marks or "both_editions" in marks:
            continue
        if "edition" not in inspect.signature(item.function).parameters:
            name = item.originalname + item.callspec.id.replace(edition, "")
            cases[item.path, name][edition] = item
    for (_, name), editions in cases.items():
        if len(editions) == 2:
            other = "plain" if zlib.crc32(name.encode()) % 2 else "extension"
            editions[other].add_marker("other_edition")


def apply_app(directory, url):
    """Run the command "apply app" in a fork, which has imported the libraries already.

    Its messages go to the file log in the directory.
    """

    def run():
        os.chdir(directory)
        sys.stderr = open("log", "a")
        logging.root.handlers.clear()  # pytest's
        sys.path.insert(0, str(directory))
        sys.argv[1:] = "apply", "app", "--database", url
        runpy.run_module("pg_ruststream", run_name="__main__")

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    process.join()
    assert process.exitcode == 0


@pytest.fixture(scope="session", params=["extension", "plain"])
def edition(request):
    """Create a database for the ordinary role app.  apply installs the plain edition."""
    name = f"python_{request.param}"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        if not admin.execute("SELECT to_regrole('app')").fetchone()[0]:
            admin.execute("CREATE ROLE app LOGIN")
        admin.execute(f"DROP DATABASE IF EXISTS {name} (FORCE)")
        admin.execute(f"CREATE DATABASE {name} OWNER app")
    if request.param == "extension":
        with psycopg.connect(dbname=name) as admin:
            admin.execute(f"CREATE EXTENSION {EXTENSION} CASCADE")
    pg_ruststream.apply(f"dbname={name} user=app")
    return request.param


@pytest.fixture
def url(edition):
    return f"dbname=python_{edition} user=app"


class Database:
    """A connection in autocommit mode."""

    def __init__(self, connection):
        self.connection = connection
        self.execute = connection.execute

    def column(self, query):
        return [row[0] for row in self.execute(query)]

    def done(self):
        return self.column("SELECT n FROM done ORDER BY n")

    def failures(self, column="message"):
        return self.column(f"SELECT {column} FROM ruststream.failure")

    def tasks(self, column, condition="true"):
        return self.column(
            f"SELECT {column} FROM ruststream_tasks.task WHERE {condition} ORDER BY id"
        )

    def why(self, id):
        query = f"SELECT explanation FROM ruststream.why('ruststream_tasks.task', {id})"
        return self.column(query)[0]

    def groups(self):
        """Return the queue of each task that has not ended."""
        return self.tasks("group_name", "processed_at IS NULL")

    def dead(self):
        """Return the queue of each dead task."""
        return self.tasks("group_name", "outcome = 'dead'")

    def until(self, condition, pause=None):
        """Wait until a function or a SQL expression is true.

        By default, the pauses grow with the wait, or a busy machine would get more queries.
        """
        started_at = time.monotonic()
        while not (
            condition()
            if callable(condition)
            else self.column(f"SELECT {condition}")[0]
        ):
            waited = time.monotonic() - started_at
            assert waited < PATIENCE, (condition, self.failures())
            time.sleep(pause or min(0.02 + waited / 10, 0.2))


@pytest.fixture
def db(url):
    """Provide a database with only the table done, and delete all definitions later."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE done (n int)")
        yield Database(connection)
        # The sessions of a killed worker may still run, and could cause a deadlock.
        connection.execute("""
            SET client_min_messages = error;
            SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE datname = current_database() AND usename = user
                AND backend_type = 'client backend' AND pid <> pg_backend_pid();
            SELECT ruststream.unschedule(name) FROM ruststream.schedules;
            SELECT ruststream.unsubscribe(name) FROM ruststream.subscriptions;
            COMMIT;
            DROP SCHEMA IF EXISTS ruststream_tasks, public CASCADE;
            CREATE SCHEMA public
            """)
    for registry in tasks.tasks, tasks.handlers, definitions.queues, definitions.steps:
        registry.clear()
    definitions.table.clear()
    hooks.registered.clear()


@pytest.fixture
def work(db, url):
    """Provide a function that applies the definitions, and starts a worker's thread."""
    started = []

    def start(database=url, **options):
        pg_ruststream.apply(f"{url} application_name=apply")
        worker = pg_ruststream.Worker(database, **{"concurrency": 1} | options)
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()
        started.append((worker, thread))
        return worker

    yield start
    for worker, thread in started:
        worker.stop()
        thread.join(PATIENCE)
        assert not thread.is_alive()


class Rotating:
    """The role rotating, which is a member of app and needs a password."""

    def __init__(self, admin):
        self.admin = admin

    def change(self, password):
        self.admin.execute(f"ALTER ROLE rotating PASSWORD '{password}'")

    def disconnect(self):
        self.admin.execute(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
            " WHERE usename = 'rotating'"
        )


@pytest.fixture
def rotating(db):
    """Provide a Rotating with the password "first"."""

    def needs_password():
        try:
            psycopg.connect(dbname="postgres", user="rotating", passfile="none").close()
        except psycopg.OperationalError:
            return True

    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute("DROP ROLE IF EXISTS rotating")
        admin.execute("CREATE ROLE rotating LOGIN PASSWORD 'first' IN ROLE app")
        rules = Path(admin.execute("SHOW hba_file").fetchone()[0])
        rules.write_text("local all rotating scram-sha-256\n" + rules.read_text())
        admin.execute("SELECT pg_reload_conf()")
        db.until(needs_password)
        yield Rotating(admin)


def is_listening(path):
    """Try a socket, because its file appears before its server accepts connections."""
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(path) == 0


@pytest.fixture
def pooler(db):
    """Provide the URL of a PgBouncer in transaction mode, with three connections."""
    info = db.connection.info
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        Path(directory, "ini").write_text(
            f"[databases]\n* = host={info.host} port={info.port} user=app\n"
            f"[pgbouncer]\nlisten_addr =\nunix_socket_dir = {directory}\n"
            "auth_type = any\npool_mode = transaction\ndefault_pool_size = 3\n"
        )
        process = subprocess.Popen(["/usr/sbin/pgbouncer", "-q", f"{directory}/ini"])
        try:
            db.until(lambda: is_listening(f"{directory}/.s.PGSQL.6432"))
            yield f"host={directory} port=6432 user=app dbname={info.dbname}"
        finally:
            process.terminate()
            process.wait()


class Stack:
    """One of the ways in which a task reaches the database."""

    def __init__(self, name, edition):
        self.driver = name.split("-")[-1]
        self.is_async = name.startswith("Async")
        self.has_session = "Session" in name
        self.dbname = f"python_{edition}"

    def database(self, host="", **options):
        """Return the argument for Worker.  Only the long run imports SQLAlchemy."""
        if not self.has_session:
            return f"postgresql://app@{host}/{self.dbname}"
        from sqlalchemy import create_engine
        from sqlalchemy.ext.asyncio import create_async_engine

        create = create_async_engine if self.is_async else create_engine
        return create(f"postgresql+{self.driver}://app@{host}/{self.dbname}", **options)

    def inserter(self, inside=lambda: None, before=lambda: None, **options):
        """Return a task that calls `before`, inserts its argument, and calls `inside`."""
        from sqlalchemy import text

        sql = text if self.has_session else str

        def insert(n):
            before()
            pg_ruststream.begin().execute(sql(f"INSERT INTO done VALUES ({n})"))
            inside()

        async def insert_async(n):
            await asyncio.to_thread(before)
            connection = await pg_ruststream.begin_async()
            await connection.execute(sql(f"INSERT INTO done VALUES ({n})"))
            await asyncio.to_thread(inside)

        return pg_ruststream.task(**options)(insert_async if self.is_async else insert)


@pytest.fixture(
    params=[
        "Connection-psycopg",
        "AsyncConnection-psycopg",
        "Session-psycopg",
        "AsyncSession-psycopg",
        "AsyncSession-asyncpg",
    ]
)
def stack(request, edition):
    return Stack(request.param, edition)
