"""No task of Django's worker sees the session state of an earlier one."""

from typing import Any

import pytest
from psycopg.conninfo import conninfo_to_dict
from test_children_django import project
from test_resets import LITTER, LOOK, assert_clean, seen, show

__all__ = ["project", "seen"]  # fixtures

pytestmark = pytest.mark.long

RUNS = """
from concurrent.futures import ThreadPoolExecutor
from django.db import connections, transaction

executor = ThreadPoolExecutor(1)

def body(statements, alias="default"):
    for statement in statements:
        connections[alias].cursor().execute(statement)

@task
def in_executor(statements):
    executor.submit(body, statements).result()

@task
def below_asyncio(statements):
    asyncio.run(sync_to_async(body)(statements))

@task
def in_hook(statements):
    pg_ruststream.begin()
    transaction.on_commit(lambda: body(statements))

@task
def in_block(statements):
    with transaction.atomic():
        body(statements)

@task
def after_begin(statements):
    query("SELECT")
    pg_ruststream.begin()
    body(statements)

@task
def in_other(statements):
    body(statements, "other")

@pg_ruststream.task
async def on_loop(statements):
    await sync_to_async(body)(statements)

@pg_ruststream.task
async def in_thread(statements):
    await asyncio.to_thread(body, statements)
"""

SETUP = """
from django.db.backends.signals import connection_created

def prepare(connection, **kwargs):
    connection.cursor().execute("SET app.region = eu")

connection_created.connect(prepare)
"""


def configure(project: Any, code: str) -> None:
    with open(project.directory / "settings.py", "a") as file:
        file.write(code + "\n")


def watch_writes(project: Any) -> None:
    """Remove max_attempts, so that the worker watches the writes of each task."""
    configure(project, 'del TASKS["default"]["OPTIONS"]["max_attempts"]')
    assert project.command("migrate").wait() == 0


def enqueue(project: Any, calls: list[tuple[str, list[str]]]) -> None:
    lines = []
    for name, statements in calls:
        first = "connection, " if name in ("on_loop", "in_thread") else ""
        lines.append(f"{name}.enqueue({first}{statements!r})")
    project.shell("\n".join(lines))


@pytest.mark.parametrize("atomic, option", [(True, "--quiet"), (False, "--threads")])
def test_a_task_leaves_nothing(
    db: Any, project: Any, seen: Any, atomic: bool, option: str
) -> None:
    project.define(RUNS, atomic=atomic)
    configure(
        project,
        'DATABASES["other"] = DATABASES["default"] | {"OPTIONS": {"pool": {"min_size": 1}}}',
    )
    names = ["blocking", "awaiting", "in_hook", "in_block", "in_other"]
    if not atomic:  # Otherwise these could not write.
        names += "in_executor", "below_asyncio", "on_loop", "in_thread"
    calls = [("blocking", [*LITTER, "SELECT 1 / 0"])]
    for name in names:
        calls += [(name, [LOOK, *LITTER])] * 2
    enqueue(project, calls)
    project.work("--concurrency=1", option)
    # Another session may still be ending, and hold its lock.
    notes = [note.replace("lock", "") for note in seen()]
    assert notes == [""] * 2 * len(names)
    assert db.failures("sqlstate") == ["22012"]
    db.until(
        "NOT EXISTS (SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = 7)"
    )


@pytest.mark.parametrize("atomic", [True, False])
def test_the_setup_of_the_project_stays(
    db: Any, project: Any, seen: Any, atomic: bool
) -> None:
    project.define(RUNS + SETUP, atomic=atomic)
    configure(
        project,
        'DATABASES["default"] |= {"TIME_ZONE": "Asia/Tokyo", "OPTIONS": {"assume_role": "app"}}',
    )
    look = show("app.region", "TimeZone", "role")
    change = ["SET app.region = us", "SET TimeZone = UTC", "RESET ROLE"]
    note = "INSERT INTO done SELECT pg_backend_pid()"
    enqueue(project, [(n, [look, note, *change]) for n in ["blocking", "in_hook"] * 2])
    project.work("--concurrency=1")
    db.until(lambda: len(db.done()) == 4)
    assert seen() == ["eu Asia/Tokyo app"] * 4
    assert len(set(db.done())) == 1


def test_tasks_on_the_loop_share_the_pool(db: Any, project: Any, seen: Any) -> None:
    project.define(RUNS)
    note = "INSERT INTO done SELECT pg_backend_pid()"
    enqueue(project, [("on_loop", [LOOK, note, "SET app.tenant = acme"])] * 12)
    project.work("--concurrency=12", "--pool-size=2")
    assert seen() == [""] * 12
    assert len(set(db.done())) <= 2


