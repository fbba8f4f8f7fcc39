"""Tasks, outcomes and definitions, with run_pending inside a transaction."""

import asyncio
from datetime import datetime

import psycopg
import pytest

import pg_ruststream

INSERT = "INSERT INTO done VALUES (%s)"


@pytest.fixture
def connection(db):
    """Provide the connection inside a transaction that is rolled back."""
    with db.connection.transaction(force_rollback=True):
        yield db.connection


def test_retries_undo_their_writes_and_do_not_wait(db, connection):
    pg_ruststream.queue(retry_delay="1 h")

    @pg_ruststream.task
    def flaky(connection, n):
        connection.execute(INSERT, [n])
        with connection.transaction(force_rollback=True):
            connection.execute(INSERT, [-1])
        if pg_ruststream.delivery().attempt == 1:
            connection.execute("SELECT 1 / 0")
        if pg_ruststream.delivery().attempt == 2:
            raise pg_ruststream.Retry("later", delay=3600)

    pg_ruststream.apply(connection)
    pg_ruststream.apply(connection)
    flaky.enqueue(connection, n=1)
    flaky.using(delay=3600).enqueue(connection, 2)
    assert pg_ruststream.run_pending(connection) == 1
    assert db.done() == [1]
    assert db.groups() == ["default"]
    assert ("22012", True) in db.execute(
        "SELECT sqlstate, detail ~ 'in flaky' FROM ruststream.failure"
    )


def test_begin_and_snooze(db, connection):
    @pg_ruststream.task(max_attempts=1)
    def late(n):
        if n:
            pg_ruststream.begin().execute(INSERT, [n])
        if n == 2:
            raise pg_ruststream.Snooze(3600)

    pg_ruststream.apply(connection)
    late.enqueue_many(connection, [(0,), (1,), (2,)])
    assert pg_ruststream.run_pending(connection) == 2
    assert db.done() == [1]
    assert db.tasks("outcome") == ["completed", "completed", None]


def test_delayed_tasks_run_on_request_in_the_order_of_their_times(connection):
    runs = []

    def note(value):
        runs.append(value)

    @pg_ruststream.task
    def poll(connection):
        runs.append("poll")
        poll.using(delay=7200).enqueue(connection)

    other = pg_ruststream.task(name="other", queue="other")(note)
    debounced = pg_ruststream.task(debounce=5)(note)
    pg_ruststream.apply(connection)
    debounced.using(delay=9000).enqueue_many(connection, [("last",), ("last",)])
    poll.enqueue(connection)
    other.using(delay=3600).enqueue(connection, "early")
    assert pg_ruststream.run_pending(connection, delayed=True) == 4
    assert runs == ["poll", "early", "poll", "last"]
    assert pg_ruststream.run_pending(connection) == 0
    assert pg_ruststream.run_pending(connection, delayed=True) == 1


def test_a_queue_that_was_not_applied_takes_no_task(db, connection):
    pg_ruststream.apply(connection)
    late = pg_ruststream.task(queue="late")(print)
    with pytest.raises(LookupError, match="queue late is missing"):
        late.enqueue(connection)
    pg_ruststream.apply(connection)
    late.enqueue(connection)
    assert db.groups() == ["late"]


@pytest.mark.long
def test_each_task_has_its_own_limit(db, connection):
    runs = []

    def fail(connection, n):
        runs.append(n)
        raise ValueError("bad \0 \udc80")

    short = pg_ruststream.task(name="short", max_attempts=1)(fail)
    long = pg_ruststream.task(name="long", max_attempts=3)(fail)
    pg_ruststream.apply(connection)
    short.enqueue(connection, 1)
    long.enqueue(connection, 3)
    with pytest.raises(ValueError):
        pg_ruststream.run_pending(connection)
    assert runs == [1, 3, 3, 3]
    assert db.dead() == ["default"] * 2
    assert all("in fail" in text for text in db.failures("concat(message, detail)"))
    assert db.tasks("headers ->> 'ruststream-detail' ~ 'in fail'") == [True] * 2
    assert db.column("SELECT ruststream.redrive('ruststream_tasks.task')") == [2]


