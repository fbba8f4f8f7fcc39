"""A task with one attempt starts once, and "why" counts the free starts of other tasks."""

import asyncio

import pytest

import pg_ruststream
from pg_ruststream import task
from pg_ruststream.worker.jobs import Reason

pytestmark = pytest.mark.long


def test_a_shutdown_ends_the_only_attempt_unless_it_has_not_begun(db, work):
    starts = []

    @task(max_attempts=1)
    async def mail(connection):
        starts.append(None)
        await asyncio.Event().wait()

    worker = work(grace=0, concurrency=2, pool_size=1)
    mail.enqueue(db.connection)
    db.until(lambda: starts)
    mail.enqueue(db.connection)  # It waits for the connection of the first task.
    db.until(lambda: db.tasks("attempt") == [2, 2])
    # Stop the second task first, or it could get that connection.
    db.until(lambda: len(worker.executor.jobs) == 2)
    worker.mailbox.stop(1000)
    worker.executor.request_stop([*worker.executor.jobs.values()][1], Reason.SHUTDOWN)
    db.until(lambda: db.tasks("attempt") == [2, 1])
    worker.stop()
    db.until(db.dead)
    assert (len(starts), db.tasks("outcome")) == (1, ["dead", None])
    assert "Interrupted: the worker shut down" in db.why(1)
    assert "interrupted" not in db.why(2)


@pytest.mark.both_editions
def test_an_interruption_does_not_change_a_finished_row(db, work):
    starts = []

    @task
    async def mail():
        starts.append(None)
        await asyncio.Event().wait()

    worker = work(grace=0, concurrency=2)
    mail.enqueue_many(db.connection, [(), ()])
    db.until(lambda: len(starts) == 2)
    db.execute("SELECT ruststream.cancel('ruststream_tasks.task', 1)")
    cancelled = db.tasks("task::text", "id = 1")
    # The worker records the interruptions in this order.
    jobs = sorted(worker.executor.jobs.values(), key=lambda job: job.delivery.id)
    for job in jobs:
        worker.executor.request_stop(job, Reason.SHUTDOWN)
    db.until(lambda: "interrupted" in db.why(2))
    assert db.tasks("task::text", "id = 1") == cancelled


def test_another_task_of_the_key_does_not_hide_a_crash(db, work, url):
    starts = []
    mail = task(max_attempts=1)(lambda n: starts.append(n))
    pg_ruststream.queue(max_attempts=10)
    pg_ruststream.apply(url)
    mail.using(partition_key="a").enqueue_many(db.connection, [(1,), (2,)])
    db.execute(
        "UPDATE ruststream_tasks.task SET attempt = 2, locked_until = now() WHERE id = 2"
    )
    work()
    db.until(lambda: all(db.tasks("outcome")))
    assert (starts, db.tasks("outcome")) == ([1], ["completed", "dead"])


def add_conflicts(db, code, count):
    """Make the next acks fail."""
    db.execute(f"""
        CREATE SEQUENCE tries;
        CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN
            IF nextval('tries') <= {count} THEN RAISE SQLSTATE '{code}'; END IF;
            RETURN NEW;
        END$$;
        CREATE TRIGGER conflict BEFORE UPDATE ON ruststream_tasks.task FOR EACH ROW
            WHEN (NEW.outcome = 'completed') EXECUTE FUNCTION conflict()
        """)


@pytest.mark.parametrize("max_attempts, code", [(1, "40P01"), (2, "55P03")])
@pytest.mark.both_editions
def test_a_conflict_in_the_ack_is_no_failure(db, work, url, max_attempts, code):
    starts = []

    @task(max_attempts=max_attempts)
    def insert(connection):
        starts.append(pg_ruststream.delivery().attempt)
        connection.execute("INSERT INTO done VALUES (1)")

    pg_ruststream.apply(url)
    add_conflicts(db, code, 2)
    insert.enqueue(db.connection)
    work()
    db.until(lambda: all(db.tasks("outcome")))
    assert (db.done(), db.failures()) == ([1], [])
    assert starts == ([1] if max_attempts == 1 else [1, 1, 1])
    assert ("interrupted 2 times" in db.why(1)) == (max_attempts == 2)


@pytest.mark.parametrize("edition", ["extension"], indirect=True)
def test_each_driver_can_repeat_an_ack(db, work, url, stack):
    pg_ruststream.queue(max_attempts=1)
    insert = stack.inserter()
    pg_ruststream.apply(url)
    add_conflicts(db, "40001", 1)
    insert.enqueue(db.connection, 1)
    work(stack.database())
    db.until(lambda: all(db.tasks("outcome")))
    assert (db.done(), db.failures()) == ([1], [])


def test_conflicts_in_a_handler_are_bounded(db, work, caplog):
    starts = []

    def deadlock(connection, name):
        starts.append(name)
        connection.execute("DO 'BEGIN RAISE deadlock_detected; END'")

    once = task(name="once", max_attempts=1)(deadlock)
    twice = task(name="twice", max_attempts=2, retry_delay=1000)(deadlock)
    work()
    for each in once, twice:
        each.enqueue(db.connection, each.name)
    db.until(lambda: len(db.failures()) == 2)
    assert (starts, db.tasks("outcome")) == (["once"] + ["twice"] * 10, ["dead", None])
    assert "no attempt: its transaction had a conflict (40P01)" in caplog.text


def test_conflicts_with_row_locks_cost_no_attempt_but_are_bounded(db, work):
    db.execute(
        "SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL,"
        " retry_delay => '1 h'); INSERT INTO q (payload) VALUES ('2'), ('99')"
    )
    starts = []

    @pg_ruststream.handler("q")
    def handle(connection, row):
        starts.append(row["id"])
        if starts.count(row["id"]) <= row["payload"]:
            connection.execute("DO 'BEGIN RAISE deadlock_detected; END'")

    work(concurrency=1)
    db.until("bool_and(outcome IS NOT NULL OR attempt > 1) FROM q")
    assert sorted(starts) == [1] * 3 + [2] * 10
    assert db.failures("sqlstate") == ["40P01"]


def test_an_outcome_that_follows_a_conflict_is_obeyed_with_row_locks(db, work):
    db.execute(
        "SELECT ruststream.subscribe('q', ruststream.create_queue('q'), NULL);"
        " INSERT INTO q (payload) VALUES ('1')"
    )
    starts = []

    @pg_ruststream.handler("q")
    def handle(connection, row):
        starts.append(row["id"])
        try:
            connection.execute("DO 'BEGIN RAISE deadlock_detected; END'")
        except Exception as error:
            raise pg_ruststream.DeadLetter("the mail was already sent") from error

    work()
    db.until("outcome = 'dead' FROM q")
    assert starts == [1]
