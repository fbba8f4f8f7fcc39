"""The causes that status and why name, with real workers."""

import socket

import psycopg
import pytest
import test_children
import test_children_django

app = test_children.app
project = test_children_django.project

# Let the workers report without the usual delays.
HASTE = """
from pg_ruststream.worker import heartbeat, runner
heartbeat.INTERVAL = runner._WATCH_INTERVAL = 0.3
"""

TASKS = """
@task
def visit(connection, n):
    connection.execute("UPDATE done SET n = 1")

@task
async def visit_async(connection, n):
    await connection.execute("UPDATE done SET n = 1")

@task(max_attempts=1)
def charge(n):
    raise ValueError("declined")

@task(max_attempts=1)
def refund(n):
    raise ValueError("declined")
"""

STATUS = """SELECT concat(state, ': ', explanation) FROM ruststream.status
    WHERE subscription = 'default'"""


def status(db):
    return db.column(STATUS)[0]


def until_status(db, text):
    db.until(lambda: text in status(db), pause=0.3)
    return status(db)


def why(db, id):
    source = f"ruststream.why('ruststream_tasks.task', {id})"
    return db.execute(f"SELECT cause, remedy FROM {source}").fetchone()


@pytest.fixture
def monitor(edition):
    """Provide a function that reads the status without being a member of the owner."""
    with psycopg.connect(dbname=f"python_{edition}", autocommit=True) as connection:
        if edition == "plain":
            connection.execute("""
                GRANT USAGE ON SCHEMA ruststream, ruststream_internal TO pg_monitor;
                GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ruststream_internal TO pg_monitor;
                GRANT SELECT ON ruststream.status, ruststream_internal.visible_heartbeat
                    TO pg_monitor
                """)
        connection.execute("SET ROLE pg_monitor")
        yield lambda: connection.execute(STATUS).fetchone()[0]


def test_tasks_wait_for_a_lock(app, db, url, monitor):
    app.define(HASTE + TASKS)
    db.execute("INSERT INTO done VALUES (0)")
    with psycopg.connect(url) as forgotten:
        forgotten.execute("UPDATE done SET n = 0")
        pid = forgotten.info.backend_pid
        app.enqueue("visit_async", 1)
        app.enqueue("visit", 2, 3)
        app.work("--concurrency", "2")
        assert f"a lock that process {pid} holds" in until_status(db, "locked: ")
        assert monitor().startswith("locked: ")
        answer = "locked", f"SELECT pg_catalog.pg_terminate_backend({pid})"
        db.until(lambda: all(why(db, id) == answer for id in (1, 2, 3)), pause=0.3)
    until_status(db, "ok: ")


@pytest.mark.long
def test_a_django_task_waits_for_a_lock_without_a_transaction(project, db, url):
    project.define(HASTE + "def body(n): query('TABLE done')", atomic=False)
    project.shell("blocking.enqueue(1)")
    with psycopg.connect(url) as migration:
        migration.execute("LOCK done")
        project.work()
        until_status(db, f"a lock that process {migration.info.backend_pid} holds")


def test_no_worker_has_a_function(app, db, monitor):
    app.define(HASTE + TASKS)
    db.execute("SELECT ruststream.alter_subscription('default', max_wait => '1 ms')")
    app.enqueue("moved", 1, 2)
    app.work()
    until_status(db, "no worker has the function app.moved")
    assert "app.moved" not in monitor()

    db.execute("""SELECT ruststream.heartbeat('new', 1, now(),
            '{"default": {"slots": 1, "free_slots": 1, "tasks": []}}')""")
    until_status(db, "app.moved is missing in 1 of 2 workers")


def test_a_function_and_a_worker_have_most_failures(app, db, monitor):
    app.define(HASTE + TASKS)
    app.enqueue("charge", 1, 2, 3)
    app.enqueue("refund", 4)
    first = app.work("--concurrency", "1")
    text = until_status(db, "4 tasks are dead")
    assert "function app.charge has 3 of the last 4 failures" in text
    assert "worker" not in text, "the only worker is no suspect"

    app.work("--concurrency", "1")
    until_status(db, f"worker {socket.gethostname()}:{first.pid} has 4 of the last 4")
    assert "4 tasks are dead" in monitor() and "failures" not in monitor()

    app.enqueue("refund", 5, 6)
    assert "function" not in until_status(db, "6 tasks are dead")


def test_a_worker_that_cron_starts(app, db):
    app.define(TASKS)
    app.enqueue("visit", 1)
    db.execute("""UPDATE ruststream_tasks.task
        SET published_at = now() - interval '3 min', retry_after = 'epoch'""")
    assert status(db).startswith("unserved: ")
    db.execute("SELECT ruststream.alter_subscription('default', max_wait => '1 h')")
    assert status(db).startswith("ok: ")
    app.work()
    db.until(test_children.EMPTY)
    assert status(db).startswith("ok: ")
