"""Handlers, errors and rows that must neither stop a worker nor go unrecorded."""

import asyncio
import dataclasses
import functools
import sys
from decimal import Decimal

import psycopg
import pytest

import pg_ruststream

pytestmark = pytest.mark.long

INSERT = "INSERT INTO done VALUES (%s)"
EMPTY = "NOT EXISTS (SELECT FROM ruststream_tasks.task WHERE processed_at IS NULL)"


class Falsy(Exception):
    def __len__(self):
        return 0


class Foreign(Exception):
    sqlstate = "not a state"


class Unprintable(Exception):
    def __str__(self):
        raise self.args[0] if self.args else Unprintable()

    __repr__ = __str__


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    pass


@pytest.mark.parametrize("form", ["", ", form => 'lease'"], ids=["locks", "leases"])
def test_each_failure_is_recorded(db, work, form):
    circular = ValueError("circular")
    circular.__cause__ = circular
    errors = [Falsy(), Foreign(), circular, KeyboardInterrupt(), SystemExit()]
    altered = pg_ruststream.Retry()
    altered.delay = "soon"
    errors += [altered, ValueError("\0\udc80" * 100_000)]
    db.execute(
        f"SELECT ruststream.create_queue('q'{form});"
        "SELECT ruststream.subscribe('q', 'q', NULL,"
        " max_attempts => 2, retry_delay => '1 ms')"
    )
    unreadable = ["1e5000"]
    for payload in [*unreadable, *map(str, range(len(errors))), "-1"]:
        db.execute("SELECT ruststream.publish('q', %s::jsonb)", [payload])

    @pg_ruststream.handler("q")
    def handle(connection, row):
        connection.execute(INSERT, [row["payload"]])
        if row["payload"] >= 0:
            raise errors[row["payload"]]

    work()
    db.until("NOT EXISTS (SELECT FROM q WHERE outcome IS NULL)")
    assert db.done() == [-1]
    assert len(db.failures()) == len(unreadable) + 2 * len(errors)


@pytest.mark.both_editions
@pytest.mark.parametrize("form", ["row_lock", "lease"])
@pytest.mark.parametrize(
    "policy, outcome, attempts",
    [("NULL", "dead", 1), ("'discard'", "discarded", 1), ("'retry_after'", "dead", 2)],
)
def test_the_decode_policy_settles_unreadable_rows(
    db, work, form, policy, outcome, attempts
):
    db.execute(f"""
        SELECT ruststream.create_queue('q', '{form}');
        SELECT ruststream.subscribe('q', 'q', NULL, max_attempts => 2,
            retry_delay => '1 ms', on_decode_error => {policy});
        INSERT INTO q (payload) VALUES ('1e5000'),
            (('[' || repeat('1e131000,', 3000) || '1]')::jsonb), ('4')
        """)

    @pg_ruststream.handler("q")
    def handle(connection, row):
        connection.execute(INSERT, [row["payload"]])

    work()
    db.until("count(*) = count(outcome) FROM q")
    assert db.done() == [4]
    db.until(f"count(*) = 2 FROM q WHERE outcome = '{outcome}'")
    assert len(db.failures()) == 2 * attempts
    assert all(each.startswith("the row cannot be ") for each in db.failures())


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async"])
def test_an_unprintable_or_frozen_error_fails_only_its_task(db, work, is_async):
    errors = [Unprintable(), Unprintable(SystemExit()), Frozen()]

    def fail(number):
        raise errors[number]

    async def fail_async(number):
        fail(number)

    failing = pg_ruststream.task(fail_async if is_async else fail, max_attempts=1)
    work()
    failing.enqueue_many(db.connection, [(n,) for n in range(len(errors))])
    db.until(EMPTY)
    assert len(db.dead()) == len(errors)


def test_a_large_number_is_not_rounded(db, work):
    numbers = "9007199254740993, 9007199254740993.0, -12345678901234567.89, 0.10, 1e21"
    db.execute(f"""
        SELECT ruststream.subscribe('q', ruststream.create_queue('q', 'lease'), NULL);
        SELECT ruststream.publish('q', '[{numbers}, 9007199254740994.00]');
        SELECT ruststream.publish('q', to_jsonb(ARRAY[100.0 / 3, 1e400 + 0.5]))
        """)
    seen = []
    pg_ruststream.handler("q")(lambda row: seen.extend(row["payload"]))
    work()
    db.until("count(*) = count(outcome) FROM q")
    assert [(type(each), each) for each in seen] == [
        (int, 9007199254740993),
        (Decimal, 9007199254740993),
        (Decimal, Decimal("-12345678901234567.89")),
        (float, 0.1),
        (int, 10**21),
        (float, 9007199254740994),
        (float, 100 / 3),
        (Decimal, Decimal(f"{10**400}.5")),
    ]


