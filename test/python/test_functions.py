"""Tasks that schedules and changes publish, and the metrics of each function."""

import psycopg
import pytest

import pg_ruststream
from pg_ruststream.api import tasks

TASKS = "ruststream_tasks.task"


def publish(db, *days):
    """Call the handler of the schedule as if these days were due.  Return its actions."""
    [handler] = db.column(
        "SELECT split_part(handler, '(', 1) FROM ruststream.schedules"
    )
    call = f"SELECT action FROM {handler}(timestamptz '2030-01-%s 12:00')"
    return [db.column(call % day)[0] for day in days]


def test_only_the_latest_time_runs(db):
    days = []
    pg_ruststream.cron("0 3 1 1 *", name="digest")(lambda at: days.append(at.day))
    pg_ruststream.apply(db.connection)
    publish(db, 1, 2, 3)
    assert db.groups() == ["default"]
    pg_ruststream.run_pending(db.connection)
    assert days == [3]


def test_a_later_time_keeps_the_place_in_the_queue(db):
    seen = []
    mail = pg_ruststream.task(name="mail")(lambda connection: seen.append("mail"))
    pg_ruststream.cron("0 3 1 1 *", name="digest")(lambda at: seen.append(at.day))
    pg_ruststream.apply(db.connection)
    publish(db, 1)
    mail.enqueue(db.connection)
    publish(db, 2, 3)
    pg_ruststream.run_pending(db.connection)
    assert seen == [3, "mail"]


@pytest.mark.parametrize("priority", [-1, 1], ids=["first", "last"])
def test_a_later_time_replaces_the_retry_of_a_running_task(db, priority):
    days = []
    pg_ruststream.cron("0 3 1 1 *", name="digest")(lambda at: days.append(at.day))
    pg_ruststream.queue(lease="1 h")
    pg_ruststream.apply(db.connection)
    publish(db, 1)
    [id] = db.column("SELECT id FROM ruststream.claim('default')")
    publish(db, 2, 3)
    assert db.groups() == ["default"] * 2
    assert db.column("SELECT id FROM ruststream.claim('default')") == []
    release = f"UPDATE {TASKS} SET locked_until = NULL, priority = %s WHERE id = %s"
    db.execute(release, [priority, id])
    pg_ruststream.run_pending(db.connection)
    assert (days, db.groups()) == ([3], [])


@pytest.mark.long
@pytest.mark.parametrize("catch_up", [False, True])
def test_a_schedule_neither_minds_nor_deletes_ended_tasks(db, catch_up):
    cron = pg_ruststream.cron("@yearly", name="x", catch_up=catch_up, max_attempts=1)
    cron(lambda at: 1 / (at.day - 3))
    pg_ruststream.apply(db.connection)
    publish(db, 1)
    pg_ruststream.cancel(db.connection, *db.tasks("id"))
    for day in 2, 3, 4:
        publish(db, day)
        pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert db.tasks("outcome") == ["cancelled", "completed", "dead", "completed"]
    metrics = "SELECT function, ready, failing, dead FROM ruststream.stat_function"
    assert db.execute(metrics).fetchall() == [("x", 0, 0, 1)]
    db.execute(f"SELECT ruststream.redrive('{TASKS}')")
    with pytest.raises(ZeroDivisionError):
        pg_ruststream.run_pending(db.connection)


def test_catch_up_waits_for_the_previous_time(db):
    pg_ruststream.cron("0 3 1 1 *", name="digest", catch_up=True)(lambda at: None)
    pg_ruststream.apply(db.connection)
    assert publish(db, 1, 2) == ["ack", "retry_after"]
    assert pg_ruststream.run_pending(db.connection) == 1
    assert publish(db, 2) == ["ack"]


