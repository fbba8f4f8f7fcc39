"""The recipes of docs/python/celery.md, with a real worker."""

import os
import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from conftest import PATIENCE
from test_children import EMPTY, Application, long, one_edition

import pg_ruststream

pytestmark = [long, one_edition]

PAGE = (Path(__file__).parents[2] / "docs/python/celery.md").read_text()

# The functions that the page leaves to its reader.
SERVICES = """
queue(retry_delay="1 ms", backoff="constant")
render_page = gate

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


def blocks(language):
    return "".join(re.findall(rf"^```{language}\n(.*?)^```", PAGE, re.M | re.S))


@pytest.fixture
def app(db, url, tmp_path):
    db.execute(blocks("sql"))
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
    assert db.tasks("attempt - 1") == [1, 1, 2, 1, 10]
    assert sorted(app.notes()) == ["ConnectionError:10", "DeadLetter:1"]


def test_a_cleanup_after_a_timeout(db, app):
    enqueue(db, "export", ["never"])
    app.work()
    db.until(EMPTY)
    assert (app.notes(), db.tasks("outcome")) == (["deleted"], ["dead"])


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
