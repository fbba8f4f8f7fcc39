"""By default, a task in Django does not repeat the writes that it has committed."""

import signal
import sqlite3
import time
from contextlib import closing
from pathlib import Path

import pytest
import test_children_django
from conftest import PATIENCE
from test_children import EMPTY
from test_silence import losing_pooler

project = test_children_django.project

pytestmark = pytest.mark.long
extension = pytest.mark.parametrize("edition", ["extension"], indirect=True)

SETTINGS = """
INSTALLED_APPS = ["pg_ruststream.django", "shop"]
default = {"ENGINE": "django.db.backends.postgresql", "NAME": %r, "USER": "app"}
DATABASES = {
    "default": default,
    "other": default | {"OPTIONS": {"server_side_binding": True}},
    "lite": {"ENGINE": "django.db.backends.sqlite3", "NAME": "lite.db"},
}
TASKS = {
    "default": {
        "BACKEND": "pg_ruststream.django.Backend",
        "QUEUES": ["default", "limited"],
        "OPTIONS": {"retry_delay": "1 ms"} | %r,
    }
}
"""

SCHEMA = """
CREATE TABLE fixed (n int PRIMARY KEY);
INSERT INTO fixed VALUES (1);
CREATE TABLE deferred (n int UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE audit (id bigint, is_last boolean);
CREATE FUNCTION writer() RETURNS int LANGUAGE sql AS 'INSERT INTO done VALUES (1) RETURNING n';
CREATE FUNCTION sign(text, int) RETURNS int LANGUAGE sql AS 'SELECT writer()';
CREATE FUNCTION reader(n int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RETURN n; END';
CREATE PROCEDURE commit_and_fail() LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO done VALUES (1); COMMIT; RAISE division_by_zero; END';
"""

# Each task gets its case, and the outcome that the case must have.
ENQUEUE = """
def enqueue_cases(function, dead, completed):
    for cases, outcome in (dead, "dead"), (completed, "completed"):
        for case in cases:
            function.using(partition_key=f"{function.name} {case}: {outcome}").enqueue(case)
"""

# An application whose threads continue after its worker has ended.
EMBEDDED = """
from shop.tasks import *
from pg_ruststream.django.adapter import Django

pg_ruststream.Worker(Django(), concurrency=20, pool_size=20, grace=0).run()
Path("gate").touch()
time.sleep(1000)
"""


def define(project, **options):
    project.db.execute(SCHEMA)
    with closing(sqlite3.connect(project.directory / "lite.db")) as lite:
        lite.execute("CREATE TABLE done (n int)")
    values = project.db.connection.info.dbname, options
    (project.directory / "settings.py").write_text(SETTINGS % values)
    (project.directory / "shop").mkdir()
    module = Path(__file__).with_name("django_writes_app.py").read_text()
    (project.directory / "shop/tasks.py").write_text(module + ENQUEUE)
    assert project.command("migrate").wait() == 0


def check_outcomes(db):
    """Wait for the tasks of enqueue_cases, and compare their outcomes."""
    db.until(EMPTY)
    assert set(db.tasks("outcome", "partition_key NOTNULL")) == {"dead", "completed"}
    assert db.tasks("partition_key", "partition_key !~ (outcome || '$')") == []
    for reason in db.tasks("headers ->> 'ruststream-reason'", "outcome = 'dead'"):
        assert "atomic" in reason and "max_attempts" in reason
    counts = "SELECT count(*) FROM ruststream.failure GROUP BY id"
    assert set(db.column(counts)) == {1}


def test_only_a_committed_write_ends_the_retries(db, project):
    define(project)
    project.shell("""
        for function in blocking, awaiting:
            enqueue_cases(function, WRITES | WRITES_WITH_COMMIT, READS | READS_WITH_COMMIT)
        enqueue_cases(blocking, ["asyncio.run", "thread pool"], ["crash"])
        enqueue_cases(awaiting, ["thread"], ["interpreter", "other vendor"])
        enqueue_cases(with_limit, [], ["create"])
        enqueue_cases(with_transaction, ["other database"], ["create", "function"])
        enqueue_cases(with_context, ["create"], ["read"])
        blocking.using(queue_name="limited", partition_key="completed").enqueue("create")
        for function in of_library, of_library_async:
            for case, outcome in ("create", "dead"), ("count", "completed"):
                key = f"{function.name}: {outcome}"
                function.using(partition_key=key).enqueue(connection, case)
        """)
    project.work("--concurrency=2")
    check_outcomes(db)


