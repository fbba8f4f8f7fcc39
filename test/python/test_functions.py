"""Tasks that changes publish, and the metrics of each function."""

import psycopg
import pytest

import pg_ruststream
from pg_ruststream.api import tasks

TASKS = "ruststream_tasks.task"


def follow(db, function, **options):
    """Let changes of the table item publish tasks, as pg_ruststream.django.on_change does."""
    task = tasks.register(tasks.InTurn(function=function, name="follow", **options))
    pg_ruststream.apply(db.connection)
    db.execute(
        "SELECT ruststream.on_change('item', %s, name => 'follow', workers => 0)",
        [task.create_publisher(db.connection, "int")],
    )
    db.execute("CALL ruststream.drain('follow')")


def test_a_change_waits_for_one_that_has_lost_its_lease(db, url):
    def overtake():
        if pg_ruststream.delivery().attempt == 1:
            db.execute(f"UPDATE {TASKS} SET locked_until = NULL")
            with psycopg.connect(url, options="-c lock_timeout=50") as other:
                with pytest.raises(psycopg.errors.LockNotAvailable):
                    pg_ruststream.run_pending(other)
                other.rollback()
            waited.append(True)

    waited = []
    task = tasks.register(tasks.InTurn(function=overtake, name="x", max_attempts=2))
    pg_ruststream.apply(db.connection)
    task.using(partition_key=1).enqueue(db.connection)
    with psycopg.connect(url, autocommit=True) as connection:
        pg_ruststream.run_pending(connection, raise_errors=False)
    assert waited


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
    db.execute(f"""INSERT INTO {TASKS} (group_name, priority, payload)
        SELECT group_name, priority, payload FROM {TASKS}, generate_series(1, 10001);
        SELECT ruststream.settle('default', id, ruststream.failed('no'), lease)
        FROM ruststream.claim('default')""")
    metrics = "SELECT failing, ready <= 10001 FROM ruststream.stat_function"
    assert db.execute(metrics).fetchall() == [(1, True)]


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_metrics_of_each_function(db):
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

    where = "WHERE payload ->> 'task' = 'follow'"
    db.execute(f"UPDATE {TASKS} SET locked_until = NULL {where}")
    assert db.execute(metrics).fetchall() == [("follow", 1, 0, 0, 1, 0), mails]

    db.execute(f"UPDATE {TASKS} SET processed_at = now(), outcome = 'dead' {where}")
    assert db.execute(metrics).fetchall() == [("follow", 0, 0, 0, 0, 1), mails]

    db.execute("SELECT ruststream.redrive('ruststream_tasks.task')")
    assert db.execute(metrics).fetchall() == [("follow", 1, 0, 0, 0, 0), mails]
