"""Schedules of cron, and those that are made at run time."""

import asyncio
import subprocess
import sys
from functools import wraps

import psycopg
import pytest
from conftest import Database
from test_enqueue import TEXT, async_transaction, transaction

import pg_ruststream
from pg_ruststream import apply, cron, run_pending, unschedule, unschedule_async
from pg_ruststream.api import definitions
from pg_ruststream.execution import unknown


def look(db, name):
    """Let a schedule without workers look at its tasks.  Return its runs, oldest first."""
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        skip_delays = """UPDATE ruststream.schedule SET due = run_at
            WHERE name = %s AND processed_at IS NULL AND run_at < now()"""
        count = admin.execute(skip_delays, [name]).rowcount
    db.execute(f"CALL ruststream.drain('{name}', {count})")
    runs = "SELECT result, attempts FROM ruststream.schedule_runs ORDER BY run_at"
    return db.execute(runs).fetchall()


def come_due(db, name):
    """Add a run to a schedule, stop its workers, and return the result of look."""
    db.execute("SELECT ruststream.alter_subscription(%s, workers => 0)", [name])
    db.execute("SELECT ruststream.run_now(%s)", [name])
    return look(db, name)


def reach_time(db, name):
    """Make the next regular run of a schedule due."""
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        move = (
            "UPDATE ruststream.schedule SET run_at = now(), due = now() WHERE id = %s"
        )
        admin.execute(move, [name])


def postpone_look(db, name):
    """Keep the open runs of a schedule from becoming due before the next call of look."""
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        delay = """UPDATE ruststream.schedule SET due = now() + '1 h'
            WHERE name = %s AND processed_at IS NULL AND run_at < now()"""
        admin.execute(delay, [name])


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


@pytest.mark.long
def test_cron_passes_the_time_only_if_the_function_expects_it(db, report):
    seen = []

    def note(*values):
        seen.append([type(value).__name__ for value in values])

    cases = [
        (lambda: note(), []),
        (lambda connection: note(), []),
        (lambda days=30: note(days), ["int"]),
        (lambda connection, at=None: note(at), ["datetime"]),
        (lambda when, days=30: note(when, days), ["datetime", "int"]),
        (wraps(lambda **options: 0)(lambda *args: note(*args)), []),
        (wraps(lambda when: 0)(lambda *args: note(*args)), ["datetime"]),
        (wraps(lambda client: 0)(lambda: note()), []),
        (cron("0 3 1 7 *", name="inner")(lambda at: note(at)), ["datetime"]),
    ]
    for number, (function, _) in enumerate(cases):
        cron("0 3 1 6 *", name=str(number))(function)
    assert cron("0 3 1 6 *")(report) is report
    apply(db.connection)
    for name in *range(len(cases)), "report":
        come_due(db, str(name))
    run_pending(db.connection)
    assert seen == [expected for _, expected in cases]
    assert db.done() == [0]


def test_a_schedule_waits_only_for_its_own_task(db, report):
    times = []
    cron("0 3 1 6 *", name="digest")(lambda at: times.append(at))
    apply(db.connection)
    report.using(partition_key="digest").enqueue(db.connection, 7)
    assert come_due(db, "digest") == [("waiting", 0)]
    come_due(db, "digest")
    assert run_pending(db.connection) == 2
    assert look(db, "digest") == [("succeeded", 1), ("waiting", 0)]
    assert run_pending(db.connection) == 1
    assert db.done() == [7]
    assert times == db.column("SELECT run_at FROM ruststream.schedule_runs ORDER BY 1")
    assert times == db.tasks(
        "(payload ->> 'scheduled_at')::timestamptz", "payload ->> 'schedule' = 'digest'"
    )


@pytest.mark.long
def test_a_schedule_has_the_max_wait_of_its_queue(db):
    pg_ruststream.queue(max_wait="3 h")
    cron("0 3 1 6 *", name="x")(lambda at: None)
    apply(db.connection)
    query = "SELECT max_wait = '3 h' FROM ruststream.subscriptions WHERE name = 'x'"
    assert db.column(query) == [True]


