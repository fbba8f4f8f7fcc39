"""Enqueueing and cancelling through each driver, and the history of tasks."""

import asyncio
from contextlib import asynccontextmanager, contextmanager
from datetime import UTC, datetime, timedelta

import psycopg
import pytest

import pg_ruststream
from pg_ruststream import cancel, cancel_async
from pg_ruststream.api import definitions

# The markers of each driver must stay as they are in a value.
TEXT = "%s $1 :v1 {} ' \\"


@pytest.fixture
def insert(db):
    @pg_ruststream.task(name="insert", max_attempts=1)
    def insert(connection, n):
        connection.execute("INSERT INTO done VALUES (%s)", [n])

    pg_ruststream.apply(db.connection)
    return insert


def test_the_life_of_tasks(db, insert):
    connection = db.connection
    once = insert.using(unique_key=7)
    id = once.enqueue(connection, 1)
    assert once.enqueue(connection, 2) is None
    assert [cancel(connection, id), cancel(connection, id)] == [True, False]
    once.enqueue(connection, 3)
    at = datetime.now(UTC) + timedelta(days=1)
    insert.using(delay=0).using(run_at=at).enqueue(connection, 4)
    pg_ruststream.run_pending(connection)
    assert once.enqueue(connection, 5) is None
    assert (db.done(), db.tasks("outcome")) == ([3], ["cancelled", "completed", None])
    assert db.tasks("retry_after")[-1] == at
    assert pg_ruststream.task(print).using(unique_key=7).enqueue(connection)


@pytest.mark.long
def test_many_tasks_are_one_statement(db, insert):
    db.execute("ALTER TABLE ruststream_tasks.task ADD at text DEFAULT now()")
    assert insert.enqueue_many(db.connection, []) == []
    ids = insert.enqueue_many(db.connection, ({"n": n} for n in range(200)))
    assert ids == db.tasks("id::text AS text")
    assert db.tasks("payload #> '{kwargs, n}'") == list(range(200))
    assert len(set(db.tasks("at"))) == 1


@pytest.mark.long
def test_bad_input_spares_the_transaction(db, insert):
    with db.connection.transaction():
        for message, task, item in [
            ("time zone", insert.using(run_at=datetime.now()), (1,)),
            ("either", insert.using(run_at=datetime.now(UTC), delay=1), (1,)),
            ("seconds or a timedelta", insert.using(delay="1 h"), (1,)),
            ("one task", insert.using(unique_key=1), (1,)),
            ("dict or a tuple", insert, "text"),
            ("JSON", insert, ([{1}],)),
            ("keys", insert, ({datetime.now(): 1},)),
            ("JSON", insert, (float("nan"),)),
        ]:
            with pytest.raises((TypeError, ValueError), match=message):
                task.enqueue_many(db.connection, [(1,), item])
        assert db.groups() == []


@pytest.mark.long
def test_first_mistakes_name_their_remedy(db, url):
    task = pg_ruststream.task(delay=3600)(lambda session: None)
    for method in task.delay, task.apply_async:
        with pytest.raises(TypeError, match="call enqueue"):
            method(1)
    with pytest.raises(TypeError, match="first argument"):
        task.enqueue(1)
    with pytest.raises(TypeError, match="seconds"):
        pg_ruststream.task(timeout=timedelta(minutes=1))(print)
    for function in pg_ruststream.apply, pg_ruststream.Worker:
        with pytest.raises(ValueError, match="begin with postgresql://$"):
            function("postgresql+asyncpg://app:secret@/shop")
        with pytest.raises(ValueError, match="has quotes around it"):
            function('"postgresql://app:secret@/shop"')
    pg_ruststream.apply(url)
    worker = pg_ruststream.Worker(url)
    worker.stop()
    with pytest.raises(TypeError, match="--engine"):
        worker.run()
    task.enqueue(db.connection)
    assert db.tasks("retry_after > now() + '59 min'") == [True]


@pytest.mark.long
def test_before_the_first_apply(db):
    async def call_async(function):
        async with async_transaction("asyncpg", "Session", "postgres") as (session, _):
            with pytest.raises(LookupError, match="pg_ruststream apply"):
                await function(session, 1)

    task = pg_ruststream.task(print)
    for function in task.enqueue, cancel:
        with transaction("psycopg", "postgres") as connection:
            with pytest.raises(LookupError, match="pg_ruststream apply"):
                function(connection, 1)
    for function in task.enqueue_async, cancel_async:
        asyncio.run(call_async(function))


