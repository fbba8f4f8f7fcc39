"""A server or a pooler that keeps its connections open, but does not answer."""

import select
import signal
import socket
import threading
from contextlib import suppress

import psycopg
import pytest
import test_children
from conftest import PATIENCE
from test_children import free_port, probe

import pg_ruststream
from pg_ruststream.worker import dispatcher, sessions

app = test_children.app

pytestmark = pytest.mark.long
plain = pytest.mark.parametrize("edition", ["plain"], indirect=True)

UNANSWERED = "the server has not answered in time"
SHORT_LIMITS = """
        from pg_ruststream.worker import dispatcher, sessions
        sessions.ANSWER_TIMEOUT, dispatcher._WAIT = 2, 0.1
"""
WAITING = "FROM pg_stat_activity WHERE wait_event_type = 'Lock'"


class Relay(threading.Thread):
    """Leads to the server, and drops the answers for the clients in `deaf`."""

    def __init__(self, info):
        super().__init__(daemon=True)
        self.path = f"{info.host}/.s.PGSQL.{info.port}"
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.host = "%s:%d" % self.listener.getsockname()
        self.url = f"postgresql://app@{self.host}/{info.dbname}?sslmode=disable"
        self.peers, self.clients, self.deaf = {}, set(), set()
        self.deafens = lambda client, data: False
        self.must_end = False

    def run(self):
        while not self.must_end:
            for ready in select.select([self.listener, *self.peers], [], [], 0.05)[0]:
                if ready is self.listener:
                    client, server = ready.accept()[0], socket.socket(socket.AF_UNIX)
                    server.connect(self.path)
                    self.peers |= {client: server, server: client}
                    self.clients.add(client)
                elif ready in self.peers:
                    self.forward(ready)
        for each in self.listener, *self.peers:
            each.close()

    def forward(self, source):
        target = self.peers[source]
        with suppress(ConnectionError):
            if data := source.recv(65536):
                if source in self.clients and self.deafens(source, data):
                    self.deaf.add(source)
                return target in self.deaf or target.sendall(data)
        for each in source, target:
            del self.peers[each]
            each.close()

    def deafen(self):
        self.deaf |= self.clients


@pytest.fixture
def relay(db):
    relay = Relay(db.connection.info)
    relay.start()
    yield relay
    relay.must_end = True
    relay.join()


@pytest.fixture
def short_limits(monkeypatch):
    monkeypatch.setattr(sessions, "ANSWER_TIMEOUT", 2)
    monkeypatch.setattr(dispatcher, "_WAIT", 0.1)


def test_no_task_gets_a_deaf_connection(db, relay, stack, work, short_limits, caplog):
    insert = stack.inserter()
    worker = work(stack.database(relay.host))
    insert.enqueue(db.connection, 1)
    db.until(lambda: db.done() and not worker.executor.jobs)
    relay.deafen()
    db.until(lambda: UNANSWERED in caplog.text)
    insert.enqueue(db.connection, 2)
    db.until(lambda: db.done() == [1, 2])
    assert db.failures() == []


@plain
def test_children_and_sql_handlers_work_again(db, relay, app):
    app.define(
        SHORT_LIMITS
        + """
        @task
        def insert(connection, n):
            connection.execute("INSERT INTO done VALUES (%s)", [n])
        """
    )
    db.execute(
        """CREATE FUNCTION handle(n jsonb) RETURNS void LANGUAGE sql
            AS 'INSERT INTO done VALUES (n::int)';
        SELECT ruststream.subscribe('q', ruststream.create_queue('q'), 'handle')"""
    )
    app.work("--database", relay.url)
    for n in 1, 2:
        app.enqueue("insert", n)
        db.execute(f"SELECT ruststream.publish('q', '{n}')")
        db.until(lambda: db.done().count(n) == 2)
        if n == 1:
            app.until_log("completed in")
            db.until(
                "count(*) = 1 FROM pg_stat_activity WHERE query ~ '^CALL .*serve'"
                " AND state = 'idle' AND state_change < now() - interval '1 s'"
            )
            relay.deafen()
            app.until_log(UNANSWERED)


@plain
def test_a_full_pooler_ends_no_handler(db, pooler, work, short_limits, caplog):
    @pg_ruststream.task(max_attempts=1)
    def wait(connection, n):
        connection.execute(
            "INSERT INTO done SELECT 1 FROM pg_advisory_xact_lock_shared(1)"
        )

    db.execute(
        """CREATE FUNCTION handle(n jsonb) RETURNS void LANGUAGE sql
            AS 'INSERT INTO done SELECT 2 FROM pg_advisory_xact_lock_shared(1)';
        SELECT ruststream.subscribe('q', ruststream.create_queue('q'), 'handle');
        SELECT ruststream.publish('q', '1'), pg_advisory_lock(1)"""
    )
    worker = work(pooler, concurrency=3)
    db.until(f"count(*) = 1 {WAITING}")
    wait.enqueue_many(db.connection, [(1,), (2,)])
    db.until(f"count(*) = 3 {WAITING}")
    pids = db.column(f"SELECT pid {WAITING} ORDER BY 1")
    db.until(lambda: UNANSWERED in caplog.text)
    silent_at = worker.session.watch.silent_at
    db.until(lambda: worker.session.watch.silent_at > silent_at + 1)
    assert db.column(f"SELECT pid {WAITING} ORDER BY 1") == pids
    db.execute("SELECT pg_advisory_unlock(1)")
    db.until(lambda: db.done() == [1, 1, 2])
    assert db.failures() == []