@pytest.mark.long
def test_a_schedule_waits_for_a_retry_in_its_former_queue(db, report):
    moved = pg_ruststream.task(name="moved", queue="other")(print)
    apply(db.connection)
    report.schedule(db.connection, "x", "0 3 1 6 *")
    come_due(db, "x")
    db.execute(
        "SELECT ruststream.settle('default', id, ruststream.failed('no'), lease)"
        " FROM ruststream.claim('default')"
    )
    moved.schedule(db.connection, "x", "0 3 1 6 *")
    come_due(db, "x")
    assert db.groups() == ["default"]


@pytest.mark.long
@pytest.mark.parametrize("retention", ["1 day", "0"])
def test_a_run_ends_as_its_task_does(db, retention):
    errors = [pg_ruststream.Discard("no"), pg_ruststream.DeadLetter("bad")]

    @cron("0 3 1 6 *", name="x")
    def run(at):
        if errors:
            raise errors.pop(0)

    pg_ruststream.retention(retention)
    apply(db.connection)
    come_due(db, "x")
    pg_ruststream.cancel(db.connection, *db.tasks("id"))
    for _ in range(3):
        come_due(db, "x")
        run_pending(db.connection, raise_errors=False)
    ends = [("cancelled", 0), ("discarded", 1), ("failed", 1), ("succeeded", 1)]
    assert look(db, "x") == ends
    assert scheduled(db, "duration > '0'") == [True]
    assert "dead" in db.tasks("outcome")
    state = "SELECT state, last_error FROM ruststream.status WHERE subscription = 'x'"
    assert db.execute(state).fetchall() == [("no_workers", "bad")]


@pytest.mark.long
def test_the_task_of_an_extra_run_has_one_attempt(db):
    cron("0 3 1 6 *", name="x", max_attempts=5)(lambda at: 1 / 0)
    apply(db.connection)
    come_due(db, "x")
    run_pending(db.connection, raise_errors=False)
    assert db.tasks("outcome") == ["dead"]
    assert look(db, "x") == [("failed", 1)]


@pytest.mark.long
def test_the_tasks_of_a_schedule_have_fewer_attempts_by_default(db):
    def fail():
        raise OSError

    cron("0 3 1 6 *", name="function")(fail)
    plain = cron("0 3 1 6 *")(pg_ruststream.task(name="task")(fail))
    cron("0 3 1 6 *")(pg_ruststream.task(name="own", max_attempts=20)(fail))
    apply(db.connection)
    plain.schedule(db.connection, "made", "0 3 1 6 *")
    plain.enqueue(db.connection)
    for name in "function", "task", "made", "own":
        db.execute("SELECT ruststream.alter_subscription(%s, workers => 0)", [name])
        reach_time(db, name)
        look(db, name)
    run_pending(db.connection, raise_errors=False)
    assert db.tasks("outcome") == ["dead"] * 5
    assert db.tasks("attempt - 1") == [20, 10, 10, 10, 20]


@pytest.mark.long
def test_an_extra_run_precedes_later_times(db):
    cron("0 3 1 6 *", name="x")(lambda at: None)
    apply(db.connection)
    db.execute("SELECT ruststream.alter_subscription('x', workers => 0)")
    db.execute("SELECT ruststream.run_now('x')")
    # The extra run still snoozes when the next time comes.
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        admin.execute(
            "UPDATE ruststream.schedule SET due = due + '1 h' WHERE id <> 'x'"
        )
    reach_time(db, "x")
    db.execute("CALL ruststream.drain('x', 1)")
    assert db.groups() == []
    look(db, "x")
    assert run_pending(db.connection) == 1
    assert look(db, "x") == [("succeeded", 1), ("waiting", 0)]
    assert run_pending(db.connection) == 1


@pytest.mark.long
def test_a_failed_attempt_is_one_failure_of_the_schedule(db, work):
    cron("0 3 1 6 *", name="x", retry_delay=3600)(lambda at: 1 / 0)
    work()
    reach_time(db, "x")
    db.until(lambda: look(db, "x") == [("failed", 1)])
    db.until("result = 'failed' FROM ruststream.schedules")
    db.until("count(*) > 0 FROM ruststream.failure WHERE subscription = 'x'")
    assert look(db, "x") == [("failed", 1)]
    failures = "SELECT message FROM ruststream.failure WHERE subscription = 'x'"
    assert db.column(failures) == scheduled(db, "error")


