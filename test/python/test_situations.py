"""Outages and harmless events with real workers, and the state that each must show.

"failing" and "unserved" need a real minute.  So all situations of both editions begin
together, and the tests then look at them in turn.  RUSTSTREAM names the command line.
"""

import os
import subprocess
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psycopg
import pytest
from conftest import Database
from test_children import Application, long

import pg_ruststream

pytestmark = long

EDITIONS = "extension", "plain"

IN_SQL = """
CREATE TABLE bank AS SELECT 0 AS is_up;
CREATE FUNCTION divide(task jsonb) RETURNS void LANGUAGE plpgsql
    AS 'BEGIN PERFORM 1 / task::int; END';
CREATE FUNCTION pay(task jsonb) RETURNS void LANGUAGE plpgsql
    AS 'BEGIN PERFORM 1 / is_up FROM bank; END';
CREATE FUNCTION hang() RETURNS void LANGUAGE sql AS 'SELECT pg_sleep(1000)';
CREATE FUNCTION die() RETURNS void LANGUAGE sql AS $$ SELECT divide('0') $$;

SELECT ruststream.subscribe('all_fail', ruststream.create_queue('all_fail'), 'divide',
    retry_delay => '1 h');
SELECT ruststream.subscribe('poison', ruststream.create_queue('poison'), 'divide',
    max_retry_delay => '3 s', max_attempts => 1000, max_wait => '30 s');
SELECT ruststream.subscribe('payments', ruststream.create_queue('payments'), 'pay',
    max_retry_delay => '3 s', max_attempts => 1000);
SELECT ruststream.subscribe('hooks', ruststream.create_queue('hooks', 'lease'), NULL);
SELECT ruststream.schedule('hanging', '10 seconds', 'hang', max_wait => '30 s');
SELECT ruststream.schedule('nightly', '0 3 * * *', 'die', max_attempts => 1);

SELECT ruststream.run_now('nightly'), ruststream.publish('poison', '0');
SELECT ruststream.publish(queue, '0')
FROM unnest('{all_fail, payments, hooks}'::regclass[]) AS queue, generate_series(1, 5)
"""

IN_PYTHON = """
WORKER = os.getpid()
queue("crashing", lease="8 s")
queue("hung", max_wait="30 s", workers=2)
queue("mail")
queue("deployed", lease="8 s")

@task(queue="crashing", max_attempts=1000)
async def kill(n):
    os.kill(WORKER, 9)
    await asyncio.Event().wait()

@task
async def slow(n):
    await asyncio.Event().wait()
"""


