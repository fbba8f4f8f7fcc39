"""A worker in a thread of the test."""

import asyncio
import gc
import re
import statistics
import threading
import weakref

import psycopg
import pytest

import pg_ruststream
from pg_ruststream.execution.attempts import Observer, running
from pg_ruststream.worker.embedded import Embedded

INSERT = "INSERT INTO done VALUES (%s)"
EMPTY = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"


def test_a_timeout_needs_one_message(db, url, monkeypatch):
    deadlines = []
    monkeypatch.setattr(Observer, "on_deadline", deadlines.append)

    @pg_ruststream.task(timeout=60)
    def insert(connection):
        connection.execute(INSERT, [1])

    pg_ruststream.apply(url)
    insert.enqueue(db.connection)
    assert pg_ruststream.run_pending(db.connection) == 1
    assert len(deadlines) == 1


def test_async_tasks_that_finish_together_share_a_wake_up(db, url, work, monkeypatch):
    sizes, post = [], Embedded.post

    def counting(self, *group):
        sizes.append(len(group))
        post(self, *group)

    monkeypatch.setattr(Embedded, "post", counting)

    @pg_ruststream.task
    async def nothing():
        pass

    pg_ruststream.apply(url)
    nothing.enqueue_many(db.connection, [()] * 4)
    work(concurrency=4)
    db.until(EMPTY)
    assert sizes == [4]


def test_a_result_does_not_wait_for_the_log_of_another_task(db, url, work, monkeypatch):
    has_ended, may_log = asyncio.Event(), threading.Event()

    @pg_ruststream.task(max_attempts=1)
    async def fail():
        await has_ended.wait()
        raise ValueError

    @pg_ruststream.task
    async def succeed():
        has_ended.set()

    def slow_filter(record):
        return not record.exc_info or may_log.wait()

    monkeypatch.setattr("pg_ruststream.logs.log.filters", [slow_filter])
    pg_ruststream.apply(url)
    fail.enqueue(db.connection)
    succeed.enqueue(db.connection)
    work(concurrency=2)
    try:
        db.until("EXISTS (SELECT FROM ruststream_tasks.task WHERE outcome IS NOT NULL)")
    finally:
        may_log.set()
    db.until(EMPTY)


def test_a_finished_attempt_needs_no_garbage_collector(db, work, request):
    attempts = []

    @pg_ruststream.task
    async def note():
        attempts.append(weakref.ref(running()))

    request.addfinalizer(gc.enable)
    gc.disable()
    work()
    note.enqueue(db.connection)
    db.until(lambda: attempts and attempts[0]() is None)


def test_begin_travels_with_the_guard_and_allows_no_other_commit(db, work):
    queries = []

    @pg_ruststream.task(max_attempts=1)
    def escape(connection, in_block):
        own = f"pg_stat_activity WHERE pid = {connection.info.backend_pid}"
        queries.extend(db.column(f"SELECT query FROM {own}"))
        connection.execute("ROLLBACK")
        if in_block:
            with connection.transaction():
                connection.execute(INSERT, [1])
        connection.execute(INSERT, [2])
        connection.commit()

    work()
    escape.enqueue_many(db.connection, [(True,), (False,)])
    db.until(EMPTY)
    assert db.done() == []
    assert ["TransactionEnded" in message for message in db.failures()] == [True] * 2
    assert [query.startswith("BEGIN;") for query in queries] == [True] * 2


def test_sync_and_async_tasks_have_one_effect(db, work):
    pg_ruststream.queue(retry_delay="1 ms")

    @pg_ruststream.task
    def plain(connection, n):
        with connection.transaction():
            connection.execute(INSERT, [n])
        assert pg_ruststream.delivery().attempt == 2

    @pg_ruststream.task
    async def awaited(connection, n):
        async with connection.transaction():
            await connection.execute(INSERT, [n])
        assert pg_ruststream.delivery().attempt == 2

    work(concurrency=3)
    with db.connection.transaction(force_rollback=True):
        plain.enqueue(db.connection, -1)
    for n in range(6):
        (plain if n % 2 else awaited).enqueue(db.connection, n)
    db.until(EMPTY)
    assert db.done() == list(range(6))


