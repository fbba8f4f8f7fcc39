"""The settings for sharing a queue, with a worker."""

import threading

import psycopg
import pytest
from conftest import PATIENCE

import pg_ruststream

INSERT = "INSERT INTO done VALUES (%s)"


def insert(connection, n):
    connection.execute(INSERT, [n])


def test_keys_take_turns_within_the_rate_limit(db, work):
    pg_ruststream.queue(fair=True, rate_limit=20)
    task = pg_ruststream.task(insert)
    pg_ruststream.apply(db.connection)
    db.execute("ALTER TABLE done ADD at timestamptz DEFAULT clock_timestamp()")
    for n in 1, 1, 1, 1, 1, 2:
        task.using(partition_key=n).enqueue(db.connection, n)
    db.execute(INSERT, [0])
    work()
    db.until("count(*) = 7 FROM done")
    assert 2 in db.column("SELECT n FROM done ORDER BY at LIMIT 3")
    assert db.column("SELECT max(at) - min(at) > '200 ms' FROM done") == [True]


def test_free_slots_do_not_exceed_the_rate_limit(db, work):
    pg_ruststream.queue(rate_limit=1, rate_period="1 day")
    task = pg_ruststream.task(insert)
    pg_ruststream.apply(db.connection)
    task.enqueue_many(db.connection, [(1,), (2,), (3,)])
    work(concurrency=10)
    db.until(db.done)
    was_claimed = "locked_until IS NOT NULL OR processed_at IS NOT NULL"
    assert db.tasks(was_claimed) == [True, False, False]


def test_a_throttled_key_delays_no_other(db, work):
    pg_ruststream.queue(fair=True, rate_limit_per_key=1, rate_period="1 day")
    task = pg_ruststream.task(insert)
    pg_ruststream.apply(db.connection)
    task.using(partition_key="a").enqueue_many(db.connection, [(1,), (2,), (3,)])
    work(concurrency=10)
    db.until(db.done)
    task.using(partition_key="b").enqueue(db.connection, 4)
    db.until("count(*) = 1 FROM done WHERE n = 4")
    assert db.column("SELECT n FROM done ORDER BY n") == [1, 4]
    db.execute("SELECT ruststream.alter_subscription('default', rate_period => '.2 s')")
    db.until("count(*) = 4 FROM done")


def test_run_pending_does_not_wait_for_the_rate_limit(db):
    pg_ruststream.queue(
        rate_limit=1, rate_limit_per_key=2, rate_period="1 day", fair=True
    )
    task = pg_ruststream.task(insert)
    pg_ruststream.apply(db.connection)
    for n in range(3):
        task.using(partition_key="a").enqueue(db.connection, n)
    assert pg_ruststream.run_pending(db.connection) == 3
    query = "SELECT ARRAY[rate_limit, rate_limit_per_key] FROM ruststream.subscriptions"
    assert db.column(query) == [[1, 2]]


def test_workers_per_key_changes_for_all_queues(db, work):
    barrier = threading.Barrier(2, timeout=PATIENCE)

    @pg_ruststream.task
    def meet(connection):
        insert(connection, barrier.wait())

    pg_ruststream.queue("other")
    pg_ruststream.apply(db.connection)
    pg_ruststream.queue(workers_per_key=2)
    with pytest.raises(ValueError, match="the same workers_per_key"):
        pg_ruststream.apply(db.connection)
    pg_ruststream.queue("other", workers_per_key=2)
    work(concurrency=2, queues=["default"])
    for _ in range(2):
        meet.using(partition_key="one").enqueue(db.connection)
    db.until("count(*) = 2 FROM done")


def test_apply_shares_no_tasks_unasked(db):
    pg_ruststream.queue()
    pg_ruststream.apply(db.connection)
    db.execute(
        "SELECT ruststream.subscribe('audit', 'ruststream_tasks.task', NULL, 'mail')"
    )
    pg_ruststream.queue("mail")
    with pytest.raises(psycopg.Error, match="would share the rows"):
        pg_ruststream.apply(db.connection)
    pg_ruststream.queue("mail", shares_rows=True)
    pg_ruststream.apply(db.connection)
    db.until("shares_rows FROM ruststream.subscriptions WHERE name = 'mail'")