class Busy(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        id = int(self.headers["Idempotency-Key"].partition("@")[0])
        self.send_error(503 if id % 2 else 429)


class Scene(Database):
    """A new database.  Those for SQL and Python differ, as a Python worker serves both."""

    def __init__(self, name, edition):
        with psycopg.connect(dbname="postgres", autocommit=True) as admin:
            admin.execute(f"CREATE DATABASE {name}_{edition}")
        self.url = f"postgres:///{name}_{edition}"
        pg_ruststream.apply(self.url, extension=edition == "extension")
        self.connect()

    def connect(self):
        super().__init__(psycopg.connect(self.url, autocommit=True))

    def status(self, name, column="state"):
        return self.column(
            f"SELECT {column} FROM ruststream.status WHERE subscription = '{name}'"
        )[0]

    def until_state(self, name, *states):
        self.until(lambda: self.status(name) in states, pause=1)
        return self.status(name, "concat_ws('; ', explanation, last_error)")


def stage_sql(edition, stack, receiver):
    scene = Scene("in_sql", edition)
    scene.execute(IN_SQL)
    arguments = [["hooks", "--url", receiver]]
    if edition == "plain":
        arguments.append(["all_fail", "poison", "payments", "hanging", "nightly"])
    environment = {
        **os.environ,
        "RUSTSTREAM_HTTP_SECRET": "whsec_c2VjcmV0",
        "no_proxy": "*",
    }
    for words in arguments:
        command = [os.environ["RUSTSTREAM"], "work", scene.url, *words]
        stack.callback(subprocess.Popen(command, env=environment).kill)
    return scene


def stage_python(edition, stack, directory):
    scene = Scene("in_python", edition)
    app = Application(scene, scene.url, directory)
    app.define(IN_PYTHON)
    is_over, starting = threading.Event(), threading.Lock()

    def restart_after_each_crash():
        while True:
            with starting:
                if is_over.is_set():
                    return
                worker = app.work("--queue", "crashing")
            worker.wait()

    @stack.callback
    def end():
        with starting:
            is_over.set()
        for process in app.processes:
            process.kill()

    app.enqueue("kill", *range(5), queue="crashing")
    threading.Thread(target=restart_after_each_crash, daemon=True).start()
    for name in "hung", "deployed":
        app.enqueue("slow", *range(5), queue=name)
    app.work("--queue", "hung", "--queue", "mail", "--concurrency", "2")
    old = app.work("--queue", "deployed")
    scene.until(lambda: len(scene.tasks("id", "attempt > 1 AND id > 5")) == 2 + 5)
    app.enqueue("slow", 1, queue="mail")
    old.kill()
    app.work("--queue", "deployed")
    return scene


@pytest.fixture(scope="module")
def scenes(tmp_path_factory):
    with ThreadingHTTPServer(("127.0.0.1", 0), Busy) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        receiver = f"http://127.0.0.1:{server.server_port}"
        yield {
            edition: (
                stage_sql(edition, stack, receiver),
                stage_python(edition, stack, tmp_path_factory.mktemp(edition)),
            )
            for edition in EDITIONS
        }


@pytest.fixture(params=EDITIONS)
def sql(scenes, request):
    return scenes[request.param][0]


@pytest.fixture(params=EDITIONS)
def python(scenes, request):
    return scenes[request.param][1]


def test_all_slots_hang(python):
    assert "max_wait" in python.until_state("hung", "stalled")


def test_a_frequent_schedule_hangs(sql):
    assert "the previous run has not ended" in sql.until_state("hanging", "stalled")


def test_all_answers_are_503_or_429(sql):
    assert "HTTP status" in sql.until_state("hooks", "failing")


def test_a_nightly_run_dies(sql):
    assert "division by zero" in sql.until_state("nightly", "failing")


def test_a_worker_is_in_a_crash_loop(python):
    assert "lease" in python.until_state("crashing", "failing")


def test_one_task_always_fails_in_a_quiet_queue(sql):
    sql.until("now() > published_at + '70 s' FROM poison", pause=1)
    assert sql.status("poison") == "degraded"


def test_a_worker_is_full_with_another_queue(python):
    python.until(lambda: python.status("mail", "oldest > '65 s'"), pause=1)
    assert python.status("mail") == "ok"


def test_a_deployment_kills_long_tasks(python):
    lost = "ruststream.failure WHERE subscription = 'deployed'"
    python.until(f"count(*) = 5 AND now() > max(at) + '61 s' FROM {lost}", pause=1)
    assert python.status("deployed") == "ok"


def test_an_outage_is_over_and_the_queue_is_empty(sql):
    sql.until_state("payments", "failing")
    sql.execute("UPDATE bank SET is_up = 1")
    sql.until("count(processed_at) = 5 FROM payments")
    sql.until_state("payments", "ok")


def test_all_tasks_have_failed_and_the_server_crashes(scenes, tmp_path):
    both = [sql for sql, _ in scenes.values()]
    for sql in both:
        sql.until_state("all_fail", "failing")
    [data] = both[0].column("SHOW data_directory")
    both[0].execute("CHECKPOINT")
    command = [
        "pg_ctl",
        "restart",
        "-m",
        "immediate",
        "-D",
        data,
        "-l",
        tmp_path / "log",
    ]
    subprocess.run(command, check=True)
    for sql in both:
        sql.connect()
        sql.until_state("all_fail", "failing")
        assert sql.status("payments") != "failing"
