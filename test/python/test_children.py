"""The command "work": one bad task hurts only itself."""

import os
import re
import signal
import socket
import subprocess
import sys
import textwrap
import time
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager, suppress
from unittest.mock import Mock

import prefork
import psutil
import psycopg
import pytest
from conftest import PATIENCE, apply_app

import pg_ruststream
from pg_ruststream.worker.dispatcher import Dispatcher

pytestmark = pytest.mark.fresh_workers

long = pytest.mark.long
# For rules in which the editions take no part.
one_edition = pytest.mark.parametrize("edition", ["extension"], indirect=True)

EMPTY = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"
SLEEPING = """EXISTS (SELECT FROM pg_stat_activity
    WHERE wait_event = 'PgSleep' AND query ~ 'pg_sleep.1000')"""

# The helpers of each application.  Files connect its tasks with the test.
PRELUDE = """
import asyncio, ctypes, os, subprocess, threading, time
import pg_ruststream
from pg_ruststream import begin, begin_async, delivery, queue, task

def note(*words):
    with open("notes", "a") as file:
        file.write(" ".join(map(str, words)) + "\\n")

def gate(name="gate"):
    while not os.path.exists(name):
        time.sleep(0.02)

async def gate_async(name="gate"):
    while not os.path.exists(name):
        await asyncio.sleep(0.02)

def freeze():
    "Keep the GIL, and let no signal handler run, without using CPU."
    mutex = ctypes.create_string_buffer(128)
    for _ in range(2):
        ctypes.PyDLL(None).pthread_mutex_lock(mutex)

def crash():
    os.kill(os.getpid(), 9)
"""


class Application:
    """A module in a directory, and the workers that serve it.

    If the test is about a worker's signals, exit or imports, the worker must be fresh:
    a new interpreter instead of a fork from prefork.py.
    """

    def __init__(self, db, url, directory, has_fresh_workers=False):
        self.db, self.url, self.directory = db, url, directory
        self.has_fresh_workers = has_fresh_workers
        self.processes = []
        (directory / "notes").touch()

    def start(self, arguments, is_fresh, **variables):
        """Start "python -m" in the directory, with further environment variables."""
        with open(self.directory / "log", "a") as log:
            options = dict(cwd=self.directory, env=os.environ | variables, stderr=log)
            if is_fresh:
                command = [sys.executable, "-m", *arguments]
                process = subprocess.Popen(command, **options)
            else:
                process = prefork.start(*arguments, **options)
        self.processes.append(process)
        return process

    def command(self, name, *options):
        arguments = ["pg_ruststream", name, "app", *options]
        return self.start(arguments, self.has_fresh_workers, DATABASE_URL=self.url)

    def define(self, code):
        (self.directory / "app.py").write_text(PRELUDE + textwrap.dedent(code))
        apply_app(self.directory, self.url)

    def work(self, *options):
        return self.command("work", *options)

    def enqueue(self, name, *numbers, queue="default", **options):
        task = pg_ruststream.Task(function=print, name=f"app.{name}", queue=queue)
        task.using(**options).enqueue_many(self.db.connection, [(n,) for n in numbers])

    def open(self, name="gate"):
        (self.directory / name).touch()

    def notes(self):
        return (self.directory / "notes").read_text().split()

    def log(self):
        return (self.directory / "log").read_text()

    def until_notes(self, count):
        self.db.until(lambda: len(self.notes()) >= count)
        return self.notes()

    def until_log(self, pattern, count=1):
        self.db.until(lambda: len(re.findall(pattern, self.log())) >= count)

    def until_gone(self, *pids):
        self.db.until(lambda: not any(map(is_alive, pids)))


@pytest.fixture
def app(db, url, tmp_path, request):
    application = Application(db, url, tmp_path, "fresh_workers" in request.keywords)
    yield application
    for process in application.processes:
        process.kill()
        process.wait()
    print(application.log())


def is_alive(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(int(pid)).status() != psutil.STATUS_ZOMBIE
    return False


def free_port():
    with socket.create_server(("", 0)) as listener:
        return listener.getsockname()[1]


def probe(port):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        return opener.open(f"http://127.0.0.1:{port}/", timeout=PATIENCE).status
    except urllib.error.HTTPError as error:
        return error.code


@contextmanager
def outage(db):
    """Keep all clients but the test from the database."""
    alter = f"ALTER DATABASE {db.connection.info.dbname} ALLOW_CONNECTIONS"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute(f"{alter} false")
        try:
            db.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
                " WHERE usename = user AND pid <> pg_backend_pid()"
            )
            yield
        finally:
            admin.execute(f"{alter} true")