@pytest.mark.long
def test_outcomes_and_priorities(db, connection):
    runs = []

    @pg_ruststream.task
    def end(connection, outcome):
        runs.append(outcome)
        connection.execute(INSERT, [1])
        raise getattr(pg_ruststream, outcome)("because")

    pg_ruststream.apply(connection)
    end.using(priority=2).enqueue(connection, "Discard")
    end.using(priority=1).enqueue(connection, "DeadLetter")
    assert pg_ruststream.run_pending(connection, raise_errors=False) == 0
    assert runs == ["DeadLetter", "Discard"]
    assert (db.done(), db.dead()) == ([], ["default"])


@pytest.mark.long
@pytest.mark.both_editions
def test_a_task_that_does_not_run_is_never_acked(db, connection):
    async def coroutine(connection):
        pass

    def generator(connection):
        yield

    def rollback(connection):
        raise psycopg.Rollback

    functions = [coroutine, generator, rollback, lambda: coroutine(None)]
    registered = [pg_ruststream.task(max_attempts=1)(f) for f in functions]
    pg_ruststream.apply(connection)
    for task in [*registered, pg_ruststream.Task(function=print, name="unknown")]:
        task.enqueue(connection)
    assert pg_ruststream.run_pending(connection, raise_errors=False) == 0
    assert db.dead() == ["default"] * 5
    assert "has not imported the task unknown: import its module" in "".join(
        db.failures()
    )


@pytest.mark.long
def test_async(db, url):
    @pg_ruststream.task
    async def insert(connection, n):
        await connection.execute(INSERT, [n])
        assert pg_ruststream.delivery().attempt == 2

    async def main():
        async with await psycopg.AsyncConnection.connect(url) as connection:
            with pytest.raises(TypeError):
                insert.enqueue(connection, 1)
            await insert.enqueue_async(connection, 1)
            assert await pg_ruststream.run_pending_async(connection) == 1
            assert db.done() == []

    pg_ruststream.apply(url)
    asyncio.run(main())
    assert db.done() == [1]


@pytest.mark.long
@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_changes_and_tasks_cause_each_other(db, connection):
    @pg_ruststream.task(name="count_down")
    def count_down(connection, n):
        if n > 0:
            connection.execute(INSERT, [n - 1])

    pg_ruststream.apply(connection)
    publisher = count_down.create_publisher(connection, "int")
    db.execute("SELECT ruststream.on_change('done', %s, key => '{n}')", [publisher])
    db.execute(INSERT, [2])
    assert pg_ruststream.run_pending(connection) == 3
    assert db.done() == [0, 1, 2]


@pytest.mark.long
def test_a_row_without_a_limit_does_not_keep_the_test_running(db, connection):
    db.execute(
        "SELECT ruststream.create_queue('q'); SELECT ruststream.subscribe('q', 'q', NULL);"
        "SELECT ruststream.publish('q', '0')"
    )
    pg_ruststream.handler("q")(lambda connection, row: 1 / row["payload"])
    with pytest.raises(ZeroDivisionError):
        pg_ruststream.run_pending(connection)
    assert len(db.failures()) == 20


