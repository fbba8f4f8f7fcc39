"""--drain: a worker that runs the due tasks and schedules, prunes, and exits."""

import threading
from concurrent.futures import Future

import psycopg
import pytest
from conftest import PATIENCE

import pg_ruststream
from pg_ruststream import Snooze, Worker, task
from pg_ruststream.worker.drain import DrainFailed

pytestmark = pytest.mark.long
plain = pytest.mark.parametrize("edition", ["plain"], indirect=True)

HANDLE = """CREATE FUNCTION handle(n jsonb) RETURNS void LANGUAGE sql
    AS 'INSERT INTO done VALUES (n::int)'"""


def insert(connection, n):
    connection.execute("INSERT INTO done VALUES (%s)", [n])


def drain(database):
    worker, ended = Worker(database), Future()

    def run():
        try:
            ended.set_result(worker.run(drain=True))
        except Exception as error:
            ended.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    try:
        ended.result(PATIENCE)
    finally:
        worker.stop()


def test_the_due_tasks_run_with_those_that_they_enqueue(db, url):
    second = task(name="second", queue="a")(insert)
    first = task(name="first", queue="b")(
        lambda connection: second.enqueue(connection, 1)
    )
    failing = task(name="failing", retry_delay=1000)(lambda: 1 / 0)
    db.execute("SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL)")
    pg_ruststream.handler("q")(lambda connection, row: insert(connection, 2))
    pg_ruststream.apply(url)
    db.execute("INSERT INTO q (payload) VALUES ('1'), ('2')")
    first.enqueue(db.connection)
    failing.enqueue(db.connection)
    second.using(delay=1000).enqueue(db.connection, 3)
    drain(url)
    assert db.done() == [1, 2, 2]
    assert (sorted(db.groups()), len(db.failures())) == (["a", "default"], 1)


@pytest.mark.parametrize("is_counted", [True, False])
def test_a_rate_limit_leaves_no_task(db, url, is_counted):
    pg_ruststream.queue(rate_limit=2)
    limited = task(insert)
    pg_ruststream.apply(url)
    if not is_counted:
        db.execute(
            "CREATE POLICY positive ON ruststream_tasks.task USING (id > 0);"
            "ALTER TABLE ruststream_tasks.task"
            " ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
        )
    limited.enqueue_many(db.connection, [(n,) for n in range(5)])
    drain(url)
    assert db.done() == list(range(5))


def test_a_rate_limit_per_key_leaves_no_task(db, url):
    pg_ruststream.queue(fair=True, rate_limit_per_key=2)
    limited = task(insert)
    pg_ruststream.apply(url)
    limited.using(partition_key="a").enqueue_many(db.connection, [(0,), (1,), (2,)])
    drain(url)
    assert db.done() == [0, 1, 2]


def test_a_task_that_keeps_snoozing_is_left(db, url, caplog):
    @task
    def restless():
        raise Snooze(0)

    pg_ruststream.apply(url)
    restless.enqueue(db.connection)
    drain(url)
    assert "its due tasks keep being postponed" in caplog.text


def test_all_old_tasks_are_pruned(db, url, edition):
    task(insert)
    pg_ruststream.apply(url)
    db.execute(
        "INSERT INTO ruststream_tasks.task (group_name, payload, outcome, processed_at)"
        " SELECT 'default', '{}', 'completed', now() - interval '1 year'"
        " FROM generate_series(1, 20000)"
    )
    drain(url)
    assert db.tasks("id") == []


def test_a_broken_queue_or_server_is_an_error(db, url):
    working = task(insert)
    db.execute("SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL)")
    pg_ruststream.handler("q")(lambda row: None)
    pg_ruststream.apply(url)
    working.enqueue(db.connection, 1)
    db.execute("ALTER TABLE q DROP retry_after CASCADE")
    with pytest.raises(DrainFailed):
        drain(url)
    assert db.done() == [1]
    with pytest.raises(psycopg.OperationalError):
        drain("host=/nowhere")


@plain
def test_sql_handlers_run_and_a_broken_one_is_an_error(db, url):
    db.execute(HANDLE)
    for n in range(6):
        db.execute(
            f"SELECT ruststream.subscribe('q{n}', ruststream.create_queue('q{n}'),"
            f" 'handle', workers => {n}, timeout => '1 h', retry_delay => '1 h');"
            f"INSERT INTO q{n} (payload) VALUES ('{n}'), ('[]')"
        )
    drain(url)
    assert (db.done(), len(db.failures())) == (list(range(6)), 6)
    db.execute("DROP FUNCTION handle; INSERT INTO q1 (payload) VALUES ('1')")
    with pytest.raises(DrainFailed):
        drain(url)


@plain
def test_the_run_of_a_cron_finishes_within_the_drain(db, url):
    @pg_ruststream.cron("@yearly", name="yearly")
    def yearly(connection, at):
        # The schedule now looks at its task only after a second.
        connection.execute(
            "UPDATE ruststream_tasks.task SET published_at = now() - interval '4 s'"
        )
        insert(connection, 1)

    pg_ruststream.apply(url)
    db.execute("SELECT ruststream.run_now('yearly')")
    drain(url)
    assert db.done() == [1]
    assert db.column("SELECT result FROM ruststream.schedule_runs") == ["succeeded"]
