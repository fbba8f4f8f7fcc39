"""A slow server costs no task, no attempt and no session, and status shows a stuck worker.

The cases need more than a minute, because they use the real limits.  So they all run in
parallel, each with its own database and worker.
"""

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import conftest
import psycopg
import pytest
from conftest import EXTENSION, PATIENCE, Database
from test_children import Application
from test_silence import STILL_WAITING, Relay

import pg_ruststream

pytestmark = pytest.mark.long

EDITIONS = "extension", "plain"
WORKER = "FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'worker'"

CODE = """
    queue(lease="6 s")

    @task(max_attempts=1)
    def step(n):
        note(n)
        gate(f"gate{n}")
        begin().execute("INSERT INTO done VALUES (%s)", [n])
"""
LOCKED_CODE = """
    @pg_ruststream.handler("q")
    def handle(row):
        note(row["payload"])
"""


class Site:
    """A database, and a worker that reaches it through a relay."""

    def __init__(self, stack, name, edition, directory, code):
        admin = stack.enter_context(psycopg.connect(dbname="postgres", autocommit=True))
        admin.execute(f"CREATE DATABASE {name} OWNER app")
        stack.callback(admin.execute, f"DROP DATABASE {name} (FORCE)")
        self.admin = stack.enter_context(psycopg.connect(dbname=name, autocommit=True))
        if edition == "extension":
            self.admin.execute(f"CREATE EXTENSION {EXTENSION} CASCADE")
        self.edition, self.url = edition, f"dbname={name} user=app"
        pg_ruststream.apply(self.url)
        connection = stack.enter_context(psycopg.connect(self.url, autocommit=True))
        connection.execute("""CREATE TABLE done (n int);
            SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL)""")
        self.db = Database(connection)
        self.app = Application(self.db, self.url, directory, has_fresh_workers=True)
        self.app.define(code)
        self.relay = Relay(connection.info)
        self.relay.start()
        stack.callback(self.close)

    def close(self):
        for process in self.app.processes:
            process.kill()
            process.wait()
        self.relay.must_end = True
        self.relay.join()

    def work(self, settings=""):
        url = f"{self.relay.url}&application_name=worker{settings}"
        self.worker = self.app.work("--database", url, "--grace=0", "--concurrency=2")
        self.until("EXISTS (SELECT FROM ruststream.external_workers)")
        # The waiter or the poller must have finished connecting, which has a time limit.
        self.until(f"count(*) >= 2 {WORKER} AND query <> ''")

    def start_task(self):
        """Start task 1, which runs until its gate opens."""
        self.app.enqueue("step", 1)
        self.until(self.app.notes)

    def until(self, condition):
        self.db.until(condition, pause=0.5)

    def until_logged(self):
        """Wait for the lines that a wait gets after 30 s and after 60 s."""
        for pattern in f"{STILL_WAITING} 3", f"{STILL_WAITING} 6":
            self.until(lambda: pattern in self.app.log())

    def until_unserved(self, name):
        self.until(
            f"state = 'unserved' FROM ruststream.status WHERE subscription = '{name}'"
        )

    @contextmanager
    def keeping_sessions(self):
        """Check that the worker neither closes nor opens a connection."""
        clients = self.relay.clients.copy()
        yield
        assert self.relay.clients == clients and clients <= self.relay.peers.keys()

    def check_tasks(self, *numbers):
        """Let the tasks finish, and check that each has had one start and one attempt."""
        for n in numbers:
            self.app.open(f"gate{n}")
        self.until(lambda: not self.db.groups())
        assert self.db.tasks("outcome") == ["completed"] * len(numbers)
        assert self.db.tasks("attempt - 1") == [1] * len(numbers)
        assert sorted(map(int, self.app.notes())) == self.db.done() == list(numbers)
        assert self.db.failures() == []

    def terminate(self):
        self.worker.send_signal(signal.SIGTERM)
        assert self.worker.wait(PATIENCE) == 0


def table_lock(site):
    """The lock outlasts the lease of a running task, and delays the ack of another."""
    site.work()
    site.start_task()
    site.app.enqueue("step", 2)
    site.until(lambda: len(site.app.notes()) == 2)
    with psycopg.connect(site.url) as migration:
        migration.execute("LOCK ruststream_tasks.task IN SHARE MODE")
        site.app.open("gate2")
        site.until(
            f"count(*) = 1 {WORKER} AND wait_event_type = 'Lock' AND query ~ 'settle'"
        )
        with site.keeping_sessions():
            site.until_logged()
    site.check_tasks(1, 2)


# The setting of the standby holds for the whole server, so both editions change it together.
both_editions = threading.Barrier(len(EDITIONS), timeout=PATIENCE + 30)


