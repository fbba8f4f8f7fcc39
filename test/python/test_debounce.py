"""The option debounce.  test_process.py has its race with late commits and kills."""

import asyncio
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import psycopg
import pytest

import pg_ruststream
from pg_ruststream import apply, queue, run_pending, task
from pg_ruststream.api import tasks

long = pytest.mark.long


def insert(connection, n=1, extra=object()):
    connection.execute("INSERT INTO done VALUES (%s)", [n])


def test_equal_calls_run_once(db):
    one = task(debounce=3600)(insert)
    other = task(debounce=0, name="other")(insert)
    apply(db.connection)
    one.enqueue_many(db.connection, [(1,), {"n": 1}, (), (2,)])
    one.enqueue_many(db.connection, [(3, {"a": 1, "b": 2}), (3, {"b": 2, "a": 1})])
    one.enqueue_many(db.connection, [(4, Decimal(1)), (4, Decimal(1)), (4, "1")])
    other.enqueue(db.connection, 2)
    for each in one, other:
        each.using(partition_key=7).enqueue_many(db.connection, [(5,), (6,)])
    assert set(db.groups()) == {"debounced"}
    assert db.tasks("partition_key")[-1] == "other 7"
    run_pending(db.connection)
    assert db.done() == [1, 2, 2, 3, 4, 4, 6, 6]
    assert db.groups() == db.failures() == []


@long
def test_an_ended_task_does_not_hold_its_key(db):
    sync = task(debounce=0, max_attempts=1)(insert)
    apply(db.connection)
    for _ in range(2):
        sync.enqueue_many(db.connection, [(1,), ("no number",)])
        assert not db.tasks("id", "retry_after > now() AND processed_at IS NULL")
        run_pending(db.connection, raise_errors=False)
    assert db.tasks("outcome") == ["completed", "dead"] * 2


@long
def test_each_key_has_its_own_windows(db):
    sync = task(debounce=5)(insert)
    apply(db.connection)
    start, second = datetime(2100, 1, 1, tzinfo=UTC), timedelta(seconds=1)
    times = [start + n * second for n in range(11)]
    for at in times:
        sync.using(run_at=at).enqueue(db.connection)
    ends = db.tasks("retry_after")
    assert sorted(set(ends)) == [ends[0] + n * second for n in (0, 5, 10)]
    assert all(at < end <= at + 5 * second for at, end in zip(times, ends))
    sync.using(run_at=start).enqueue_many(db.connection, [(n,) for n in range(100)])
    assert {end.second for end in db.tasks("retry_after")[11:]} >= set(range(5))


@long
def test_run_pending_skips_only_windows(db):
    sync = task(debounce=3600)(insert)

    @task(debounce=3600)
    def parent(connection, snoozes):
        if snoozes:
            raise pg_ruststream.Snooze(600)
        sync.enqueue(connection, 1)

    apply(db.connection)
    with db.connection.transaction():
        parent.enqueue_many(db.connection, [(True,), (False,)])
        sync.using(delay=600).enqueue(db.connection, 2)
        assert run_pending(db.connection) == 2
    assert db.done() == [1]
    assert len(db.groups()) == 2


def test_run_pending_writes_no_time_that_a_floor_could_hide(db):
    sync = task(debounce=3600)(insert)
    apply(db.connection)
    sync.enqueue(db.connection)
    [before] = db.column("SELECT clock_timestamp()")
    assert run_pending(db.connection) == 1
    assert db.tasks("retry_after")[0] >= before


@long
def test_a_late_commit_gets_its_own_run(db, url):
    sync = task(debounce=5)(insert)
    apply(db.connection)
    with psycopg.connect(url) as late:
        sync.enqueue(db.connection)
        sync.enqueue(late)
        sync.enqueue(db.connection)
        assert run_pending(db.connection) == 1
    assert run_pending(db.connection) == 1


@long
def test_a_driver_that_prepares_the_statement(db, edition):
    from sqlalchemy.ext.asyncio import create_async_engine

    async def enqueue():
        engine = create_async_engine(f"postgresql+asyncpg://app@/python_{edition}")
        async with engine.begin() as connection:
            await sync.enqueue_many_async(connection, [(1,), (1,)])
        await engine.dispose()

    sync = task(debounce=5)(insert)
    apply(db.connection)
    asyncio.run(enqueue())
    assert run_pending(db.connection) == 1


@long
def test_a_queue_has_one_kind_of_task(db):
    def refused(words, function=apply):
        with pytest.raises(ValueError, match=words):
            function(db.connection)

    old = task(queue="search")(insert)
    apply(db.connection)
    assert db.column("SELECT name FROM ruststream.subscriptions") == ["search"]
    id = old.enqueue(db.connection)
    new = task(queue="search", debounce=1, name="new")(insert)
    refused("has no coalescing")
    refused("has no coalescing", new.enqueue)
    queue("search", coalescing=True)
    refused("only debounced")
    del tasks.tasks[old.name]
    refused("ordinary open tasks")
    pg_ruststream.cancel(db.connection, id)
    apply(db.connection)
    refused("only debounced", old.enqueue)
    new.enqueue(db.connection)
    assert db.groups() == ["search"]
    queue(workers_per_key=2)
    refused("omit workers_per_key")


@long
def test_bad_options(db):
    for value in True, "5 s", -1, float("nan"), float("inf"):
        with pytest.raises((TypeError, ValueError), match="debounce"):
            task(debounce=value)(insert)
    with pytest.raises(ValueError, match="unique_key"):
        task(debounce=1)(insert).using(unique_key=1)
    with pytest.raises(TypeError, match="debounce"):
        pg_ruststream.cron("* * * * *", debounce=1)(insert)
    with pytest.raises(ValueError, match="always has coalescing"):
        queue("debounced", coalescing=False)


@long
def test_a_worker_without_the_queue_says_so(db, work, caplog):
    task(debounce=1)(insert)
    queue()
    work(queues=["default"])
    db.until(lambda: "--queue debounced" in caplog.text)