@pytest.mark.parametrize("atomic", [True, False])
def test_other_clients_of_a_pooler_get_nothing(
    db: Any, pooler: str, project: Any, seen: Any, atomic: bool
) -> None:
    project.define(RUNS, atomic=atomic)
    host = conninfo_to_dict(pooler)["host"]
    configure(project, f'DATABASES["default"] |= {{"HOST": "{host}", "PORT": 6432}}')
    names = ["blocking", "awaiting", "in_block"] if atomic else ["after_begin"]
    calls = [(names[0], [*LITTER, "SELECT 1 / 0"])]
    for name in names:
        calls += [(name, [LOOK, *LITTER])] * 2
    enqueue(project, calls)
    project.work("--concurrency=1")
    assert seen() == [""] * 2 * len(names)
    assert db.failures("sqlstate") == ["22012"]
    assert_clean(pooler)


UNFINISHED = """
kept = []

def body(n):
    kept.clear()  # psycopg would now close the earlier task's cursor
    cursor = connection.chunked_cursor()
    cursor.execute("SELECT")
    kept.append(rows := iterate(cursor))
    next(rows)
    query(f"INSERT INTO done VALUES ({n})")

def iterate(cursor):
    with cursor:
        yield
"""


def test_an_unfinished_iterator_fails_no_later_task(
    db: Any, project: Any, seen: Any
) -> None:
    project.define(UNFINISHED)
    project.shell("blocking.enqueue(1); blocking.enqueue(2)")
    project.work("--concurrency=1")
    seen()
    assert (db.done(), db.failures()) == ([1, 2], [])


THREADS = """
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

def select():
    query("SET application_name = helper")

def in_executor():
    with ThreadPoolExecutor(1) as executor:
        executor.submit(select).result()

def in_thread():
    thread = threading.Thread(target=select)
    thread.start()
    thread.join()

def body(name):
    for _ in range(5):
        globals()[name]()
    gc.collect()
    query("SET application_name = counted")
    query("SELECT pg_advisory_lock(7)")
"""


@pytest.mark.parametrize("name", ["in_executor", "in_thread"])
def test_a_running_task_keeps_no_connections_of_finished_threads(
    db: Any, project: Any, name: str
) -> None:
    project.define(THREADS, atomic=False)
    watch_writes(project)
    project.shell(f"blocking.enqueue({name!r})")
    db.execute("SELECT pg_advisory_lock(7)")
    project.work("--concurrency=1")
    count = (
        "(SELECT count(*) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name = '{}')"
    )
    db.until(f"{count.format('counted')} = 1 AND {count.format('helper')} <= 1")


INITIALIZER = """
from concurrent.futures import ThreadPoolExecutor

def body(look):
    with ThreadPoolExecutor(1, "", query, ["SET app.tenant = acme"]) as executor:
        executor.submit(query, look).result()
        executor.submit(query, look).result()
"""


def test_a_task_gets_the_connection_of_its_initializer(project: Any, seen: Any) -> None:
    project.define(INITIALIZER, atomic=False)
    project.shell(f"blocking.enqueue({show('app.tenant')!r})")
    project.work("--concurrency=1")
    assert seen() == ["acme"] * 2


def test_a_write_in_an_executor_ends_the_retries(
    db: Any, project: Any, seen: Any
) -> None:
    project.define(RUNS, atomic=False)
    watch_writes(project)
    enqueue(project, [("in_executor", [LOOK, "SELECT 1 / 0"])])
    project.work("--threads")
    assert (seen(), db.failures("sqlstate")) == ([""], ["22012"])


INSTRUMENTED = """
import threading
from concurrent.futures import ThreadPoolExecutor

calls = []

def instrument(owner, name):
    original = getattr(owner, name)

    def method(*arguments):
        calls.append(name)
        return original(*arguments)

    setattr(owner, name, method)

instrument(threading.Thread, "start")
instrument(ThreadPoolExecutor, "submit")

def body(n):
    calls.clear()
    ThreadPoolExecutor(1).submit(int).result()
    query(f"INSERT INTO seen VALUES ('{' '.join(calls)}')")
"""


@pytest.mark.fresh_workers
def test_the_instrumentation_of_threads_stays(project: Any, seen: Any) -> None:
    """Sentry and OpenTelemetry extend these methods, maybe after our import."""
    project.define(INSTRUMENTED)
    project.shell("blocking.enqueue(1)")
    project.work("--concurrency=1")
    assert seen() == ["submit start"]