# Stopping


@long
@pytest.mark.parametrize("reason", ["timeout", "cancel", "lost lease", "shutdown"])
def test_a_stop_ends_the_programs_the_query_and_the_locks(db, app, reason):
    app.define(f"""
        queue(lease="3 s")

        @task(timeout={1 if reason == "timeout" else None}, max_attempts=1)
        def hang(connection, n):
            for is_detached in False, True:
                note(subprocess.Popen(["sleep", "99"], start_new_session=is_detached).pid)
            try:
                connection.execute("LOCK done; SELECT pg_sleep(1000)")
            except Exception:
                note("caught")
            finally:
                note("finally")
        """)
    app.enqueue("hang", 1)
    worker = app.work("--grace", "0")
    if reason != "timeout":
        db.until(SLEEPING)
    if reason == "cancel":
        assert pg_ruststream.cancel(db.connection, 1)
    elif reason == "lost lease":
        db.execute("UPDATE ruststream_tasks.task SET locked_until = now() + '1 h'")
    elif reason == "shutdown":
        worker.terminate()
    *programs, word = app.until_notes(3)
    assert word == "finally"
    app.until_gone(*programs)
    db.until("NOT EXISTS (SELECT FROM pg_locks WHERE relation = 'done'::regclass)")
    app.until_log(r"task 1 \(app.hang\) .* after \d+\.\d+ s")
    failures = db.failures("concat(message, detail)")
    assert len(failures) == (reason in ("timeout", "shutdown"))
    error = "TimeoutError" if reason == "timeout" else "Interrupted"
    assert all(error in text and "in hang" in text for text in failures)


@long
@one_edition
@pytest.mark.parametrize(
    "kind, call, options",
    [
        ("def", "hold(n)", []),
        ("def", "hold(n)", ["--threads"]),
        ("async def", "await asyncio.to_thread(hold, n)", []),
    ],
    ids=["process", "thread", "to_thread"],
)
def test_timeouts_do_not_multiply_the_live_calls(db, app, kind, call, options):
    app.define(f"""
        import fcntl

        def hold(n):
            with open("slot", "w") as slot:
                fcntl.flock(slot, fcntl.LOCK_EX | fcntl.LOCK_NB)
                time.sleep(n)

        @task(timeout=1, max_attempts=1)
        {kind} slow(n):
            {call}
        """)
    app.enqueue("slow", 1000, 0)
    app.work("--concurrency", "1", *options)
    db.until(EMPTY)
    assert db.tasks("outcome") == ["dead", "completed"]


@long
def test_a_cancelled_task_keeps_its_key_until_it_has_ended(db, app):
    app.define("""
        @task
        def step(n):
            note("began")
            try:
                time.sleep(n)
            finally:
                note("ended")
        """)
    app.enqueue("step", 1000, 0, partition_key=7)
    app.work()
    app.until_notes(1)
    pg_ruststream.cancel(db.connection, 1)
    assert app.until_notes(4) == ["began", "ended"] * 2


@long
@one_edition
@pytest.mark.parametrize("name", ["in_thread", "in_loop"])
def test_a_task_that_obeys_leaves_the_shared_child_running(db, app, name):
    app.define("""
        @task
        def in_thread(n):
            note(subprocess.Popen(["sleep", "99"]).pid)
            gate()

        @task
        async def in_loop(n):
            note((await asyncio.create_subprocess_exec("sleep", "99")).pid)
            await gate_async()
        """)
    app.work("--threads")
    for count in 1, 2:
        app.enqueue(name, count)
        programs = app.until_notes(count)
    pg_ruststream.cancel(db.connection, 1)
    app.until_log("task 1 .* was cancelled")
    app.until_gone(programs[0])
    assert is_alive(programs[1])