@extension
@pytest.mark.parametrize("option", ["--quiet", "--threads"])
def test_a_timeout_follows_the_same_rule(db, project, option):
    define(project)
    # A task that hangs would also end the neighbours in a shared process.
    project.shell(f"""
        for function in blocking_briefly, awaiting_briefly:
            is_alone = function is blocking_briefly and {option != "--threads"}
            dead, completed = (
                [case for case in cases if is_alone or "hang" not in case]
                for cases in (TIMEOUTS_AFTER_WRITES, OTHER_TIMEOUTS)
            )
            enqueue_cases(function, dead, completed)
        """)
    project.work("--concurrency=10", option)
    check_outcomes(db)
    assert all(message.startswith("TimeoutError") for message in db.failures())
    assert len(db.done()) == len(db.dead())


@extension
def test_a_shared_process_that_is_killed_for_a_timeout(db, project):
    define(project)
    project.shell(
        "enqueue_cases(awaiting_briefly, ['write and hang'], ['read and hang'])"
    )
    project.work()
    check_outcomes(db)
    assert db.done() == [1]


@extension
def test_max_attempts_of_the_backend_allows_retries(db, project):
    define(project, max_attempts=3)
    project.shell(
        "blocking.enqueue('create'); of_library.enqueue(connection, 'create')"
    )
    project.work()
    db.until(EMPTY)
    assert db.tasks("outcome") == ["completed"] * 2


@extension
def test_a_snooze_starts_a_task_again(db, project):
    define(project)
    project.shell("blocking.enqueue('snooze')")
    project.work()
    db.until(EMPTY)
    assert db.tasks("outcome") == ["discarded"]


def wait_for_marks(project, name, count):
    project.db.until(lambda: len(list(project.directory.glob(f"{name}-*"))) == count)


def check_shutdown(db):
    """Check that the writers of enqueue_cases are dead, and the others have not failed."""
    assert db.tasks("partition_key", "outcome = 'dead'") == db.tasks(
        "partition_key", "partition_key ~ 'dead$'"
    )
    assert set(db.tasks("attempt", "processed_at IS NULL")) <= {1}
    assert len(db.failures()) == len(db.dead())
    for message in db.failures():
        assert message.startswith("Interrupted") and "max_attempts" in message


@extension
@pytest.mark.parametrize("kind", ["children", "threads", "embedded"])
def test_a_shutdown_hands_back_only_the_tasks_without_a_write(db, project, kind):
    define(project)
    project.shell(f"""
        readers = ["shutdown in a read", "shutdown in atomic"]
        for function in blocking, awaiting:
            enqueue_cases(function, ["shutdown after a write"], readers)
        dead = ["after another database", "after a thread", "of a hanging writer"]
        enqueue_cases(blocking, [f"shutdown {{c}}" for c in dead], ["shutdown of a reader"])
        enqueue_cases(with_limit, [], ["shutdown after a write"])
        for case, key in ("after a write", "dead"), ("in a read", "completed"):
            of_library_async.using(partition_key=key).enqueue(connection, f"shutdown {{case}}")
        if {kind == "embedded"}:
            enqueue_cases(blocking, [], ["shutdown before a write", "shutdown before sqlite"])
            of_library_async.enqueue(connection, "shutdown before a write")
        """)
    if kind == "embedded":
        worker = project.command("shell", "-c", EMBEDDED)
    else:
        option = "--threads" if kind == "threads" else "--quiet"
        worker = project.work("--grace=0", "--concurrency=20", "--pool-size=20", option)
    wait_for_marks(project, "ready", len(db.groups()))
    db.until("""count(*) = 3 FROM pg_stat_activity
        WHERE wait_event = 'PgSleep' AND query ~ 'reader'""")
    written = db.done()
    worker.terminate()
    if kind == "embedded":
        wait_for_marks(project, "tried", 3)
        with closing(sqlite3.connect(project.directory / "lite.db")) as lite:
            assert lite.execute("SELECT count(*) FROM done").fetchall() == [(1,)]
    else:
        assert worker.wait(PATIENCE) == 0
    check_shutdown(db)
    assert db.done() == written


