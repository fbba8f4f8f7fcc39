"""The recipes for users of Celery in docs/migrating.md, with a real worker."""

import os
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import test_children_django
from conftest import PATIENCE
from test_children import EMPTY, Application, long, one_edition

import pg_ruststream

pytestmark = [long, one_edition]
project = test_children_django.project  # a fixture

MIGRATING = (Path(__file__).parents[2] / "docs/migrating.md").read_text()
[PAGE] = re.findall(r"^## From Celery\n(.*?)^## ", MIGRATING, re.M | re.S)

# The functions that the page leaves to its reader.
SERVICES = """
queue(retry_delay="1 ms", backoff="constant")
release_stock = None

def render_page(page):
    if page == 13 and not os.path.exists("repaired"):
        raise DeadLetter("unprintable")
    gate(str(page))

def send_text(phone):
    if phone == "busy" and delivery().attempt == 1:
        raise ConnectionError
    if phone == "invalid":
        raise ValueError(phone)
    if phone == "down":
        raise ConnectionError

def alert(name, error):
    note(f"{type(error).__name__}:{delivery().attempt}")

def delete_temporary_files():
    note("deleted")
"""

# A task of Django that finishes in the way that its argument names, and its callback.
SHIPPING = """
from pg_ruststream.django import options

@options(name="app.ship")
@task
def ship(how):
    if how == "crash":
        crash()
    if how == "discard":
        raise pg_ruststream.Discard
    if how == "error":
        raise ValueError

@options(name="app.hang", timeout=0.1)
@task
def hang(how):
    gate()

@options(name="app.debounced", debounce=0)
@task
def debounced(how):
    pass

def release_stock(_, how):
    query(f"INSERT INTO released VALUES ('{how}')")
    if how == "bad callback":
        raise pg_ruststream.DeadLetter
"""


def blocks(language, containing=""):
    """Return the page's code, with a schedule that does not come due during a test."""
    found = re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.M | re.S)
    code = "".join(block for block in found if containing in block)
    return code.replace('"* * * * *"', '"0 3 29 2 *"')


@pytest.fixture
def app(db, url, tmp_path):
    db.execute(blocks("sql", "CREATE TABLE"))
    application = Application(db, url, tmp_path)
    recipes = blocks("python").replace("timeout=60", "timeout=1, max_attempts=1")
    application.define(SERVICES + recipes)
    yield application
    for process in application.processes:
        process.terminate()  # watchfiles must pass the signal on.
        process.wait(PATIENCE)


def enqueue(db, name, *arguments):
    task = pg_ruststream.Task(function=lambda *_: None, name=f"app.{name}")
    task.enqueue(db.connection, *arguments)


def find_failed(db):
    """Run the page's cron, and wait for the cleanups."""
    runs = "payload ? 'schedule' AND outcome = 'completed'"
    before = db.tasks("id", runs)
    db.execute("SELECT ruststream.run_now(name) FROM ruststream.schedules")
    db.until(lambda: db.tasks("id", runs) != before)
    db.until(lambda: all(db.tasks("outcome", "payload ->> 'task' ~ 'clean_up'")))


def test_a_chain_a_chord_and_a_result(db, app):
    enqueue(db, "create", 1, list(range(100)))
    enqueue(db, "create", 2, [])
    app.work()
    db.until(EMPTY)
    assert db.column("SELECT result FROM report ORDER BY id") == [
        "total: 4950",
        "total: 0",
    ]
    assert len(db.tasks("id", "payload ->> 'task' = 'app.finish'")) == 2


def test_expiry_chosen_retries_and_reported_failures(db, app):
    for hours in -1, 1:
        enqueue(db, "send_code", "7", datetime.now(UTC) + timedelta(hours=hours))
    for phone in "busy", "invalid", "down":
        enqueue(db, "notify", phone)
    app.work()
    db.until(EMPTY)
    assert db.tasks("outcome") == [
        "discarded",
        "completed",
        "completed",
        "dead",
        "dead",
    ]
    assert db.tasks("attempt - 1") == [1, 1, 2, 1, 20]
    assert sorted(app.notes()) == ["ConnectionError:20", "DeadLetter:1"]