def test_a_run_waits_for_one_that_has_lost_its_lease(db, url):
    def overtake(at):
        if pg_ruststream.delivery().attempt == 1:
            db.execute(f"UPDATE {TASKS} SET locked_until = NULL")
            with psycopg.connect(url, options="-c lock_timeout=50") as other:
                with pytest.raises(psycopg.errors.LockNotAvailable):
                    pg_ruststream.run_pending(other)
                other.rollback()
            waited.append(True)

    waited = []
    pg_ruststream.cron("0 3 1 1 *", name="digest", max_attempts=2)(overtake)
    pg_ruststream.apply(db.connection)
    publish(db, 1)
    with psycopg.connect(url, autocommit=True) as connection:
        pg_ruststream.run_pending(connection, raise_errors=False)
    assert waited


def follow(db, function, **options):
    """Let changes of the table item publish tasks, as pg_ruststream.django.on_change does."""
    task = tasks.register(tasks.InTurn(function=function, name="follow", **options))
    pg_ruststream.apply(db.connection)
    db.execute(
        "SELECT ruststream.on_change('item', %s, name => 'follow', workers => 0)",
        [task.create_publisher(db.connection, "int")],
    )
    db.execute("CALL ruststream.drain('follow')")


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_a_backfill_runs_last(db):
    seen = []
    mail = pg_ruststream.task(name="mail")(lambda connection: seen.append("mail"))
    db.execute("CREATE TABLE item (id int PRIMARY KEY)")
    db.execute("INSERT INTO item SELECT generate_series(1, 15)")
    follow(db, lambda connection, id: seen.append(id))
    mail.enqueue(db.connection)
    db.execute("INSERT INTO item VALUES (99)")
    db.execute("CALL ruststream.drain('follow')")
    assert pg_ruststream.run_pending(db.connection) == 17
    assert seen[:2] == ["mail", 99]


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_a_failure_shows_behind_a_large_backfill(db):
    pg_ruststream.queue(retry_delay="1 h")
    db.execute("CREATE TABLE item (id int PRIMARY KEY); INSERT INTO item VALUES (1)")
    follow(db, print)
    db.execute(
        f"""INSERT INTO {TASKS} (group_name, priority, payload)
        SELECT group_name, priority, payload FROM {TASKS}, generate_series(1, 10001);
        SELECT ruststream.settle('default', id, ruststream.failed('no'), lease)
        FROM ruststream.claim('default')"""
    )
    state = "SELECT state FROM ruststream.status WHERE subscription = 'follow'"
    assert db.column(state) == ["failing"]
    metrics = "SELECT failing, ready <= 10001 FROM ruststream.stat_function"
    assert db.execute(metrics).fetchall() == [(1, True)]


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_metrics_of_each_function(db):
    state = "SELECT state FROM ruststream.status WHERE subscription = 'follow'"
    metrics = """SELECT function, ready, waiting, running, failing, dead
        FROM ruststream.stat_function ORDER BY 1"""
    mail = pg_ruststream.task(name="mail")(print)
    pg_ruststream.queue(lease="1 h", retry_delay="1 h")
    db.execute("CREATE TABLE item (id int PRIMARY KEY); INSERT INTO item VALUES (1)")
    follow(db, print)
    db.execute("SELECT ruststream.claim('default')")
    mail.enqueue(db.connection)
    mail.using(delay=3600).enqueue(db.connection)
    mails = "mail", 1, 1, 0, 0, 0
    assert db.execute(metrics).fetchall() == [("follow", 0, 0, 1, 0, 0), mails]
    assert db.column(state) == ["no_workers"]

    where = "WHERE payload ->> 'task' = 'follow'"
    db.execute(f"UPDATE {TASKS} SET locked_until = NULL {where}")
    assert db.execute(metrics).fetchall() == [("follow", 1, 0, 0, 1, 0), mails]
    assert db.column(state) == ["failing"]

    db.execute(f"UPDATE {TASKS} SET processed_at = now(), outcome = 'dead' {where}")
    assert db.execute(metrics).fetchall() == [("follow", 0, 0, 0, 0, 1), mails]
    assert db.column(state) == ["failing"]

    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    assert db.column(state) == ["no_workers"]