@extension
def test_a_second_ctrl_c_records_a_write_before_the_exit(db, project):
    define(project)
    project.shell("enqueue_cases(blocking, ['shutdown after a write'], [])")
    worker = project.work("--grace=1000")
    wait_for_marks(project, "ready", 1)
    worker.send_signal(signal.SIGINT)
    project.until_log("for at most 1000 s")
    time.sleep(1.1)  # The worker ignores a further signal for a second.
    worker.send_signal(signal.SIGINT)
    assert worker.wait(PATIENCE) == 0
    check_shutdown(db)


@extension
def test_a_kill_for_a_neighbour_repeats_no_write(db, project):
    define(project)
    project.shell("""
        enqueue_cases(awaiting, ["shutdown of a waiting writer"], [])
        enqueue_cases(awaiting_briefly, [], ["read and hang"])
        """)
    project.work()
    check_outcomes(db)
    assert db.done() == [1]


@extension
def test_a_kill_for_max_memory_repeats_no_write(db, project):
    define(project)
    project.shell("blocking.enqueue('write and grow')")
    project.work("--max-memory=250")
    db.until(EMPTY)
    assert (db.dead(), db.done()) == (["default"], [1])
    assert "exceeded --max-memory" in db.failures()[0]


@extension
@pytest.mark.parametrize("sends_ready", [False, True])
def test_an_error_of_a_pooler_proves_no_rollback(db, project, monkeypatch, sends_ready):
    define(project)
    project.shell("enqueue_cases(blocking, LOST_WRITES, LOST_READS)")
    with losing_pooler(db, sends_ready) as pooler:
        host, port = pooler.host.split(":")
        monkeypatch.setenv("PGHOST", host)
        monkeypatch.setenv("PGPORT", port)
        project.work("--concurrency=1")
        check_outcomes(db)
    assert len(db.done()) == len(db.dead())


@extension
def test_a_scheduled_task_follows_the_rule(db, project):
    define(project)
    db.execute(
        """SELECT ruststream.publish('ruststream_tasks.task', jsonb_build_object(
            'task', 'shop.tasks.of_cron', 'schedule', 'shop.tasks.of_cron'), 'default')"""
    )
    project.work()
    db.until(EMPTY)
    assert (db.dead(), db.done()) == (["default"], [1])


@extension
def test_a_middleware_may_write_and_learns_of_the_last_attempt(
    db, project, monkeypatch
):
    monkeypatch.setenv("AUDIT", "on")
    define(project)
    project.shell("enqueue_cases(blocking, ['create'], ['count'])")
    project.work()
    check_outcomes(db)
    query = "SELECT is_last FROM audit WHERE is_last NOTNULL ORDER BY id"
    assert db.column(query) == [True, False]


@extension
@pytest.mark.parametrize("is_immediate", [False, True])
def test_tests_see_the_same_retries(db, project, is_immediate):
    define(project)
    project.shell(f"""
        import logging, unittest
        from django.test import TestCase, override_settings
        from pg_ruststream.django import run_pending

        logging.disable()

        def check(dead, completed):
            for case in dead | completed:
                result = blocking.enqueue(case)
                run_pending(raise_errors=False)
                result.refresh()
                expected = ("FAILED", 1) if case in dead else ("SUCCESSFUL", 2)
                assert (result.status, result.attempts) == expected, (case, result.errors)

        class InTransaction(TestCase):
            databases = "__all__"

            def test(self):
                check(WRITES, READS)

        with override_settings(RUSTSTREAM_IMMEDIATE={is_immediate}):
            check(WRITES | WRITES_WITH_COMMIT, READS | READS_WITH_COMMIT)
            suite = unittest.TestSuite([InTransaction("test")])
            assert unittest.TextTestRunner().run(suite).wasSuccessful()
        """)


@extension
def test_watching_adds_no_round_trip(db, project):
    define(project)
    project.shell("""
        import tempfile
        from pg_ruststream.django import run_pending

        def count_round_trips():
            with tempfile.TemporaryFile() as trace:
                driver().pgconn.trace(trace.fileno())
                read_through_function()
                committed(lock, read_through_function)()
                committed(run("SELECT writer()"))()
                driver().pgconn.untrace()
                trace.seek(0)
                counts.append(trace.read().count(b"ReadyForQuery"))

        counts, CASES["trace"] = [], count_round_trips
        blocking.enqueue("trace")
        with_limit.enqueue("trace")
        assert run_pending(raise_errors=False) == 1
        assert counts == [8, 8], counts
        """)
