"""The measurements of test/bench/idle, which explains them."""

import contextlib
import http.server
import os
import re
import select
import socket
import socketserver
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import psycopg

KINDS = ["SQL handler", "`--exec`", "`--url`", "Python"]
PROGRAM = os.environ["PROGRAM"]
GUIDE = Path(__file__).parents[2] / "docs/editions/plain-sql.md"
ENVIRONMENT = {"no_proxy": "*", "RUSTSTREAM_HTTP_SECRET": "whsec_c2VjcmV0"}
SETTLING = 15
DURATION = 60

# Each handler stores the time of its start.
SQL_HANDLER = """
    CREATE TABLE started (at float8);
    CREATE FUNCTION note(payload jsonb) RETURNS void LANGUAGE plpgsql AS
        'BEGIN INSERT INTO started VALUES (extract(epoch FROM clock_timestamp())); END'"""
PYTHON_TASK = """
import time
import pg_ruststream

@pg_ruststream.task
def note():
    with open("started", "a") as file:
        print(time.time(), file=file)
"""


def serve(server):
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server


class Relay(socketserver.BaseRequestHandler):
    """Forwards a connection to the server, and counts it and its bytes."""

    def handle(self):
        path = f"{os.environ['PGHOST']}/.s.PGSQL.{os.environ.get('PGPORT', 5432)}"
        self.server.connections += 1
        with (
            socket.socket(socket.AF_UNIX) as server,
            contextlib.suppress(ConnectionError),
        ):
            server.connect(path)
            peers = {self.request: server, server: self.request}
            while True:
                for sender in select.select(list(peers), [], [])[0]:
                    if not (data := sender.recv(65536)):
                        return
                    self.server.bytes[sender is server] += len(data)
                    peers[sender].sendall(data)


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open(self.server.started, "a") as file:
            print(time.time(), file=file)
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *arguments):
        pass


class Case:
    """A database with one queue, and its worker."""

    def __init__(self, stack, kind, poll_interval, has_relay):
        self.kind = kind
        self.poll_interval = poll_interval
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.started = self.directory / "started"
        self.started.touch()
        self.name = f"idle_{time.time_ns()}"
        ADMIN.execute(f"CREATE DATABASE {self.name}")
        self.url = f"postgresql:///{self.name}"
        subprocess.run([PROGRAM, "install", self.url], check=True, capture_output=True)
        self.db = stack.enter_context(psycopg.connect(self.url, autocommit=True))
        self.command = self.subscribe()
        self.db.execute(
            "SELECT ruststream.alter_subscription(name, poll_interval => %s)"
            " FROM ruststream.subscriptions",
            [poll_interval],
        )
        [(self.queue,)] = self.db.execute(
            "SELECT queue::text FROM ruststream.subscriptions"
        )
        if has_relay:
            self.relay = serve(socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay))
            self.relay.connections, self.relay.bytes = 0, [0, 0]
            self.url = (
                f"postgresql://127.0.0.1:{self.relay.server_address[1]}/{self.name}"
            )

    def subscribe(self):
        """Create the queue, and return the command of its worker."""
        if self.kind == "Python":
            (self.directory / "tasks.py").write_text(PYTHON_TASK)
            python = [sys.executable, "-m", "pg_ruststream"]
            self.run([*python, "apply", "tasks"]).wait()
            enqueue = (
                f"import psycopg, tasks\nwith psycopg.connect('{self.url}') as connection:"
                " tasks.note.enqueue(connection)"
            )
            self.run([sys.executable, "-c", enqueue]).wait()
            return lambda: [*python, "work", "tasks"]
        self.db.execute(SQL_HANDLER)
        self.db.execute(
            "SELECT ruststream.subscribe('jobs', ruststream.create_queue('jobs', form => %s), %s)",
            ["row_lock", "note"] if self.kind == "SQL handler" else ["lease", None],
        )
        self.db.execute("INSERT INTO jobs (payload) VALUES ('1')")
        options = []
        if self.kind == "`--exec`":
            options = ["jobs", "--exec", "date +%s.%N >>started"]
        elif self.kind == "`--url`":
            receiver = serve(
                http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
            )
            receiver.started = self.started
            options = ["jobs", "--url", f"http://127.0.0.1:{receiver.server_port}/"]
        return lambda: [PROGRAM, "work", self.url, *options]

    def run(self, command):
        return subprocess.Popen(
            command,
            cwd=self.directory,
            env=os.environ | ENVIRONMENT | {"DATABASE_URL": self.url},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )

    def start(self, stack):
        worker = stack.enter_context(self.run(self.command()))
        stack.callback(worker.terminate)

    def starts(self):
        if self.kind == "SQL handler":
            return [
                at for (at,) in self.db.execute("SELECT at FROM started ORDER BY at")
            ]
        return [float(at) for at in self.started.read_text().split()]

    def await_start(self, before):
        """Return the time of the start that follows this many others."""
        deadline = time.time() + 30
        while len(starts := self.starts()) == before:
            if time.time() > deadline:
                sys.exit(f"{self.kind}: the task has not started")
            time.sleep(0.1)
        return starts[-1]

    def counts(self):
        [(transactions,)] = ADMIN.execute(
            "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = %s",
            [self.name],
        )
        return transactions, self.relay.connections, *self.relay.bytes

    def lateness(self, delay):
        """Publish a copy of the first task.  Return the ms from its due time to its start."""
        before = len(self.starts())
        columns = "payload" + ", group_name" * (self.kind == "Python")
        due = time.time() + delay
        self.db.execute(
            f"INSERT INTO {self.queue} (retry_after, {columns})"
            f" SELECT to_timestamp(%s), {columns} FROM {self.queue} LIMIT 1",
            [due],
        )
        # Leave the processors to the worker.
        time.sleep(delay + 0.1)
        return (self.await_start(before) - due) * 1000