def test_an_exit_does_not_stop_the_worker(db, work, monkeypatch):
    monkeypatch.setattr(pg_ruststream.api.tasks, "finders", [lambda *_: sys.exit()])

    async def leave():
        sys.exit()

    @pg_ruststream.task(max_attempts=1)
    async def in_subtask(connection):
        await asyncio.gather(leave())

    @pg_ruststream.task(queue="slow", max_attempts=1)
    async def cancelled():
        raise asyncio.CancelledError

    work()
    in_subtask.enqueue(db.connection)
    cancelled.enqueue(db.connection)
    db.until(lambda: (db.groups(), db.dead()) == ([], ["default", "slow"]))
    pg_ruststream.Task(function=print, name="script").enqueue(db.connection)
    db.until(lambda: "called exit" in "".join(db.failures()))


@pytest.mark.both_editions
def test_a_false_error_of_an_async_task_is_not_a_success(db, work):
    @pg_ruststream.task(max_attempts=1)
    async def fail(connection):
        await connection.execute(INSERT, [1])
        raise Falsy

    work()
    fail.enqueue(db.connection)
    db.until(EMPTY)
    assert (db.done(), db.dead()) == ([], ["default"])


@pytest.mark.both_editions
def test_an_exit_after_a_rollback_is_not_repeated(db, work):
    pg_ruststream.queue(retry_delay="1 ms")

    @pg_ruststream.task
    def leave(connection):
        connection.execute("ROLLBACK; INSERT INTO done VALUES (1)")
        sys.exit()

    work()
    leave.enqueue(db.connection)
    db.until(EMPTY)
    assert db.done() == [1]


def test_a_wrapper_that_does_not_await_still_runs_its_task(db, work):
    async def insert(connection, n):
        await connection.execute(INSERT, [n])

    @pg_ruststream.task
    async def wrapper(connection):
        return insert(connection, 1)

    work()
    wrapper.enqueue(db.connection)
    db.until(EMPTY)
    assert db.done() == [1]


def test_one_function_does_not_replace_another(db):
    def without_wraps(function):
        return lambda connection: function(connection)

    pg_ruststream.task(without_wraps(print))
    with pytest.raises(ValueError, match="two tasks"):
        pg_ruststream.task(without_wraps(repr))
    pg_ruststream.task(name="partial")(functools.partial(print))
    with pytest.raises(ValueError, match="two tasks"):
        pg_ruststream.task(name="partial")(functools.partial(repr))
    pg_ruststream.handler("default")(print)
    with pytest.raises(ValueError, match="two functions"):
        pg_ruststream.handler("default")(repr)
    with pytest.raises(ValueError, match="cannot have a handler"):
        pg_ruststream.run_pending(db.connection)


def test_an_older_worker_does_not_use_up_the_only_attempt(db, work, url):
    pg_ruststream.queue(retry_delay="1 ms", max_attempts=10)
    once = pg_ruststream.task(max_attempts=1)(
        lambda connection: connection.execute(INSERT, [1])
    )
    pg_ruststream.apply(url)
    once.enqueue(db.connection)
    db.execute(
        "SELECT ruststream.settle('default', id, ruststream.failed('unknown'), lease)"
        " FROM ruststream.claim('default')"
    )
    work()
    db.until(EMPTY)
    assert db.done() == [1]


def test_a_reason_that_the_database_lacks_keeps_its_outcome(db, edition):
    @pg_ruststream.task(max_attempts=1)
    def discard(connection):
        raise pg_ruststream.Discard("\xe9 \u20ac \udc80 \0")

    name = f"latin_{edition}"
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute(
            f"CREATE DATABASE {name} OWNER app"
            " TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'"
        )
    if edition == "extension":
        with psycopg.connect(dbname=name) as admin:
            admin.execute("CREATE EXTENSION ruststream_derive CASCADE")
    url = f"dbname={name} user=app"
    pg_ruststream.apply(url)
    for encoding, first in ("latin1", "\xe9"), ("utf8", r"\xe9"):
        with psycopg.connect(url, client_encoding=encoding) as connection:
            discard.enqueue(connection)
            pg_ruststream.run_pending(connection, raise_errors=False)
            found = connection.execute(
                "SELECT headers ->> 'ruststream-reason' FROM ruststream_tasks.task"
                " WHERE outcome = 'discarded'"
            )
            assert found.fetchall() == [(first + r" \u20ac \udc80 \0",)]
            connection.rollback()