def test_a_lost_answer_costs_no_lease(db, relay, work, monkeypatch, caplog):
    """The worker gives up long before its usual limit."""
    monkeypatch.setattr(sessions, "ANSWER_TIMEOUT", 1000)
    monkeypatch.setattr(dispatcher, "_MIN_PATIENCE", 1)
    may_end = threading.Event()
    pg_ruststream.queue(lease="6 s")
    slow = pg_ruststream.task(name="slow")(lambda: may_end.wait(PATIENCE) and None)
    work(relay.url)
    slow.enqueue(db.connection)

    def deafens(client, data):
        return b"num_nulls" in data and not relay.deaf  # the search for cancelled tasks

    relay.deafens = deafens
    db.until(lambda: UNANSWERED in caplog.text)
    may_end.set()
    db.until(lambda: db.tasks("outcome") == ["completed"])


@pytest.mark.parametrize("ends_meanwhile", [False, True])
def test_a_renewal_whose_commit_is_unanswered(
    db, relay, work, short_limits, caplog, ends_meanwhile
):
    may_end, extending = threading.Event(), set()
    pg_ruststream.queue(lease="3 s")
    slow = pg_ruststream.task(name="slow")(lambda: may_end.wait(PATIENCE) and None)

    def deafens(client, data):
        if b"ruststream.extend" in data:
            extending.add(client)
        return client in extending and b"COMMIT\0" in data and not relay.deaf

    relay.deafens = deafens
    work(relay.url)
    slow.enqueue(db.connection)
    db.until(lambda: relay.deaf if ends_meanwhile else len(extending) > 1)
    may_end.set()
    db.until(lambda: db.tasks("outcome") == ["completed"])
    assert UNANSWERED in caplog.text
    assert "lost its lease" not in caplog.text and db.failures() == []


@plain
def test_a_poll_that_waits_for_an_upgrade_leaves_no_session(
    db, url, work, short_limits
):
    pg_ruststream.queue()
    work()
    db.until("EXISTS (SELECT FROM ruststream.external_workers)")
    with psycopg.connect(url) as upgrade:
        upgrade.execute("LOCK ruststream_internal.subscription")
        db.execute("SET lock_timeout = '5 s'")  # A failed wait reads the failures.
        db.until(f"count(*) > 0 {WAITING} AND query ~ 'due_handlers'")
        pids = db.column(f"SELECT pid {WAITING}")
        db.until(f"count(*) = 0 FROM pg_stat_activity WHERE pid = ANY (ARRAY{pids})")
    db.execute("RESET lock_timeout")


@pytest.mark.parametrize("moment", ["start", "idle", "task"])
def test_sigterm_ends_a_worker_that_gets_no_answer(db, relay, app, moment):
    app.define(
        """
        from pg_ruststream.worker import dispatcher, sessions
        sessions.ANSWER_TIMEOUT, sessions._STOP_TIMEOUT = 1000, 0.5
        dispatcher._WAIT = 0.1
        queue(lease="1 h")
        task(name="app.step")(lambda n: note(n) or gate())
        """
    )
    port, questions = free_port(), []

    def deafens(client, data):
        if data.startswith(b"Q"):
            questions.append(data)
        return bool(questions)

    if moment == "start":
        relay.deafens = deafens
    if moment == "task":
        app.enqueue("step", 1)
    grace = "0" if moment == "task" else "1000"
    worker = app.work(
        "--database", relay.url, "--grace", grace, "--health-port", str(port)
    )
    if moment != "start":
        db.until("EXISTS (SELECT FROM ruststream.external_workers)")
        app.until_notes(moment == "task")
        relay.deafens = deafens
    db.until(lambda: questions)
    assert probe(port) == 200
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(PATIENCE) == 0


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_a_wait_that_outlasts_sigterm_is_no_silence(db, url, monkeypatch, caplog):
    monkeypatch.setattr(sessions, "_STOP_TIMEOUT", 0.1)
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    worker = pg_ruststream.Worker(url)
    waiter = sessions.Waiter(worker.session, print)
    waiter.session.connect_again()
    worker.mailbox.stop(PATIENCE)
    waiter.wait(["default"], 1)
    waiter.close()
    assert UNANSWERED not in caplog.text