@pytest.mark.long
@pytest.mark.parametrize("form", ["", ", form => 'lease'"], ids=["locks", "leases"])
@pytest.mark.both_editions
def test_a_handler_that_ends_its_transaction_fails_once(db, work, form):
    ways = ["COMMIT", "COMMIT; BEGIN", "ROLLBACK; BEGIN", "method", "nest", "SELECT"]
    db.execute(
        f"SELECT ruststream.create_queue('q'{form});"
        "SELECT ruststream.subscribe('q', 'q', NULL)"
    )
    for way in ways:
        db.execute("SELECT ruststream.publish('q', to_jsonb(%s::text))", [way])
    runs = []

    @pg_ruststream.handler("q")
    def handle(connection, row):
        way = row["payload"]
        runs.append(way)
        connection.execute(INSERT, [ways.index(way)])
        if way == "method":
            connection.commit()
        elif way == "nest":
            connection.execute("ROLLBACK")
            with connection.transaction():
                pass
            connection.execute(INSERT, [-1])
        else:
            connection.execute(way)

    work()
    db.until("NOT EXISTS (SELECT FROM q WHERE outcome IS NULL)")
    assert (sorted(runs), db.done()) == (sorted(ways), [5])
    assert ["must not commit" in message for message in db.failures()] == [True] * 5


@pytest.mark.long
@pytest.mark.both_editions
def test_no_other_thread_repeats_a_handler_that_has_lost_its_lock(db, work, caplog):
    db.execute(
        "SELECT ruststream.create_queue('q');"
        "SELECT ruststream.subscribe('q', 'q', NULL);"
        "SELECT ruststream.publish('q', '1')"
    )
    runs = []

    @pg_ruststream.handler("q")
    def handle(connection, row):
        runs.append(row["payload"])
        try:
            connection.execute("COMMIT")
        finally:
            db.until(lambda: len(runs) > 1 or "still runs" in caplog.text)

    work(concurrency=2)
    db.until("NOT EXISTS (SELECT FROM q WHERE outcome IS NULL)")
    assert runs == [1]
    assert ["must not commit" in message for message in db.failures()] == [True]


@pytest.mark.long
@pytest.mark.both_editions
def test_a_failed_commit_is_a_failure_of_the_locked_row(db, work):
    db.execute(
        "SELECT ruststream.create_queue('q');"
        "SELECT ruststream.subscribe('q', 'q', NULL, retry_delay => '1 h');"
        "SELECT ruststream.publish('q', to_jsonb(n)) FROM generate_series(0, 1) AS n"
    )

    @pg_ruststream.handler("q")
    def handle(connection, row):
        connection.execute(INSERT, [row["payload"]])
        if row["payload"] == 0:
            connection.execute(
                "DECLARE c CURSOR WITH HOLD FOR SELECT current_setting('at commit')"
            )

    work(concurrency=1)
    db.until("(SELECT array_agg(attempt) FROM q WHERE outcome IS NULL) = '{2}'")
    assert db.done() == [1]
    assert ["at commit" in message for message in db.failures()] == [True]


def test_each_failure_is_logged_with_name_and_id(db, work, caplog):
    failing = pg_ruststream.task(name="divide", max_attempts=1)(lambda: 1 / 0)
    work()
    ids = failing.enqueue_many(db.connection, [()] * 8)
    db.until(EMPTY)
    assert re.findall(r"task (\d+) \(divide\) of default failed", caplog.text) == ids
    assert len(db.failures()) == 8


@pytest.mark.long
def test_the_log_names_each_dead_task_once(db, work, caplog):
    def fail(kind):
        raise getattr(pg_ruststream, kind, ValueError)()

    pg_ruststream.queue(retry_delay="1 ms")
    pg_ruststream.queue("lossy", on_error="discard")
    choices = dict(max_attempts=2), dict(max_attempts=3), dict(queue="lossy")
    failing = [pg_ruststream.task(name=str(each), **each)(fail) for each in choices]
    work()
    for task in failing:
        task.enqueue_many(db.connection, [("error",), ("Discard",), ("DeadLetter",)])
    failing[0].enqueue(db.connection, "Retry")
    db.until(EMPTY)
    db.until(lambda: caplog.text.count("is dead") >= 6)
    logged = re.findall(r"task (\d+) .* is dead", caplog.text)
    assert sorted(map(int, logged)) == db.tasks("id", "outcome = 'dead'")