def measure_traffic(stack):
    cases = [
        Case(stack, kind, each, True) for each in ("1 s", "10 min") for kind in KINDS
    ]
    for case in cases:
        case.start(stack)
    for case in cases:
        case.await_start(0)
        case.db.close()
    time.sleep(SETTLING)
    before = [case.counts() for case in cases]
    time.sleep(DURATION)
    print("| worker | `poll_interval` | transactions per second | connections per minute "
          "| bytes per second to the server | from it |")  # fmt: skip
    print("| --- | --- | ---: | ---: | ---: | ---: |")
    for case, old in zip(cases, before, strict=True):
        transactions, connections, sent, received = (
            (new - each) / DURATION
            for new, each in zip(case.counts(), old, strict=True)
        )
        # The server publishes the counts of an idle session up to ten seconds late.
        transactions *= sent > 0
        print(
            f"| {case.kind} | {case.poll_interval} | {transactions:.2f} "
            f"| {connections * 60:.0f} | {sent:.0f} | {received:.0f} |"
        )


def measure_starts(stack):
    cases = [Case(stack, kind, "10 min", False) for kind in KINDS]
    trigger = re.search(
        r"(?s)CREATE FUNCTION notify_workers.*?(?=```)", GUIDE.read_text()
    )
    for case in cases:
        case.db.execute(trigger[0].replace("ON emails", f"ON {case.queue}"))
        case.start(stack)
    rested, frequent, delayed = ({case: [] for case in cases} for _ in range(3))
    for _ in range(5):
        time.sleep(SETTLING)
        for case in cases:
            rested[case].append(case.lateness(0))
    for _ in range(21):
        for case in cases:
            frequent[case].append(case.lateness(0))
    time.sleep(SETTLING)
    for case in cases:
        delayed[case] += [case.lateness(2), case.lateness(0.7)]
    print("\n| worker, with the trigger | median ms to the start | after a rest "
          "| most ms after a due time |")  # fmt: skip
    print("| --- | ---: | ---: | ---: |")
    for case in cases:
        print(
            f"| {case.kind} | {statistics.median(frequent[case]):.1f} "
            f"| {statistics.median(rested[case]):.1f} | {max(delayed[case]):.0f} |"
        )


ADMIN = psycopg.connect(autocommit=True)
for name, measure in ("traffic", measure_traffic), ("starts", measure_starts):
    if sys.argv[1:] in ([], [name]):
        with contextlib.ExitStack() as stack:
            measure(stack)