@long
@one_edition
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_frozen_task_costs_no_other_an_attempt(db, app, kind):
    app.define(f"""
        @task(timeout=0.5, max_attempts=1)
        {kind} bad(n):
            freeze()

        @task(timeout=3, max_attempts=2)
        async def good(n):
            await asyncio.sleep(0.3)
        """)
    app.enqueue("good", 1, 2)
    app.enqueue("bad", 0)
    app.work()
    db.until(EMPTY)
    assert db.tasks("outcome") == ["completed", "completed", "dead"]
    assert [message[:12] for message in db.failures()] == ["TimeoutError"]
    assert "in freeze" in db.failures("concat(message, detail)")[0]


@long
@one_edition
def test_a_frozen_task_without_a_timeout_is_separated_and_named(db, app):
    app.define("""
        from pg_ruststream.worker import children, jobs
        children._MAX_FROZEN = jobs.LONG_TASK = 0.5

        @task
        async def step(n):
            await asyncio.sleep(0.3) if n else freeze()
        """)
    app.enqueue("step", 0, 1)
    app.work()
    db.until(lambda: db.tasks("outcome") == [None, "completed"])
    app.until_log(r"task 1 \(app.step\) .* without a timeout")


@long
@one_edition
def test_a_long_transaction_is_named(db, app):
    app.define("""
        from pg_ruststream.worker import runner
        runner.LONG_TRANSACTION = 0.2

        @task
        def without(n):
            time.sleep(1000)

        @task(timeout=1000)
        def late(n):
            pg_ruststream.begin()
            time.sleep(1000)

        @task(atomic=True)
        async def early(n):
            await asyncio.sleep(1000)
        """)
    for name in "without", "late", "early":
        app.enqueue(name, 0)
    app.work()
    for name in "late", "early":
        app.until_log(rf"app.{name}\) .* transaction open for 0.4 s")
    assert "app.without" not in app.log()


# Crashes


@pytest.mark.parametrize("kind", ["def", pytest.param("async def", marks=long)])
def test_a_crash_fails_one_task(db, app, kind):
    wait = "gate" if kind == "def" else "await gate_async"
    app.define(f"""
        queue(retry_delay="1 ms")

        @task(max_attempts=3)
        {kind} bad(n):
            crash()

        @task(max_attempts=2)
        {kind} mail(n):
            note(n)
            {wait}()
        """)
    app.enqueue("mail", 1, 2)
    app.work()
    app.until_notes(2)
    app.enqueue("bad", 0)
    db.until(db.dead)
    app.open()
    db.until(EMPTY)
    assert db.tasks("outcome") == ["completed", "completed", "dead"]
    assert len(app.notes()) == (2 if kind == "def" else 4)
    assert ("interrupted once" in db.why(1)) == (kind == "async def")
    expected = "ProcessLost: the task's process was ended by signal 9 (SIGKILL)"
    assert db.failures() == [expected] * 3
    app.until_log(r"task 2 \(app.mail\) of default completed in \d+\.\d+ s")


@long
@one_edition
def test_a_crash_says_where_the_task_was(db, app):
    app.define("""
        import resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))

        @task(max_attempts=1)
        def resize(n):
            ctypes.string_at(0)
        """)
    app.enqueue("resize", 1)
    app.work()
    place = r'app.py", line \d+ in resize'
    app.until_log(place)
    assert "SIGSEGV" in db.failures()[0]
    assert re.search(place, db.failures("detail")[0])


@long
@one_edition
def test_the_crash_of_a_neighbour_does_not_repeat_the_only_attempt(db, app):
    app.define("""
        @task(max_attempts=1)
        async def step(n):
            note(n)
            await gate_async() if n else crash()
        """)
    app.enqueue("step", 1)
    app.work()
    app.until_notes(1)
    app.enqueue("step", 0)
    db.until(EMPTY)
    assert (app.notes(), db.tasks("outcome")) == (["1", "0"], ["dead", "dead"])
    assert ["the shared process" in text for text in db.failures()] == [True, True]


@long
@one_edition
@pytest.mark.parametrize("session", ["begin()", "engine.connect()"])
def test_the_query_of_a_crashed_task_ends(db, app, session):
    app.define(f"""
        from sqlalchemy import create_engine, text
        engine = create_engine("postgresql+psycopg://app@/python_extension")
        engine.connect().close()

        @task(max_attempts=1)
        def hang(n):
            note(os.getpid())
            {session}.execute(text("SELECT pg_sleep(1000)"))
        """)
    app.enqueue("hang", 1)
    app.work("--engine", "app:engine")
    db.until(SLEEPING)
    os.kill(int(app.notes()[0]), signal.SIGKILL)
    db.until(f"NOT {SLEEPING}")


