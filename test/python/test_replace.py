"""The option replace_key."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from conftest import PATIENCE
from test_enqueue import TEXT, async_transaction, transaction

from pg_ruststream import apply, queue, run_pending, task

long = pytest.mark.long


def insert(connection, n):
    connection.execute("INSERT INTO done VALUES (%s)", [n])


def waiting(db):
    return db.tasks("payload #> '{args, 0}'", "processed_at IS NULL")


def test_a_task_replaces_that_of_its_function_and_key(db):
    one, other = task(insert), task(name="other", replace_key=0)(insert)
    apply(db.connection)
    one.using(replace_key=0, delay=3600).enqueue(db.connection, 1)
    one.using(replace_key=8).enqueue(db.connection, 2)
    one.using(partition_key=0).enqueue(db.connection, 3)
    other.enqueue(db.connection, 4)
    id = one.using(replace_key="0", priority=5).enqueue(db.connection, 5)
    assert db.tasks("id::text AS text", "priority = 5") == [id]
    run_pending(db.connection)
    assert db.done() == [2, 3, 4, 5]
    reasons = db.tasks("headers ->> 'ruststream-reason'", "outcome = 'cancelled'")
    assert reasons == ["replaced by a newer task"]


@long
def test_refusals(db):
    latest = task(replace_key=7)(insert)
    queue("search", coalescing=True)
    apply(db.connection)
    for option in "partition_key", "unique_key", "debounce":
        with pytest.raises(ValueError, match=f"either replace_key or {option}"):
            task(name="other", **{option: 1})(insert).using(replace_key=7)
        task(name="other")(insert)
    with pytest.raises(ValueError, match="replace_key belongs to one task"):
        latest.enqueue_many(db.connection, [(1,)])
    with pytest.raises(ValueError, match="omit replace_key"):
        latest.schedule(db.connection, "nightly", "1 day", args=[1])
    with pytest.raises(ValueError, match="only debounced"):
        task(queue="search", replace_key=7)(insert).enqueue(db.connection, 1)
    assert db.groups() == []


@long
def test_a_failed_enqueue_cancels_nothing_in_autocommit_mode(db):
    latest = task(replace_key=7)(insert)
    apply(db.connection)
    latest.enqueue(db.connection, 1)
    db.execute("ALTER TABLE ruststream_tasks.task ADD CHECK (priority = 0)")
    with pytest.raises(psycopg.errors.CheckViolation):
        latest.using(priority=1).enqueue(db.connection, 2)
    assert waiting(db) == [1]


@long
@pytest.mark.parametrize("kind", ["psycopg", "Session", "Connection"])
def test_in_the_callers_transaction(db, edition, kind):
    latest = task(replace_key=TEXT, delay=60)(insert)
    apply(db.connection)
    latest.enqueue(db.connection, 1)
    for end, expected in ("rollback", [1]), ("commit", [3]):
        with transaction(kind, f"python_{edition}") as connection:
            latest.enqueue(connection, 2)
            latest.enqueue(connection, 3)
            getattr(connection, end)()
        assert waiting(db) == expected


@long
@pytest.mark.parametrize("kind", ["own", "Session"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_in_the_callers_async_transaction(db, edition, driver, kind):
    async def main(end):
        async with async_transaction(driver, kind, f"python_{edition}") as (c, begun):
            await latest.enqueue_async(c, 2)
            await getattr(begun, end)()

    latest = task(replace_key=TEXT, delay=60)(insert)
    apply(db.connection)
    latest.enqueue(db.connection, 1)
    for end, expected in ("rollback", [1]), ("commit", [2]):
        asyncio.run(main(end))
        assert waiting(db) == expected


@long
@pytest.mark.both_editions
def test_the_last_of_concurrent_publishers_wins(db, url):
    latest = task(replace_key=7)(insert)
    apply(db.connection)
    with ThreadPoolExecutor() as pool, psycopg.connect(url) as second:
        with psycopg.connect(url) as first:
            latest.enqueue(first, 1)
            later = pool.submit(latest.enqueue, second, 2)
            db.until(f"pg_blocking_pids({second.info.backend_pid}) <> '{{}}'")
        later.result(PATIENCE)
    assert waiting(db) == [2]


@long
@pytest.mark.both_editions
def test_running_and_failing_tasks(db, work):
    started, may_fail = threading.Event(), threading.Event()

    @task(replace_key=7, retry_delay=3600)
    def send(connection, n):
        insert(connection, n)
        if n == 1:
            started.set()
            assert may_fail.wait(PATIENCE)
            raise ConnectionError

    work(concurrency=2)
    send.enqueue(db.connection, 1)
    assert started.wait(PATIENCE)
    # The running task stays, and its successor waits for it.
    send.enqueue(db.connection, 2)
    send.enqueue(db.connection, 3)
    assert waiting(db) == [1, 3]
    may_fail.set()
    db.until(lambda: db.done() == [3])
    # A task that waits for its retry is replaced.
    send.enqueue(db.connection, 4)
    db.until(lambda: db.done() == [3, 4])
    assert db.tasks("outcome") == ["cancelled"] * 2 + ["completed"] * 2