def test_a_cleanup_after_a_timeout(db, app):
    enqueue(db, "export", ["never"])
    app.work()
    db.until(EMPTY)
    assert (app.notes(), db.tasks("outcome")) == (["deleted"], ["dead"])


def test_each_failed_task_of_django_gets_one_cleanup(db, project):
    db.execute("CREATE TABLE released (how text)")
    more = 'CALLBACKS["app.hang"] = CALLBACKS["app.debounced"] = release_stock'
    project.define(SHIPPING + blocks("python", "MARK_FAILED") + more)
    db.execute(blocks("sql", "CREATE INDEX"))
    project.shell("""
        for how in "bad callback", "cancel":
            pg_ruststream.cancel(connection, ship.enqueue(how).id)
        pg_ruststream.cancel(connection, blocking.enqueue("no callback").id)
        ship.enqueue_many([("crash",), ("discard",), ("error",), ("success",)])
        hang.enqueue(how="timeout")
        debounced.enqueue_many([("replaced",)] * 2)
        """)
    project.work("--concurrency=2")
    db.until(EMPTY)
    assert db.tasks("outcome")[-2:] == ["discarded", "completed"]
    released = "SELECT how FROM released ORDER BY how"
    expected = ["cancel", "crash", "discard", "error", "timeout"]
    find_failed(db)
    assert db.column(released) == expected

    # Dismiss one dead task, and let the others die again.
    assert db.column("SELECT ruststream.cancel('ruststream_tasks.task', 4, 'old')")[0]
    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    db.until(EMPTY)
    find_failed(db)
    assert db.column(released) == expected


def test_the_search_for_failed_tasks_reads_no_completed_ones(db, url):
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    db.execute(blocks("sql", "CREATE INDEX"))
    db.execute("""
        INSERT INTO ruststream_tasks.task (group_name, payload, processed_at, outcome)
        SELECT 'default', '{"task": "app.ship"}', now(),
            coalesce((ARRAY['dead', 'cancelled', 'discarded'])[n], 'completed')
        FROM generate_series(1, 2000) AS n""")
    statement = re.search('MARK_FAILED = """(.*?)"""', PAGE, re.S)[1]
    reads = """SELECT sum(pg_stat_get_xact_tuples_returned(oid)) FROM pg_class
        WHERE relnamespace = 'ruststream_tasks'::regnamespace"""
    with db.connection.transaction():
        [before] = db.column(reads)
        assert db.execute(statement, [["app.ship"]]).rowcount == 3
        db.execute("ANALYZE ruststream_tasks.task")
        assert db.execute(statement, [["app.ship"]]).rowcount == 0
        assert db.column(reads)[0] - before < 20


def test_all_are_done_even_if_some_die(db, app):
    app.open("1")
    enqueue(db, "print_all", 1, [1, 13, 2])
    enqueue(db, "print_all", 2, [13])
    enqueue(db, "print_all", 3, [])
    app.work()
    db.until(lambda: len(db.dead()) == 2)
    find_failed(db)

    # A redriven part must neither finish report 1 early, nor finish report 2 again.
    app.open("repaired")
    app.open("13")
    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    db.until(lambda: len(db.groups()) == 1)
    assert db.dead() == []
    results = "SELECT result FROM report ORDER BY id"
    assert db.column(results) == [None, "total: 0", "total: 0"]
    app.open("2")
    db.until(EMPTY)
    assert db.column(results) == ["total: 2", "total: 0", "total: 0"]
    assert len(db.tasks("id", "payload ->> 'task' = 'app.finish'")) == 3


def test_progress_and_reloading(db, url, app):
    db.execute("INSERT INTO report (id) VALUES (1)")
    app.open("first")
    enqueue(db, "render", 1, ["first", "never"])
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "DATABASE_URL": url, "PATH": path}
    command = shlex.split(blocks("sh"))
    app.processes.append(subprocess.Popen(command, cwd=app.directory, env=environment))
    db.until("percent = 50 FROM report")
    with open(app.directory / "app.py", "a") as file:
        file.write("render_page = note\n")
    db.until(EMPTY)
    assert (app.notes(), db.tasks("attempt - 1")) == (["first", "never"], [1])