@long
@one_edition
def test_the_programs_of_a_crashed_task_end(app):
    app.define("""
        @task(max_attempts=1)
        def convert(n):
            note(subprocess.Popen(["sleep", "999"], process_group=0).pid)
            crash()
        """)
    app.enqueue("convert", 1)
    app.work()
    app.until_gone(*app.until_notes(1))


@long
@pytest.mark.both_editions
def test_a_kill_in_a_commit_that_succeeds_is_no_failure(db, app):
    app.define("""
        @task
        def insert(connection, n):
            note(os.getpid())
            connection.execute(
                "INSERT INTO done VALUES (1); SET client_connection_check_interval = 0;"
                " DECLARE c CURSOR WITH HOLD FOR SELECT pg_advisory_xact_lock(1)"
            )
        """)
    db.execute("SELECT pg_advisory_lock(1)")
    app.enqueue("insert", 1)
    app.work()
    waits = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event = 'advisory')"
    db.until(waits)
    os.kill(int(app.notes()[0]), signal.SIGKILL)
    app.until_gone(*app.notes())
    db.execute("SELECT pg_advisory_unlock(1)")
    app.until_log("had already ended when its process exited")
    assert (db.done(), db.failures()) == ([1], [])
    assert "failed" not in app.log()


@long
@one_edition
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_max_memory_ends_a_task_and_replaces_a_leaking_child(db, app, kind):
    app.define(f"""
        kept = []

        @task(max_attempts=1)
        {kind} leak(megabytes):
            note(os.getpid())
            kept.append(b"x" * (megabytes << 20))
            if megabytes > 200:
                gate()
        """)
    assert app.work("--max-memory", "10").wait() == 1
    app.until_log("raise --max-memory")
    app.enqueue("leak", 250, 1, 130)
    app.work("--max-memory", "200", "--concurrency", "1")
    _, reused, leaking = app.until_notes(3)
    assert reused == leaking
    app.until_gone(leaking)
    app.enqueue("leak", 1)
    db.until(EMPTY)
    [message] = db.failures()
    assert message.endswith("exceeded --max-memory of 200 MB")
    assert "in leak" in db.failures("detail")[0]


@long
@one_edition
def test_max_memory_counts_subprocesses(db, app):
    app.define("""
        import sys

        @task(max_attempts=1)
        def convert(n):
            code = "import time; data = b'x' * (200 << 20); time.sleep(1000)"
            program = subprocess.Popen([sys.executable, "-c", code], start_new_session=True)
            note(program.pid)
            program.wait()
        """)
    app.enqueue("convert", 1)
    app.work("--max-memory", "200")
    app.until_log("exceeded --max-memory")
    app.until_gone(*app.notes())


@long
@one_edition
@pytest.mark.parametrize("kind", ["def", "async def"])
def test_a_failed_task_frees_its_variables(app, kind):
    app.define(f"""
        import gc, weakref

        queue(retry_delay="1 ms")

        @pg_ruststream.middleware
        def without_collector(call):
            gc.disable()
            yield

        @task(max_attempts=2)
        {kind} fail(number):
            data = set()
            weakref.finalize(data, note, "freed")
            note("started")
            raise ValueError
        """)
    app.enqueue("fail", 1)
    app.work("--concurrency", "1")
    assert app.until_notes(2)[:2] == ["started", "freed"]


@long
@one_edition
@pytest.mark.parametrize("victim", ["worker", "zygote"])
def test_no_process_outlives_a_killed_worker(app, victim):
    app.define("""
        @task
        def hang(n):
            note(os.getppid(), os.getpid(), subprocess.Popen(["sleep", "99"]).pid)
            freeze()
        """)
    app.enqueue("hang", 1)
    worker = app.work()
    pids = app.until_notes(3)
    os.kill(worker.pid if victim == "worker" else int(pids[0]), signal.SIGKILL)
    assert worker.wait(PATIENCE) != 0
    app.until_gone(*pids)


