"""Schedules of cron, and those that are made at run time."""

import asyncio
import subprocess
import sys

import psycopg
import pytest
from test_enqueue import TEXT, async_transaction, transaction

import pg_ruststream
from pg_ruststream import apply, cron, run_pending, unschedule, unschedule_async
from pg_ruststream.api import definitions


def come_due(db, name, *days):
    """Call the handler of a schedule as if these days were due.  Return its actions."""
    call = """SELECT action FROM ruststream_tasks.enqueue_scheduled(
        make_timestamptz(2030, 1, %s, 12, 0, 0), jsonb_populate_record(
            NULL::ruststream.delivery, jsonb_build_object('subscription', %s::text)))"""
    return [db.execute(call, [day, name]).fetchone()[0] for day in days]


def scheduled(db, column="name"):
    return db.column(f"SELECT {column} FROM ruststream.schedules ORDER BY name")


def schedule_in_sql(db, name):
    db.execute("CREATE FUNCTION idle() RETURNS void LANGUAGE sql AS ''")
    db.execute("SELECT ruststream.schedule(%s, '0 3 1 6 *', 'idle')", [name])


@pytest.fixture
def report(db):
    @pg_ruststream.task(name="report")
    def report(connection, shop=0):
        connection.execute("INSERT INTO done VALUES (%s)", [shop])

    apply(db.connection)
    return report


def test_a_schedule_waits_only_for_its_own_task(db, report):
    days = []
    cron("0 3 1 6 *", name="digest")(lambda at: days.append(at.day))
    apply(db.connection)
    report.using(partition_key="digest").enqueue(db.connection, 7)
    assert come_due(db, "digest", 1, 2) == ["ack", "snooze"]
    run_pending(db.connection)
    assert come_due(db, "digest", 3) == ["ack"]
    run_pending(db.connection)
    assert (days, db.done()) == ([1, 3], [7])
    assert db.tasks("outcome") == ["completed"] * 3
    times = db.tasks("payload ->> 'scheduled_at'", "payload ->> 'schedule' = 'digest'")
    assert [time[:10] for time in times] == ["2030-01-01", "2030-01-03"]


@pytest.mark.long
def test_a_schedule_waits_for_a_retry_in_its_former_queue(db, report):
    moved = pg_ruststream.task(name="moved", queue="other")(print)
    apply(db.connection)
    report.schedule(db.connection, "x", "0 3 1 6 *")
    come_due(db, "x", 1)
    db.execute(
        "SELECT ruststream.settle('default', id, ruststream.failed('no'), lease)"
        " FROM ruststream.claim('default')"
    )
    moved.schedule(db.connection, "x", "0 3 1 6 *")
    assert come_due(db, "x", 2) == ["snooze"]


@pytest.mark.long
def test_a_schedule_neither_minds_nor_deletes_ended_tasks(db):
    cron("0 3 1 6 *", name="x", max_attempts=1)(lambda at: 1 / (at.day - 3))
    apply(db.connection)
    come_due(db, "x", 1)
    pg_ruststream.cancel(db.connection, *db.tasks("id"))
    for day in 2, 3, 4:
        come_due(db, "x", day)
        run_pending(db.connection, raise_errors=False)
    assert db.tasks("outcome") == ["cancelled", "completed", "dead", "completed"]
    state = "SELECT state FROM ruststream.status WHERE subscription = 'x'"
    assert db.column(state) == ["failing"]


@pytest.mark.long
def test_a_slow_cron_misses_times_and_has_no_transaction(db, work):
    seen = []

    @cron("1 s", name="slow")
    def slow(at):
        if not seen:
            db.until("missed > 0 FROM ruststream.schedules")
            db.until(
                "count(*) = 0 FROM pg_stat_activity"
                " WHERE datname = current_database() AND state = 'idle in transaction'"
            )
        seen.append(db.groups())

    work(concurrency=2)
    db.until(lambda: len(seen) >= 2)
    assert (seen[:2], db.failures()) == ([["default"]] * 2, [])