@pytest.mark.long
def test_a_run_is_final_when_its_task_has_no_further_attempt(db, work):
    cron("0 3 1 6 *", name="x", max_attempts=2, retry_delay=3600)(lambda at: 1 / 0)
    runs = "SELECT is_final, row_count FROM ruststream.schedule_runs"
    work()
    reach_time(db, "x")
    db.until(lambda: look(db, "x") == [("failed", 1)])
    assert db.execute(runs).fetchall() == [(False, None)]
    db.execute("UPDATE ruststream_tasks.task SET retry_after = now()")
    db.until(lambda: look(db, "x") == [("failed", 2)] and db.column(runs) == [True])
    assert db.tasks("outcome") == ["dead"]
    assert db.execute(runs).fetchall() == [(True, None)]


@pytest.mark.long
@pytest.mark.parametrize("repair", ["retry", "early retry", "dead", "redriven"])
def test_a_repaired_run_does_its_work_once(db, work, repair):
    is_retry = repair.endswith("retry")
    times = []

    @cron("0 3 1 6 *", name="x", max_attempts=1 + is_retry, retry_delay=3600)
    def run(at):
        times.append(at)
        assert len(times) > 1

    def has_settled():
        look(db, "x")
        return all(db.column("SELECT is_final FROM ruststream.schedule_runs"))

    work()
    db.execute("SELECT ruststream.alter_subscription('x', workers => 0)")
    reach_time(db, "x")
    look(db, "x")
    db.until("count(*) > 0 FROM ruststream.failure WHERE subscription = 'default'")
    if repair == "early retry":  # The schedule has not yet seen the failure.
        db.execute("SELECT ruststream.run_now('x')")
    else:
        assert look(db, "x") == [("failed", 1)]
        postpone_look(db, "x")  # For a due run, why would ask for a worker.
        [remedy] = db.column("SELECT remedy FROM ruststream.why('x')")
        if repair == "redriven":
            db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
        assert db.column(remedy) == ["due" if is_retry else "added"]
    db.until(has_settled)
    assert times == [times[0]] * 2
    assert db.tasks("outcome") == ["cancelled"] * (repair == "dead") + ["completed"]
    assert db.column(f"SELECT ruststream.run_now('x', '{times[0]}')") == ["succeeded"]


@pytest.mark.long
def test_a_slow_cron_misses_times_and_has_no_transaction(db, work):
    seen = []

    @cron("1 s", name="slow")
    def slow(at):
        if not seen:
            db.until(
                "bool_and(result = 'running' AND run_at < now() - interval '2 s')"
                " FROM ruststream.schedule_runs"
            )
            db.until(
                "count(*) = 0 FROM pg_stat_activity"
                " WHERE datname = current_database() AND state = 'idle in transaction'"
            )
        seen.append(db.groups())

    work(concurrency=2)
    db.until(lambda: len(seen) >= 2)
    assert (seen[:2], db.failures()) == ([["default"]] * 2, [])
    assert scheduled(db, "missed > 0") == [True]


@pytest.mark.long
def test_a_redriven_task_that_hangs_stalls_its_schedule(db, work):
    times = []

    @cron("1 s", name="x")
    async def run(at):
        times.append(at)
        if len(times) == 1:
            raise pg_ruststream.DeadLetter("bad")
        if at == times[0]:
            await asyncio.Event().wait()

    pg_ruststream.queue(max_wait="2 s")
    work(grace=0)
    db.until("bool_or(result = 'succeeded') FROM ruststream.schedule_runs")
    [dead] = db.tasks("id", "outcome = 'dead'")
    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    db.until(lambda: times.count(times[0]) == 2)
    db.until(
        "state = 'stalled' AND explanation ~ 'the open task'"
        " FROM ruststream.status WHERE subscription = 'x'",
        pause=0.2,
    )
    [advice] = db.column(
        "SELECT substring(explanation FROM 'SELECT .* IS NULL')"
        " FROM ruststream.status WHERE subscription = 'x'"
    )
    assert dead in db.column(advice)
    calls = len(times)
    pg_ruststream.cancel(db.connection, dead)
    db.until(lambda: len(times) > calls)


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
def test_apply_does_not_wait_for_a_call_of_schedule(db, url, report):
    with psycopg.connect(url) as application:
        report.schedule(application, "a", "0 3 1 6 *", args=[1])
        apply(f"{url} options='-c lock_timeout=20s'")
    assert scheduled(db) == ["a"]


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
    with pytest.raises(psycopg.errors.InvalidParameterValue, match="'90 min'"):
        report.schedule(db.connection, "x", "*/90 * * * *")
    assert not unschedule(db.connection, "sql")
    assert not unschedule(db.connection, digest.name)
    assert scheduled(db, "schedule") == ["0 3 1 6 *"] * 2