def absent_standby(site):
    """The commit of a claim waits.  Only the commits of these workers need the standby."""
    site.work("&options=-csynchronous_commit%3Don")
    both_editions.wait()
    try:
        configure(site.admin, "SET synchronous_standby_names = absent")
        # The server passes a reload on to its processes before it accepts a new session.
        # The checkpointer then publishes the setting before it serves this request.
        with psycopg.connect(dbname="postgres", autocommit=True) as later:
            later.execute("CHECKPOINT")
        site.app.enqueue("step", 1)
        site.until(f"count(*) = 1 {WORKER} AND wait_event = 'SyncRep'")
        with site.keeping_sessions():
            site.until_logged()
        assert site.app.notes() == []
        both_editions.wait()
    finally:
        configure(site.admin, "RESET synchronous_standby_names")
    site.check_tasks(1)


def frozen_server(site):
    """The server stands still for longer than the lease of a running task."""
    site.work()
    site.start_task()
    site.relay.is_frozen = True
    site.app.enqueue("step", 2)
    with site.keeping_sessions():
        site.until_logged()
    site.until_unserved("default")
    site.relay.is_frozen = False
    site.until(lambda: len(site.app.notes()) >= 2)
    site.check_tasks(1, 2)


def upgrade(site):
    """The catalog is locked for longer than the lease of a running task."""
    site.db.execute("SET lock_timeout = '10 s'")  # A failed wait reads the failures.
    site.work()
    site.start_task()
    with site.admin.transaction():
        site.admin.execute("LOCK ruststream_internal.subscription")
        with site.keeping_sessions():
            site.until_logged()
    site.app.enqueue("step", 2)
    site.check_tasks(1, 2)


def stuck_row_lock(site):
    """The claim of a row lock gets no answer, but the heartbeats would."""
    site.relay.deafens = lambda client, data: b"ruststream.claim('q', 1)" in data
    site.work()
    # A claim that is still on its way could lock the new task, which would count as running.
    has_claimed = "state = 'idle in transaction' AND query ~ 'claim..q., 1'"
    site.until(f"count(*) = 1 {WORKER} AND {has_claimed}")
    if site.edition == "plain":  # The poller may connect after the claim's child.
        site.until(lambda: len(site.relay.clients) >= 3)
    site.db.execute("SELECT ruststream.publish('q', '1')")
    with site.keeping_sessions():
        site.until_logged()
    site.until_unserved("q")
    site.terminate()
    assert site.app.notes() == []


def stuck_handlers(site):
    """The polls for SQL handlers get no answer, but the tasks still run."""
    site.db.execute("""CREATE FUNCTION handle(n jsonb) RETURNS void LANGUAGE sql AS '';
        SELECT ruststream.subscribe('sql', ruststream.create_queue('sql'), 'handle')""")
    site.work()
    site.until("count(*) = 2 FROM ruststream.external_workers")
    site.relay.deafens = lambda client, data: b"due_handlers" in data
    site.until(lambda: site.relay.deaf)
    site.db.execute("SELECT ruststream.publish('sql', '1')")
    with site.keeping_sessions():
        site.until_logged()
    site.until_unserved("sql")
    site.app.enqueue("step", 1)
    site.check_tasks(1)
    site.terminate()


def stuck_waiter(site):
    """The wait for tasks gets no answer, so the dispatcher polls."""
    site.relay.deafens = lambda client, data: b"LEAST('5 s'" in data
    site.work()
    site.until(lambda: site.relay.deaf)
    site.app.enqueue("step", 1)
    site.check_tasks(1)
    site.until_logged()
    assert len(site.relay.deaf) == 1
    site.terminate()


CASES = [
    *(
        (case, edition)
        for case in (table_lock, absent_standby, frozen_server, upgrade, stuck_row_lock)
        for edition in EDITIONS
    ),
    (stuck_handlers, "plain"),
    (stuck_waiter, "extension"),
]


def configure(admin, change):
    admin.execute(f"ALTER SYSTEM {change}")
    admin.execute("SELECT pg_reload_conf()")


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    """Start all cases, and provide their futures."""
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(conftest, "PATIENCE", PATIENCE + 30)
        admin = stack.enter_context(psycopg.connect(dbname="postgres", autocommit=True))
        if not admin.execute("SELECT to_regrole('app')").fetchone()[0]:
            admin.execute("CREATE ROLE app LOGIN")
        sites = {}
        for case, edition in CASES:
            name = f"{case.__name__}_{edition}"
            code = LOCKED_CODE if case is stuck_row_lock else CODE
            directory = tmp_path_factory.mktemp(name)
            sites[case, edition] = Site(stack, name, edition, directory, code)
        stack.callback(configure, admin, "RESET synchronous_commit")
        configure(admin, "SET synchronous_commit = local")
        threads = stack.enter_context(ThreadPoolExecutor(len(sites)))
        yield {key: threads.submit(key[0], site) for key, site in sites.items()}


@pytest.mark.parametrize("case, edition", CASES)
def test_slow_server(results, case, edition):
    results[case, edition].result()