@pytest.mark.long
@pytest.mark.both_editions
def test_row_locks(db, work, caplog):
    db.execute(
        "SELECT ruststream.create_queue('q');"
        "SELECT ruststream.subscribe('q', 'q', NULL);"
        "SELECT ruststream.publish('q', to_jsonb(n)) FROM generate_series(0, 3) AS n"
    )
    runs = []

    @pg_ruststream.handler("q", max_attempts=1)
    async def handle(connection, row):
        runs.append(row["payload"])
        await connection.execute(INSERT, [6 // row["payload"]])
        if row["payload"] == 1:
            await connection.execute("COMMIT")

    work()
    db.until("NOT EXISTS (SELECT FROM q WHERE outcome IS NULL)")
    assert (sorted(runs), db.done()) == ([0, 1, 2, 3], [2, 3])
    assert db.column("SELECT payload FROM q WHERE outcome = 'dead' ORDER BY id") == [
        0,
        1,
    ]
    # A busy machine may be slow to connect.
    assert not re.search("cannot serve q: (?!PoolTimeout)", caplog.text)


@pytest.mark.long
def test_the_lease_is_committed_and_extended(db, work):
    pg_ruststream.queue(lease="1 s")
    gate = threading.Event()
    slow = pg_ruststream.task(lambda connection: gate.wait())
    work()  # A second thread would take the task if an extension came late.
    slow.enqueue(db.connection)
    leases = {None}

    def has_three_leases():
        leases.update(db.column("SELECT locked_until FROM ruststream_tasks.task"))
        return len(leases) > 3

    db.until(has_three_leases)
    assert db.column("SELECT attempt FROM ruststream_tasks.task") == [2]
    gate.set()
    db.until(EMPTY)
    assert db.failures() == []


@pytest.mark.long
def test_timeouts(db, work, caplog):
    gate, has_locked = threading.Event(), threading.Event()
    limited = pg_ruststream.task(timeout=0.2, max_attempts=1)

    @limited
    def in_python(connection):
        try:
            connection.execute("LOCK done; INSERT INTO done VALUES (1)")
        finally:  # On a busy machine, the timeout can cancel the statement.
            has_locked.set()
            gate.wait()

    @limited
    def in_sql(connection):
        # The server ignores a cancel request that overtakes its statement.
        check = "SET LOCAL client_connection_check_interval = '5 s'"
        connection.execute(f"{check}; LOCK done; SELECT pg_sleep(1000)")

    @limited
    async def in_loop(connection):
        await connection.execute("LOCK done; INSERT INTO done VALUES (1)")
        await asyncio.sleep(1000)

    after = pg_ruststream.task(lambda connection: connection.execute(INSERT, [2]))
    work(concurrency=2)
    in_python.enqueue(db.connection)
    db.until(has_locked.is_set)
    for task in in_sql, in_loop, after:
        task.enqueue(db.connection)
    # A thread that hangs loses its transaction, but keeps its slot and its task.
    db.until(lambda: db.tasks("outcome") == [None, "dead", "dead", "completed"])
    db.until(lambda: "cannot be stopped" in caplog.text)
    gate.set()
    db.until(EMPTY)
    assert db.done() == [2]
    assert [message[:12] for message in db.failures()] == ["TimeoutError"] * 3


@pytest.mark.long
def test_a_partition_key_runs_one_task_at_a_time(db, work):
    started, gate = threading.Event(), threading.Event()

    @pg_ruststream.task
    def insert(connection, n):
        if n == 1:
            started.set()
            gate.wait()
        connection.execute(INSERT, [n])

    work(concurrency=3)
    for n, key in (1, 7), (2, 7), (3, 8):
        insert.using(partition_key=key).enqueue(db.connection, n)
        db.until(started.is_set)
    db.until(db.done)
    assert db.done() == [3]
    gate.set()
    db.until(EMPTY)


@pytest.mark.long
def test_a_lost_session_counts_as_an_attempt(db, work, url):
    pg_ruststream.queue(retry_delay="1 ms")

    @pg_ruststream.task(max_attempts=2)
    def idle(connection):
        connection.execute("SET idle_in_transaction_session_timeout = 1")
        pid = connection.info.backend_pid
        db.until(f"NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = {pid})")

    work()
    idle.enqueue(db.connection)
    db.until(EMPTY)
    assert (db.dead(), len(db.failures())) == (["default"], 2)


@pytest.mark.long
@pytest.mark.both_editions
def test_reconnects_and_waits_on_one_connection(db, work, url):
    barrier = threading.Barrier(4)
    meet = pg_ruststream.task(lambda connection: barrier.wait())
    work(f"{url} application_name=worker", concurrency=4)
    sessions = "FROM pg_stat_activity WHERE application_name = 'worker'"
    for is_second in False, True:
        db.execute(
            f"SELECT pg_terminate_backend(pid, 10000) {sessions} AND {is_second}"
        )
        for _ in range(4):
            meet.enqueue(db.connection)
        db.until(EMPTY)
    # With the plain edition, the session is idle between its short calls.
    calls = "^CALL (ruststream.wait|ruststream_internal.poll_claims)"
    waiting = f"(SELECT count(*) {sessions} AND query ~ '{calls}')"
    counts = []

    def has_samples():
        counts.extend(filter(None, db.column(f"SELECT {waiting}")))
        return len(counts) > 10

    # The view reads one session after another, so a sample can count one waiter twice.
    db.until(has_samples)
    assert statistics.median_low(counts) == 1


@pytest.mark.long
@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_slow_work_on_a_derived_table(db, work):
    db.execute("""
        CREATE TABLE film (id int PRIMARY KEY, title text);
        INSERT INTO film SELECT n, repeat('x', n) FROM generate_series(1, 5) AS n;
        CREATE VIEW film_text AS SELECT id, title FROM film;
        CREATE TABLE vector (id int PRIMARY KEY, title text, size int,
            processed_at timestamptz, locked_until timestamptz);
        CREATE INDEX ON vector (id) WHERE processed_at IS NULL;
        SELECT ruststream.derive('vector', 'film_text', key => '{id}',
            reset => '{size, processed_at, locked_until}');
        SELECT ruststream.attach_queue('vector', 'id',
            processed_at_column => 'processed_at', locked_until_column => 'locked_until');
        SELECT ruststream.subscribe('embed', 'vector', NULL)
        """)
    db.until("(SELECT count(*) = 5 FROM vector)")

    @pg_ruststream.handler("embed")
    def store(row):
        if row["title"] == "x":
            # No row is locked, so a title can change.  Its old result must not stay.
            db.execute("UPDATE film SET title = 'seventy' WHERE id = 1")
            db.until("(SELECT title = 'seventy' FROM vector WHERE id = 1)")
        pg_ruststream.begin().execute(
            "UPDATE vector SET size = %s WHERE id = %s", [len(row["title"]), row["id"]]
        )

    work()
    db.until("(SELECT count(processed_at) = 5 FROM vector)")
    assert db.column("SELECT size FROM vector ORDER BY id") == [7, 2, 3, 4, 5]


def test_a_worker_replaces_read_only_connections(db, work):
    """As after a failover, the worker's connections are read-only, and new ones not."""
    seen = []

    @pg_ruststream.task
    def demote(connection):
        connection.execute("SET default_transaction_read_only = on")
        seen.append(connection)

    @pg_ruststream.task(max_attempts=1)
    async def demote_async(connection, n):
        await connection.execute(INSERT, [n])
        await connection.execute("SET default_transaction_read_only = on")

    work()
    demote.enqueue_many(db.connection, [(), ()])
    db.until(lambda: seen and seen[0].closed)
    for n in range(3):
        demote_async.enqueue(db.connection, n)
    db.until(EMPTY)
    assert (db.done(), db.failures()) == ([0, 1, 2], [])


@pytest.mark.long
@pytest.mark.parametrize("form", ["row_lock", "lease"])
def test_a_read_only_error_of_a_handler_counts(db, work, form):
    db.execute(
        f"SELECT ruststream.create_queue('q', '{form}');"
        "SELECT ruststream.subscribe('q', 'q', NULL);"
        "SELECT ruststream.publish('q', '0'), ruststream.publish('q', '1')"
    )
    seen = []

    @pg_ruststream.handler("q", max_attempts=1)
    def handle(connection, row):
        seen.append(connection.pgconn)
        connection.execute("SET TRANSACTION READ ONLY")
        # Otherwise, the ack fails.
        if row["payload"]:
            connection.execute(INSERT, [1])

    work()
    db.until("(SELECT count(*) FROM q WHERE outcome = 'dead') = 2")
    assert [each.status for each in seen] == [psycopg.pq.ConnStatus.OK] * 2