@long
@one_edition
@pytest.mark.parametrize("count", [0, 2])
def test_a_child_ends_quietly_if_its_input_ends(db, app, count):
    app.define(f"""
        import itertools
        from pg_ruststream.worker import child

        # The input ends before Open, or before the Token that a short lease needs.
        read = child._read_messages
        child._read_messages = lambda link: itertools.islice(read(link), {count})
        queue(lease="5 s")

        @task
        def insert(n):
            begin().execute("INSERT INTO done VALUES (1)")
        """)
    app.enqueue("insert", 1)
    app.work()
    app.until_log("exited with status|StopIteration")
    assert "StopIteration" not in app.log()
    assert db.done() == []


@long
def test_suspects_run_one_at_a_time_beside_other_tasks(db, app):
    app.define("""
        @task(max_attempts=2)
        def step(n):
            note(n)
            if n:
                gate()
        """)
    app.enqueue("step", 1, 2)
    db.execute("UPDATE ruststream_tasks.task SET attempt = 2, locked_until = now()")
    app.work()
    app.until_notes(1)
    app.enqueue("step", 0)
    db.until(lambda: db.tasks("outcome") == [None, None, "completed"])
    assert app.notes() == ["1", "0"]
    app.open()
    db.until(EMPTY)
    assert db.dead() == []


@long
@one_edition
def test_a_suspect_holds_up_others_for_only_one_lease(db, app):
    app.define("""
        queue(lease="2 s")

        @task(max_attempts=2)
        def step(n):
            note(n)
            gate()
        """)
    app.enqueue("step", 1, 2)
    db.execute("UPDATE ruststream_tasks.task SET attempt = 2, locked_until = now()")
    app.work()
    assert app.until_notes(2) == ["1", "2"]


@pytest.mark.parametrize(
    "minutes, starts", [([40], False), ([100, 20], False), ([100, 40], True)]
)
def test_an_earlier_suspect_halves_the_wait_for_the_newest(
    monkeypatch, minutes, starts
):
    def suspect(age):
        claimed_at = time.monotonic() - age * 60
        return Mock(is_suspect=True, seconds=3600, claimed_at=claimed_at)

    monkeypatch.setattr("pg_ruststream.worker.dispatcher.release", Mock())
    dispatcher, claimed = Mock(), [suspect(0), suspect(0)]
    dispatcher.leases.running = {age: suspect(age) for age in minutes}
    expected = claimed[:1] if starts else []
    assert Dispatcher.defer_suspects(dispatcher, claimed) == expected


@long
@one_edition
def test_a_task_closes_the_standard_streams(db, app):
    app.define("""
        import sys

        @task(max_attempts=1)
        def close(n):
            print(n)
            sys.stdout.close()
            sys.stderr.close()
            raise OSError(n)
        """)
    app.enqueue("close", 1, 2)
    app.work("--concurrency=1")
    db.until(EMPTY)
    assert sorted(db.failures()) == ["OSError: 1", "OSError: 2"]
    app.until_log("OSError: 2")


@long
def test_row_locks_count_crashes_and_are_stopped(db, app):
    db.execute(
        "SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL,"
        " max_attempts => 2, retry_delay => '1 ms')"
    )
    app.define("""
        @pg_ruststream.handler("q")
        def handle(row):
            if row["payload"] == 0:
                crash()
            try:
                note("began")
                gate()
            finally:
                note("finally")
        """)
    worker = app.work("--grace", "0")
    db.execute("INSERT INTO q (payload) VALUES ('1')")
    app.until_notes(1)
    db.execute("INSERT INTO q (payload) VALUES ('0')")
    db.until("outcome = 'dead' FROM q WHERE id = 2")
    app.until_notes(2)
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    assert app.notes()[-1] == "finally"
    assert db.column("SELECT attempt FROM q WHERE outcome IS NULL") == [1]
    assert ["SIGKILL" in message for message in db.failures()] == [True, True]


# Deployments, limits and outages


def test_a_deployment_costs_neither_an_attempt_nor_the_place(db, app):
    app.define("""
        @task(max_attempts=2)
        def step(n):
            note(n)
            gate()
        """)
    app.enqueue("step", 1, 2, partition_key=7)
    worker = app.work("--grace", "0.1")
    app.until_notes(1)
    for process in *psutil.Process(worker.pid).children(recursive=True), worker:
        process.terminate()  # as systemd does
    assert worker.wait(PATIENCE) == 0
    assert db.tasks("attempt", "locked_until IS NULL") == [1, 1]
    assert "once without losing an attempt, because the worker shut down" in db.why(1)
    app.open()
    app.work("--quiet")
    db.until(EMPTY)
    assert (app.notes(), db.failures()) == (["1", "1", "2"], [])
    assert "completed" not in app.log()