@pytest.mark.long
@pytest.mark.both_editions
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
@pytest.mark.both_editions
def test_default_privileges_let_no_role_change_schedules(db, report):
    allowed = """SELECT proname FROM pg_proc
        WHERE pronamespace = 'ruststream_tasks'::regnamespace AND prosecdef
            AND has_function_privilege('pg_monitor', oid, 'EXECUTE')"""
    with db.connection.transaction(force_rollback=True):
        db.execute(
            "ALTER DEFAULT PRIVILEGES GRANT EXECUTE ON FUNCTIONS TO pg_monitor;"
            "DROP FUNCTION ruststream_tasks.set_schedule, ruststream_tasks.delete_schedule"
        )
        apply(db.connection)
        assert db.column(allowed) == []
        db.execute("GRANT ALL ON FUNCTION ruststream_tasks.set_schedule TO pg_monitor")
        apply(db.connection)
        assert db.column(allowed) == ["set_schedule"]


@pytest.mark.long
@pytest.mark.both_editions
def test_default_privileges_open_no_table_of_schedules(db, report):
    allowed = """SELECT t FROM unnest('{schedule, last_run}'::text[]) AS t
        WHERE has_table_privilege('pg_monitor', 'ruststream_tasks.' || t, 'SELECT, INSERT')"""
    with db.connection.transaction(force_rollback=True):
        db.execute(
            "ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO pg_monitor, PUBLIC;"
            "DROP TABLE ruststream_tasks.schedule, ruststream_tasks.last_run CASCADE"
        )
        apply(db.connection)
        assert db.column(allowed) == []
        db.execute("GRANT SELECT ON ruststream_tasks.last_run TO pg_monitor")
        apply(db.connection)
        assert db.column(allowed) == ["last_run"]


@pytest.mark.long
def test_apply_warns_of_the_due_runs_of_a_copy(db, url, caplog):
    cron("0 3 1 6 *", name="yearly")(print)
    apply(url)
    with psycopg.connect(dbname=db.connection.info.dbname) as admin:
        admin.execute("UPDATE ruststream_internal.subscription SET database = 0")
    reach_time(db, "yearly")
    apply(url)
    assert [line.split(".")[0] for line in caplog.messages] == [
        'copied schedule "yearly" has runs that are due'
    ]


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


@pytest.mark.long
def test_a_run_has_not_started_while_its_function_is_unknown(db, work, monkeypatch):
    monkeypatch.setattr(unknown.Pace, "next_delay", lambda *arguments: 3600)
    cron("0 3 1 6 *", name="digest")(lambda at: None)
    apply(db.connection)
    come_due(db, "digest")
    db.execute("""UPDATE ruststream_tasks.task SET payload['task'] = '"added"'""")
    worker = work()
    db.until(lambda: db.tasks("id", "headers ? 'ruststream-released'"))
    worker.stop()
    db.until(lambda: look(db, "digest") == [("waiting", 0)])
    assert db.column("SELECT started_at FROM ruststream.schedule_runs") == [None]


@pytest.mark.long
def test_an_extra_run_fails_if_its_session_is_lost(db, url):
    cron("0 3 1 6 *", name="x")(lambda at: None)
    apply(db.connection)
    assert come_due(db, "x") == [("waiting", 0)]
    db.execute("""CREATE OR REPLACE FUNCTION ruststream_tasks.follow_task(
            delivery ruststream.delivery) RETURNS ruststream.outcome LANGUAGE sql
        AS 'SELECT pg_terminate_backend(pg_backend_pid()); SELECT ruststream.ack()'""")
    with psycopg.connect(url, autocommit=True) as lost:
        with pytest.raises(psycopg.errors.AdminShutdown):
            look(Database(lost), "x")
    db.until(lambda: look(db, "x") == [("failed", 0)])
    assert db.groups() == ["default"]
