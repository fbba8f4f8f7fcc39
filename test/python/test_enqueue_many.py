"""A large enqueue_many needs only two INSERTs, but acts like one publish for each task."""

import asyncio
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import psycopg
import pytest
from test_enqueue import async_transaction, transaction

import pg_ruststream
from pg_ruststream.api import hooks, tasks

pytestmark = pytest.mark.long

TABLE = "ruststream_tasks.task"
ITEMS = [(n,) for n in range(tasks.MANY)]


@pytest.fixture
def job(db: Any) -> Any:
    task = pg_ruststream.task(name="job")(lambda n: None)
    pg_ruststream.apply(db.connection)
    return task


@pytest.fixture
def admin(db: Any) -> Iterator[Any]:
    """Provide a superuser's connection."""
    with psycopg.connect(dbname=db.connection.info.dbname, autocommit=True) as own:
        yield own


def inserts(db: Any) -> int:
    """Return the number of INSERT statements that have written the tasks."""
    return len(set(db.tasks("xmin::text || ' ' || cmin::text")))


def add_trigger(db: Any, event: str, level: str, body: str) -> None:
    db.execute(
        f"CREATE FUNCTION hook() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN {body}; END$$;"
        f"CREATE TRIGGER hook {event} ON {TABLE} FOR EACH {level} EXECUTE FUNCTION hook()"
    )


@pytest.mark.both_editions
def test_the_rows_equal_those_of_enqueue(db: Any, job: Any) -> None:
    db.execute(f"ALTER TABLE {TABLE} ALTER partition_key SET DEFAULT 'tenant'")
    # The minutes until the task is due, and all columns that do not depend on the clock.
    row = """jsonb_build_array(round(extract(epoch FROM retry_after - published_at) / 60),
        to_jsonb(task) - '{id, retry_after, published_at}'::text[])"""
    at = datetime.fromtimestamp(datetime.now(UTC).timestamp() + 6000, UTC)
    for options in (
        {},
        {"delay": 600, "priority": -3},
        {"run_at": at, "partition_key": 7},
    ):
        task = job.using(**options)
        ids = task.enqueue_many(db.connection, ITEMS)
        assert (ids, inserts(db)) == (db.tasks("id::text AS text"), 2)
        together = db.tasks(row)
        db.execute(f"DELETE FROM {TABLE}")
        for item in ITEMS:
            task.enqueue(db.connection, *item)
        assert together == db.tasks(row)
        db.execute(f"DELETE FROM {TABLE}")


@pytest.mark.parametrize("kind", ["psycopg", "Session"])
def test_in_a_transaction(db: Any, job: Any, kind: str) -> None:
    with transaction(kind, db.connection.info.dbname) as connection:
        ids = job.enqueue_many(connection, ITEMS)
        assert db.tasks("id") == []
        connection.commit()
    assert (ids, inserts(db)) == (db.tasks("id::text AS text"), 2)


@pytest.mark.parametrize("kind", ["own", "Session"])
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
def test_in_an_async_transaction(db: Any, job: Any, driver: str, kind: str) -> None:
    async def main() -> Any:
        database = db.connection.info.dbname
        async with async_transaction(driver, kind, database) as (connection, begun):
            ids = await job.using(delay=1).enqueue_many_async(connection, ITEMS)
            await begun.commit()
        return ids

    assert (asyncio.run(main()), inserts(db)) == (db.tasks("id::text AS text"), 2)


@pytest.mark.both_editions
def test_the_checks_of_publish(db: Any, job: Any) -> None:
    with pytest.raises(psycopg.DataError, match="delay"):
        job.using(delay=-1).enqueue_many(db.connection, ITEMS)
    with pytest.raises(ValueError, match="unique_key"):
        job.using(unique_key=1).enqueue_many(db.connection, ITEMS)
    db.execute("UPDATE ruststream_tasks.queue SET coalescing = true")
    with pytest.raises(ValueError, match="only debounced"):
        job.enqueue_many(db.connection, ITEMS)
    db.execute("DELETE FROM ruststream_tasks.queue")
    with pytest.raises(LookupError, match="queue default is missing"):
        job.enqueue_many(db.connection, ITEMS)
    assert db.tasks("id") == []


@pytest.mark.both_editions
def test_headers(db: Any, job: Any) -> None:
    headers: dict[str, Any] = {"trace": 1}

    @pg_ruststream.middleware
    def add_headers(call: hooks.Call) -> Iterator[None]:
        call.headers.update(headers)
        yield

    with pytest.raises(psycopg.DataError, match="strings"):
        job.enqueue_many(db.connection, ITEMS)
    headers["trace"] = "1"
    job.enqueue_many(db.connection, ITEMS)
    assert (db.tasks("headers"), inserts(db)) == ([headers] * len(ITEMS), 2)


def test_a_schema_without_publish_many(db: Any, job: Any, admin: Any) -> None:
    admin.execute("ALTER FUNCTION ruststream.publish_many RENAME TO later")
    with db.connection.transaction():
        ids = job.enqueue_many(db.connection, ITEMS)
    assert (ids, inserts(db)) == (db.tasks("id::text AS text"), len(ITEMS))


def test_a_trigger_that_skips_a_task(db: Any, job: Any) -> None:
    body = "RETURN CASE WHEN NEW.payload -> 'args' <> '[3]' THEN NEW END"
    add_trigger(db, "BEFORE INSERT", "ROW", body)
    ids = job.enqueue_many(db.connection, ITEMS)
    assert ids.pop(3) is None
    assert ids == db.tasks("id::text AS text")


def test_headers_without_a_default(db: Any, job: Any) -> None:
    db.execute(f"ALTER TABLE {TABLE} ALTER headers DROP DEFAULT")
    job.enqueue_many(db.connection, ITEMS)
    assert db.tasks("headers") == [{}] * len(ITEMS)


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_triggers_gain_no_privileges(
    db: Any, job: Any, admin: Any, edition: str
) -> None:
    db.execute("CREATE TABLE seen (who text); GRANT ALL ON seen TO PUBLIC")
    body = """BEGIN RESET SESSION AUTHORIZATION; RESET ROLE;
        EXCEPTION WHEN insufficient_privilege THEN END;
        INSERT INTO public.seen VALUES (current_user); RETURN NULL"""
    add_trigger(db, "AFTER INSERT", "STATEMENT", body)
    for role in "RESET ROLE", "SET ROLE app", "SET SESSION AUTHORIZATION app":
        admin.execute(role)
        job.enqueue_many(admin, ITEMS)
    assert db.column("SELECT DISTINCT who FROM seen") == ["app"]