@long
def test_workers_limits_a_queue(db, app):
    app.define("""
        queue("exports", workers=2)

        @task(queue="exports")
        def step(n):
            note(n)
            gate()

        queue("mail")
        """)
    app.enqueue("step", *[1] * 6, queue="exports")
    app.work("--concurrency", "5")
    app.until_notes(2)
    app.enqueue("step", 2, 2, 2, queue="mail")
    assert app.until_notes(5) == list("11222")
    app.open()
    db.until(EMPTY)


@long
@one_edition
@pytest.mark.parametrize("is_async", [False, True])
def test_hundreds_of_tasks_need_a_handful_of_connections(db, app, is_async):
    insert = 'execute("INSERT INTO done SELECT pg_backend_pid()")'
    app.define(f"""
        @task
        {"async " * is_async}def step(n):
            note(os.getpid())
            {"await gate_async()" if is_async else "gate()"}
            {"await (await begin_async())" if is_async else "begin()"}.{insert}
        """)
    app.enqueue("step", *range(200))
    threads = [] if is_async else ["--threads"]
    app.work("--concurrency", "200", "--pool-size", "2", *threads)
    assert len(set(app.until_notes(200))) == 1
    app.open()
    db.until("count(*) = 200 FROM done")
    assert len(set(db.done())) <= 2
    assert "5 processes, with at most 6 connections" in app.log().splitlines()[0]
    assert "WARNING" not in app.log()


@long
@one_edition
@pytest.mark.parametrize("options", [[], ["--engine", "app:engine"]])
def test_a_full_server_costs_no_attempt(db, app, options):
    app.define("""
        from sqlalchemy import create_engine
        engine = create_engine("postgresql+psycopg://app@/python_extension")

        @task(max_attempts=1)
        def step(n):
            begin()
            gate()
        """)
    app.enqueue("step", *range(4))
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute("ALTER ROLE app CONNECTION LIMIT 5")
        try:
            app.work(*options)
            app.until_log("too many connections")
            app.open()
            db.until(EMPTY)
        finally:
            admin.execute("ALTER ROLE app CONNECTION LIMIT -1")
    assert db.failures() == []
    assert "WARNING error connecting" not in app.log()


@long
@one_edition
def test_warnings_at_the_start_and_no_preload(db, app):
    app.define("""
        from concurrent.futures import ThreadPoolExecutor
        threads = ThreadPoolExecutor(1, "early")
        threads.submit(int).result()

        @task
        def step(n):
            threads.submit(note, n).result()
        """)
    worker = app.work("--concurrency", "5000")
    app.until_log("the thread early_0.* --no-preload")
    assert re.search(r"the server allows only \d+ more connections", app.log())
    worker.terminate()
    assert worker.wait(PATIENCE) == 0
    app.enqueue("step", 1)
    app.work("--no-preload")
    db.until(lambda: db.tasks("outcome") == ["completed"])


@one_edition
def test_children_share_no_connection_of_the_import_except_for_logs(db, app):
    app.define("""
        import logging.handlers, socket, sys

        server = socket.create_server(("127.0.0.1", 0))
        address = server.getsockname()
        client = socket.create_connection(address)
        server.accept()[0].sendall(b"the answer for another task")

        # A thread of the worker's main process collects the logs.
        def collect():
            for _ in range(2):
                note(b"logged" in server.accept()[0].recv(100))

        syslog = logging.handlers.SysLogHandler(address, socktype=socket.SOCK_STREAM)
        logging.getLogger("app").addHandler(syslog)
        os.dup2(socket.create_connection(address).detach(), 1)
        if "work" in sys.argv:
            threading.Thread(target=collect, daemon=True).start()

        @task
        def fetch(n):
            note(len(client.recv(100)))
            logging.getLogger("app").error("logged")
            print("logged")
        """)
    app.enqueue("fetch", 1)
    app.work()
    assert app.until_notes(3) == ["0", "True", "True"]
    app.until_log(r"the import has started .* a connection to 127.0.0.1:\d+")