@pytest.mark.long
def test_sql_ascii(db, edition):
    seen = []
    task = pg_ruststream.task(lambda connection, text: seen.append(text))
    with psycopg.connect(dbname="postgres", autocommit=True) as admin:
        admin.execute(
            f"CREATE DATABASE ascii_{edition} OWNER app"
            " TEMPLATE template0 ENCODING 'SQL_ASCII' LOCALE 'C'"
        )
    if edition == "extension":
        with psycopg.connect(dbname="ascii_extension") as admin:
            admin.execute("CREATE EXTENSION ruststream_derive CASCADE")
    url = f"dbname=ascii_{edition} user=app client_encoding="
    with pytest.raises(ValueError, match="client_encoding=utf8"):
        pg_ruststream.apply(url + "sql_ascii")
    with psycopg.connect(url + "utf8") as connection:
        pg_ruststream.apply(connection)
        task.enqueue(connection, "caf\u00e9")
        pg_ruststream.run_pending(connection)
        # Each limit for the length of this message falls inside a character.
        connection.execute(
            "CREATE TABLE t AS SELECT 1 AS id; ALTER TABLE t ADD PRIMARY KEY (id);"
            "CREATE FUNCTION fail(int[]) RETURNS void LANGUAGE plpgsql"
            " AS $$BEGIN RAISE 'x%', repeat('\u00e9', 5000); END$$;"
            "CREATE FUNCTION fail_task(jsonb) RETURNS void RETURN fail(NULL);"
            "SELECT ruststream.create_queue('q');"
            "SELECT ruststream.subscribe('q', 'q', 'fail_task', workers => 0,"
            " max_attempts => 1), ruststream.publish('q', '1')"
        )
        if edition == "extension":
            connection.execute("SELECT ruststream.on_change('t', 'fail', workers => 0)")
        connection.commit()
        connection.autocommit = True
        for (name,) in connection.execute(
            "SELECT name FROM ruststream.subscriptions WHERE workers = 0"
        ).fetchall():
            connection.execute("CALL ruststream.drain(%s)", [name])
        messages = connection.execute(
            "SELECT message FROM ruststream.failure"
            " UNION ALL SELECT headers ->> 'ruststream-reason' FROM q WHERE outcome = 'dead'"
        ).fetchall()
    assert seen == ["caf\u00e9"]
    count = 3 if edition == "extension" else 2
    assert [message[-1] for (message,) in messages] == ["\u00e9"] * count


@pytest.mark.long
def test_cron(db, work):
    times = []
    pg_ruststream.cron("0 3 1 1 *", name="one")(lambda at: times.append(at))
    in_tokyo = pg_ruststream.cron("0 3 1 1 *", name="two", time_zone="Asia/Tokyo")
    in_tokyo(lambda connection, at: times.append(at))
    # Another role could create this function in a shared schema.
    db.execute("CREATE FUNCTION jsonb_build_array(timestamptz) RETURNS int RETURN 0")
    work()
    db.execute("SELECT ruststream.run_now(name) FROM ruststream.schedules")
    db.until(lambda: len(times) == 2)
    assert all(isinstance(at, datetime) and at.tzinfo for at in times)
    assert sorted(f"{at:%z}" for at in times) == ["+0000", "+0900"]
    pg_ruststream.cron("@daily", name="x" * 64)(print)
    with pytest.raises(ValueError, match="the name x+ exceeds"):
        pg_ruststream.apply(db.connection)


@pytest.mark.parametrize(
    "setting",
    [
        {"group_name": "other"},
        {"dead_letter": "x"},
        {"retention": 0},
    ],
)
def test_a_queue_refuses_unsuitable_settings(setting):
    with pytest.raises(TypeError, match=next(iter(setting))):
        pg_ruststream.queue("refused", **setting)
    assert "refused" not in pg_ruststream.api.definitions.queues


def test_apply_warns_once_of_default_privileges(db, connection, caplog):
    db.execute("DROP SCHEMA IF EXISTS ruststream_tasks CASCADE")
    db.execute("ALTER DEFAULT PRIVILEGES GRANT INSERT ON TABLES TO pg_monitor")
    pg_ruststream.apply(connection)
    pg_ruststream.apply(connection)
    [record] = caplog.records
    assert record.levelname == "WARNING"
    assert ": pg_monitor. Run REVOKE" in record.getMessage()


def test_a_name_cannot_forge_a_line_of_the_log(db, connection, caplog):
    pg_ruststream.queue(max_attempts=1)
    pg_ruststream.apply(connection)
    name = "a\nFORGED\rFORGED"
    pg_ruststream.Task(function=lambda: None, name=name).enqueue(connection)
    pg_ruststream.run_pending(connection, raise_errors=False)
    assert repr(name) in caplog.text
    assert not any(line.startswith("FORGED") for line in caplog.text.splitlines())


def test_another_role_learns_who_owns_the_queues(db, url, edition):
    pg_ruststream.queue()
    pg_ruststream.apply(url)
    expected = {
        "extension": pytest.raises(LookupError, match="connect as role app"),
        "plain": pytest.raises(psycopg.errors.InsufficientPrivilege),
    }
    # The error rolls the new role back.
    with expected[edition], psycopg.connect(dbname=db.connection.info.dbname) as other:
        other.execute("CREATE ROLE outsider; SET ROLE outsider")
        pg_ruststream.run_pending(other)
