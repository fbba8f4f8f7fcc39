"""Child processes, idle transactions, stale connections, and a server that vanishes."""

import multiprocessing
import select
import signal
import socket
import struct
import threading
from contextlib import suppress

import pytest

import pg_ruststream
from pg_ruststream.database import network

# The editions do not differ here.
pytestmark = [
    pytest.mark.long,
    pytest.mark.parametrize("edition", ["extension"], indirect=True),
]

IP_MINTTL = 21  # Linux drops packets with a lower time to live.


def test_a_task_can_terminate_its_child_processes(db, url):
    context = multiprocessing.get_context("fork")
    codes = []

    @pg_ruststream.task
    def compute(connection):
        # The signal may arrive before the child has run any code.
        for _ in range(10):
            child = context.Process(target=threading.Event().wait)
            child.start()
            child.terminate()
            child.join(5)
            codes.append(child.exitcode)
            child.kill()
        connection.execute("INSERT INTO done VALUES (1)")
        last.enqueue(connection)

    @pg_ruststream.task
    def last(connection):
        connection.execute("INSERT INTO done VALUES (2)")
        worker.stop()

    pg_ruststream.apply(url)
    compute.enqueue(db.connection)
    worker = pg_ruststream.Worker(url)
    worker.run()  # Only the main thread handles signals.
    assert codes == [-signal.SIGTERM] * 10
    assert db.done() == [1, 2]


def test_a_task_may_idle_in_its_transaction(db, stack, work):
    is_late = """EXISTS (SELECT FROM pg_stat_activity WHERE state = 'idle in transaction'
        AND datname = current_database() AND state_change < now() - interval '0.6 s')"""
    insert = stack.inserter(lambda: db.until(is_late))
    db.execute("ALTER ROLE app SET idle_in_transaction_session_timeout = 500")
    try:
        work(stack.database())
        insert.enqueue(db.connection, 1)
        db.until(lambda: db.done() or db.failures())
    finally:
        db.execute("ALTER ROLE app RESET ALL")
    assert (db.done(), db.failures()) == ([1], [])


def test_stale_connections_cost_no_attempt(db, stack, work):
    insert = stack.inserter(threading.Barrier(4, timeout=20).wait)
    work(stack.database(), concurrency=4, pool_size=4)
    for total in 4, 8:
        for _ in range(4):
            insert.enqueue(db.connection, 1)
        db.until(lambda: len(db.done()) == total or db.failures())
        assert db.failures() == []
        db.execute(
            "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity"
            " WHERE datname = current_database() AND usename = user"
            " AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        )


class Relay(threading.Thread):
    """A TCP port that leads to the server's socket."""

    def __init__(self, info):
        super().__init__(daemon=True)
        self.path = f"{info.host}/.s.PGSQL.{info.port}"
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.peers = {}
        self.silent = []
        self.must_vanish = self.must_crash = self.must_end = False

    def run(self):
        while not self.must_end:
            for ready in select.select([self.listener, *self.peers], [], [], 0.05)[0]:
                if ready is self.listener:
                    client, server = ready.accept()[0], socket.socket(socket.AF_UNIX)
                    server.connect(self.path)
                    self.peers |= {client: server, server: client}
                elif ready in self.peers:
                    self.forward(ready)
            if self.must_vanish:
                self.vanish()
            if self.must_crash:
                self.crash()
        for each in self.listener, *self.peers, *self.silent:
            each.close()

    def forward(self, source):
        with suppress(ConnectionError):
            if data := source.recv(65536):
                return self.peers[source].sendall(data)
        for each in source, self.peers[source]:
            del self.peers[each]
            each.close()

    def crash(self):
        """Send a last warning, as a crashing server does, and refuse the next statement."""
        warning = b"SWARNING\0C57P02\0Mterminating connection\0\0"
        reset = struct.pack("ii", 1, 0)
        for each in self.peers:
            if each.family != socket.AF_UNIX:
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                each.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, reset)
                with suppress(ConnectionError):
                    each.sendall(b"N" + struct.pack("!i", 4 + len(warning)) + warning)
            each.close()
        self.peers = {}
        self.must_crash = False

    def vanish(self):
        """Let the kernel drop each packet of the open connections, also keepalives."""
        for each in self.peers:
            if each.family == socket.AF_UNIX:
                each.close()
            else:
                each.setsockopt(socket.IPPROTO_IP, IP_MINTTL, 255)
                self.silent.append(each)
        self.peers = {}
        self.must_vanish = False


@pytest.fixture
def relay(db):
    relay = Relay(db.connection.info)
    relay.start()
    yield relay
    relay.must_end = True
    relay.join()


def test_a_crash_of_the_server_fails_no_later_task(db, relay, stack, work):
    insert = stack.inserter()
    worker = work(stack.database("%s:%d" % relay.listener.getsockname()))
    insert.enqueue(db.connection, 1)
    db.until(lambda: db.done() and not worker.executor.jobs)
    relay.must_crash = True
    db.until(lambda: not relay.must_crash)
    insert.enqueue(db.connection, 2)
    db.until(lambda: db.done() == [1, 2] or db.failures())
    assert db.failures() == []


def test_a_server_that_vanishes(db, relay, stack, work, monkeypatch):
    monkeypatch.setattr(network, "SILENCE", 2)
    insert = stack.inserter()
    work(stack.database("%s:%d" % relay.listener.getsockname()))
    insert.enqueue(db.connection, 1)
    db.until(db.done)
    # A connection that is still opening would wait for connect_timeout instead.
    db.until(
        "EXISTS (SELECT FROM pg_stat_activity WHERE query ~ '^CALL .*wait'"
        " AND state = 'active' AND state_change < now() - interval '50 ms')"
    )
    relay.must_vanish = True
    db.until(lambda: not relay.must_vanish)
    insert.enqueue(db.connection, 2)
    db.until(lambda: db.done() == [1, 2])
    assert db.failures() == []