@pytest.mark.long
def test_a_schedule_with_arguments(db, report, work):
    report.schedule(db.connection, "a", "0 3 1 6 *", args=[1])
    report.schedule(db.connection, "b", "0 3 1 6 *", args=[2])
    report.using(priority=5).schedule(
        db.connection, "b", "0 4 1 6 *", kwargs={"shop": 3}, time_zone="Asia/Tokyo"
    )
    assert scheduled(db, "time_zone") == ["UTC", "Asia/Tokyo"]
    work()
    db.execute("SELECT ruststream.run_now(name) FROM ruststream.schedules")
    db.until(lambda: db.done() == [1, 3])
    assert sorted(db.tasks("priority")) == [0, 5]
    assert [unschedule(db.connection, "a") for _ in range(2)] == [True, False]
    assert scheduled(db) == ["b"]


@pytest.mark.long
def test_refusals(db, report):
    digest = cron("0 3 1 6 *", name="digest")(print)
    apply(db.connection)
    schedule_in_sql(db, "sql")
    for task, name, error, message in [
        (report, "digest", psycopg.errors.DuplicateObject, "by cron"),
        (report, "sql", psycopg.errors.DuplicateObject, "in SQL"),
        (report, "default", psycopg.Error, "default"),
        (report, "x" * 64, ValueError, "63 bytes"),
        (report.using(unique_key=1), "x", ValueError, "omit unique_key"),
        (digest, "x", TypeError, "define it with task"),
        (pg_ruststream.task(queue="new")(print), "x", LookupError, "queue new"),
    ]:
        with pytest.raises(error, match=message):
            task.schedule(db.connection, name, "@daily")
    assert not unschedule(db.connection, "sql")
    assert not unschedule(db.connection, digest.name)
    assert scheduled(db, "schedule") == ["0 3 1 6 *"] * 2


@pytest.mark.long
def test_other_roles_schedule_for_the_owner(db, url, report):
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        admin.execute("CREATE ROLE web; GRANT USAGE ON SCHEMA ruststream_tasks TO web")
        with pytest.raises(psycopg.errors.InsufficientPrivilege), admin.transaction():
            admin.execute("SET ROLE web")
            report.schedule(admin, "x", "@daily")
        admin.execute("GRANT EXECUTE ON FUNCTION ruststream_tasks.set_schedule TO web")
        admin.execute("SET ROLE web")
        report.schedule(admin, "x", "@daily")
        admin.execute("RESET ROLE")
        report.schedule(admin, "y", "@daily")
        owners = admin.execute("SELECT owner::text FROM ruststream.schedules")
        assert owners.fetchall() == [("app",)] * 2
        admin.rollback()


@pytest.mark.long
def test_only_prune_deletes_and_only_crons(db, url, report, caplog, tmp_path):
    for name in "gone", "kept", "sql":
        cron("0 3 1 6 *", name=name)(print)
    apply(url)
    report.schedule(db.connection, "made", "0 3 1 6 *")
    db.execute("SELECT ruststream.unschedule('sql')")
    schedule_in_sql(db, "sql")
    del definitions.steps["cron gone"], definitions.steps["cron sql"]
    apply(url)
    assert [line.split(",")[0] for line in caplog.messages] == ["kept the cron gone"]
    assert scheduled(db) == ["gone", "kept", "made", "sql"]

    code = "import pg_ruststream; pg_ruststream.cron('@daily', name='kept')(print)"
    (tmp_path / "service.py").write_text(code)
    command = [sys.executable, *"-m pg_ruststream apply service --prune".split()]
    output = subprocess.check_output(
        [*command, "--database", url], cwd=tmp_path, stderr=subprocess.STDOUT
    )
    assert b"removed the cron gone" in output
    assert scheduled(db) == ["kept", "made", "sql"]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["psycopg", "Connection", "Session"])
def test_in_the_callers_transaction(db, edition, report, kind):
    report.schedule(db.connection, "old", "@daily")
    for end in "rollback", "commit":
        with transaction(kind, f"python_{edition}") as connection:
            report.schedule(connection, "new", "@daily", args=[TEXT])
            assert unschedule(connection, "old") is True
            assert scheduled(db) == ["old"]
            getattr(connection, end)()
    assert scheduled(db) == ["new"]


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("kind", ["own", "Session"])
def test_in_the_callers_async_transaction(db, edition, report, driver, kind):
    async def change(end):
        async with async_transaction(driver, kind, f"python_{edition}") as (c, begun):
            await report.schedule_async(c, "new", "@daily", args=[TEXT])
            assert await unschedule_async(c, "old") is True
            assert scheduled(db) == ["old"]
            await getattr(begun, end)()

    report.schedule(db.connection, "old", "@daily")
    for end in "rollback", "commit":
        asyncio.run(change(end))
    assert scheduled(db) == ["new"]