@long
@one_edition
def test_a_child_whose_import_hangs_is_replaced(db, app):
    app.define("""
        from pg_ruststream.worker import zygote
        zygote._MAX_IMPORT = 1
        if zygote._CHILD_SOCKET in os.environ:
            gate()
        task(name="app.step", max_attempts=1)(note)
        """)
    app.enqueue("step", 1)
    app.work("--no-preload")
    app.until_log("cannot start a process for tasks")
    app.work()
    db.until(lambda: db.tasks("outcome") == ["completed"])


@long
def test_a_starting_worker_waits_unless_the_error_lasts(db, app):
    app.define("task(name='app.step')(note)")
    assert app.work("--database", "user=nobody_at_all").wait(PATIENCE) == 1
    app.until_log("the worker cannot start")
    assert app.command("apply", "--database", "user=nobody_at_all").wait(PATIENCE) == 1
    app.until_log("cannot apply the definitions")
    app.enqueue("step", 1)
    port = free_port()
    with outage(db):
        app.work("--health-port", str(port))
        impatient = app.work()
        app.until_log("waiting for the database", 2)
        assert probe(port) == 200
        impatient.terminate()
        assert impatient.wait(PATIENCE) == 0
    db.until(EMPTY)


@long
def test_after_an_outage_no_worker_takes_the_tasks_of_another(db, app):
    app.define("""
        from pg_ruststream import logs
        from pg_ruststream.worker import dispatcher
        logs._INTERVAL = dispatcher._RECOVERY = 1000
        queue(lease="4 s")

        def step(self, original=dispatcher.Dispatcher.step):
            original(self)
            now = time.monotonic()
            if now - self.unreachable_since.get("default", now) > 2:
                open(f"outage of {os.getpid()}", "w").close()

        dispatcher.Dispatcher.step = step

        @task
        def mail(n):
            note(n)
            gate()
        """)
    app.enqueue("mail", 1)
    owner = app.work()
    app.until_notes(1)
    other = app.work()
    app.until_log("serving default with", 2)
    with outage(db):
        # A worker ignores an outage unless it has seen it for half a lease.
        db.until((app.directory / f"outage of {other.pid}").exists)
        db.until(lambda: db.tasks("locked_until < now()") == [True])
        owner.send_signal(signal.SIGSTOP)  # The other worker returns first.
    app.until_log("serving default again")
    owner.send_signal(signal.SIGCONT)
    app.open()
    db.until(EMPTY)
    assert (app.notes(), db.tasks("attempt")) == (["1"], [2])
    assert app.log().count("waiting for the database") == 2


@long
@one_edition
def test_the_probe_fails_while_the_dispatcher_hangs(db, app):
    app.define("""
        import logging
        from pg_ruststream.worker import command
        command._MAX_SILENCE = 0.5
        logging.getLogger("ruststream.tasks").addFilter(lambda record: gate())
        task(name="app.step")(note)
        """)
    port = free_port()
    app.enqueue("step", 1)
    app.work("--health-port", str(port))
    app.until_notes(1)
    db.until(lambda: probe(port) == 503)
    app.open()
    db.until(lambda: probe(port) == 200)


@long
@one_edition
def test_a_worker_handles_sigterm_as_soon_as_its_probe_listens(db, app):
    app.define("""
        import signal
        from pg_ruststream.worker import probe

        def listen(self, original=probe._Server.server_activate):
            original(self)
            signal.raise_signal(signal.SIGTERM)

        probe._Server.server_activate = listen
        task(name="app.step")(note)
        """)
    assert app.work("--health-port", str(free_port())).wait(PATIENCE) == 0


@long
@one_edition
def test_slow_clients_of_the_probe_keep_few_connections(db, app):
    app.define("task(name='app.step')(note)")
    port = free_port()
    app.work("--health-port", str(port))
    app.until_log("serving default with")

    def count_open():
        """Send one more byte of each request, so that none of them times out."""
        count = 0
        for client in clients:
            with suppress(OSError):
                count += client.send(b"G")
        return count

    clients = []
    with ExitStack() as stack:
        for _ in range(40):
            client = socket.create_connection(("127.0.0.1", port))
            clients.append(stack.enter_context(client))
            count_open()
        db.until(lambda: count_open() <= 16)
        assert probe(port) == 200