@pytest.mark.long
def test_what_jsonb_does_to_arguments(db):
    seen = []
    task = pg_ruststream.task(lambda connection, *args: seen.extend(args))
    pg_ruststream.apply(db.connection)
    task.enqueue(db.connection, (1.0,), {"b": 0, 1: 0}, 1e16)
    pg_ruststream.run_pending(db.connection)
    assert repr(seen) == "[[1.0], {'1': 0, 'b': 0}, 10000000000000000]"
    with pytest.raises(psycopg.errors.UntranslatableCharacter):
        task.enqueue(db.connection, "\0")


@pytest.mark.long
def test_retention(db, insert):
    def applied(*periods):
        definitions.table.clear()
        for period in periods:
            pg_ruststream.retention(period)
        pg_ruststream.apply(db.connection)
        return db.column("SELECT queue_settings FROM ruststream.subscriptions")[0]

    default = applied()
    assert default["retention"] == "1 day"
    assert applied(None).get("retention") is None
    assert applied("7 days") == applied() == default | {"retention": "7 days"}
    assert not default["cascade"]
    attach = db.column("SELECT ruststream.definitions()")[0]
    db.column(attach.replace(");", ", cascade => true)"))
    assert applied("2 days")["cascade"] and applied()["cascade"]
    applied("0", 0)
    insert.enqueue_many(db.connection, [(1,), ("bad",)])
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert (db.done(), db.tasks("outcome")) == ([1], ["dead"])
    with pytest.raises(ValueError, match="share one retention"):
        pg_ruststream.retention("1 h")


@contextmanager
def transaction(kind, database):
    """Provide a connection or session that has run no statement yet."""
    from sqlalchemy import NullPool, create_engine, orm

    engine = create_engine(f"postgresql+psycopg://app@/{database}", poolclass=NullPool)
    with pytest.raises(TypeError, match="not a synchronous connection"):
        cancel(engine, 1)
    connect = {
        "psycopg": lambda: psycopg.connect(dbname=database, user="app"),
        "Session": lambda: orm.Session(engine),
        "Connection": engine.connect,
    }
    with connect[kind]() as connection:
        yield connection


@pytest.mark.long
@pytest.mark.parametrize("kind", ["psycopg", "Session", "Connection"])
def test_in_the_callers_transaction(db, edition, insert, kind):
    old = insert.enqueue(db.connection, 0)
    for end in "rollback", "commit":
        with transaction(kind, f"python_{edition}") as connection:
            id = insert.using(unique_key=TEXT, delay=1).enqueue(connection, TEXT)
            ids = insert.enqueue_many(connection, [(1,), (2,)])
            assert cancel(connection, old, TEXT) is True
            assert db.tasks("outcome") == [None]
            getattr(connection, end)()
    check_committed(db, [id, *ids])


def check_committed(db, ids):
    assert db.tasks("id::text AS text", "outcome IS NULL") == ids
    assert db.tasks("payload #> '{args, 0}'") == [0, TEXT, 1, 2]
    assert db.tasks("headers ->> 'ruststream-reason'")[0] == TEXT


@asynccontextmanager
async def async_transaction(driver, kind, database):
    """Provide a connection or session, and the object that has commit and rollback."""
    import asyncpg
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    url = f"postgresql:///{database}?user=app"
    if kind != "own":
        engine = create_async_engine(url.replace(":", f"+{driver}:"))
        async with AsyncSession(engine) if kind == "Session" else engine.connect() as c:
            yield c, c
        await engine.dispose()
    elif driver == "psycopg":
        async with await psycopg.AsyncConnection.connect(url) as c:
            yield c, c
    else:
        async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as c:
            with pytest.raises(TypeError, match="not an async connection"):
                await cancel_async(pool, 1)
            begun = c.transaction()
            await begun.start()
            yield c, begun


@pytest.mark.long
@pytest.mark.parametrize("kind", ["own", "Session", "Connection"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_in_the_callers_async_transaction(db, edition, insert, driver, kind):
    async def main(end):
        async with async_transaction(driver, kind, f"python_{edition}") as (c, begun):
            with pytest.raises(TypeError, match="_async"):
                insert.enqueue(c, 1)
            task = insert.using(unique_key=TEXT, run_at=datetime.now(UTC))
            id = await task.enqueue_async(c, TEXT)
            ids = await insert.using(delay=1).enqueue_many_async(c, [(1,), (2,)])
            assert await cancel_async(c, old, TEXT) is True
            assert db.tasks("outcome") == [None]
            await getattr(begun, end)()
        return [id, *ids]

    old = insert.enqueue(db.connection, 0)
    asyncio.run(main("rollback"))
    check_committed(db, asyncio.run(main("commit")))
