"""The options and the information that a task has for its own retries."""

import asyncio
import os
import socket
from unittest.mock import patch

import pytest

import pg_ruststream
from pg_ruststream.api import definitions

HOUR = 3600
HOURS_LEFT = "ceil(extract(epoch FROM retry_after - now()) / 3600)"


def test_retry_delay_covers_each_kind_of_failure(db, work):
    pg_ruststream.queue(retry_delay="1 ms", max_retry_delay="1 day")

    @pg_ruststream.task(retry_delay=2 * HOUR)
    def divide(connection):
        connection.execute("SELECT 1 / 0")

    @pg_ruststream.task(retry_delay=2 * HOUR, timeout=0.01)
    async def hang():
        await asyncio.Event().wait()

    @pg_ruststream.task(retry_delay=2 * HOUR)
    def ask(delay=None):
        raise pg_ruststream.Retry("later", delay=delay)

    work()
    for task in divide, hang, ask:
        task.enqueue(db.connection)
    ask.enqueue(db.connection, HOUR)
    db.until(lambda: db.tasks(HOURS_LEFT) == [2, 2, 2, 1])
    assert "22012" in db.failures("sqlstate")
    assert "in divide" in str(db.failures("detail"))


def test_an_ordered_queue_waits_for_a_failed_task(db, work):
    pg_ruststream.queue(ordered=True, max_retry_delay="1 day")
    finished = []

    @pg_ruststream.task(retry_delay=2 * HOUR)
    def post(n):
        if n == 1 and pg_ruststream.delivery().attempt == 1:
            raise ValueError("once")
        finished.append(n)

    for _ in range(2):
        work(concurrency=2)
    for n, key in enumerate("aaab", 1):
        post.using(partition_key=key).enqueue(db.connection, n)
    db.until(lambda: finished and db.tasks(HOURS_LEFT)[0] == 2)
    assert db.column("SELECT waiting FROM ruststream.stat_function") == [3]
    db.execute("SELECT ruststream.retry_now('ruststream_tasks.task')")
    db.until(lambda: len(finished) == 4)
    assert finished == [4, 1, 2, 3]


@pytest.mark.parametrize(
    "setting", [{"on_error": "discard"}, {"coalescing": True}, {"workers_per_key": 2}]
)
def test_an_ordered_queue_refuses_settings_that_break_its_order(setting):
    with patch.dict(definitions.queues):
        pg_ruststream.queue("first", ordered=True)
        pg_ruststream.queue("second", **setting)
        with pytest.raises(ValueError, match="first is ordered"):
            pg_ruststream.queue("first", **setting)
        with pytest.raises(ValueError, match="second is ordered"):
            pg_ruststream.queue("second", ordered=True)


@pytest.mark.long
@pytest.mark.parametrize(
    "backoff, attempt, hours",
    [("linear", 3, 3), ("exponential", 2, 2), ("exponential", 9, 3)],
)
def test_the_backoff_and_its_maximum_apply(db, work, url, backoff, attempt, hours):
    pg_ruststream.queue(backoff=backoff, max_retry_delay="3 h")
    task = pg_ruststream.task(retry_delay=HOUR)(lambda: 1 / 0)
    pg_ruststream.apply(url)
    task.enqueue(db.connection)
    db.execute(f"UPDATE ruststream_tasks.task SET attempt = {attempt}")
    work()
    db.until(lambda: db.tasks(HOURS_LEFT) == [hours])


@pytest.mark.long
@pytest.mark.parametrize(
    "on_error, expected", [("retry_after", [False, True]), ("dead_letter", [True])]
)
def test_a_task_knows_its_last_attempt(db, url, on_error, expected):
    pg_ruststream.queue(max_attempts=5, on_error=on_error)
    seen = []

    @pg_ruststream.task(max_attempts=2)
    def fail():
        seen.append(pg_ruststream.delivery().is_last_attempt)
        raise ValueError

    pg_ruststream.apply(url)
    fail.enqueue(db.connection)
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert seen == expected


@pytest.mark.long
@pytest.mark.parametrize("outcome", [pg_ruststream.DeadLetter, pg_ruststream.Retry])
def test_a_dead_task_keeps_the_cause_of_its_outcome(db, url, outcome):
    @pg_ruststream.task(max_attempts=1)
    def parse():
        try:
            int("many")
        except ValueError as error:
            raise outcome("no number") from error

    pg_ruststream.apply(url)
    parse.enqueue(db.connection)
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert db.tasks("headers ->> 'ruststream-reason'") == ["no number"]
    assert db.tasks("headers ->> 'ruststream-detail' ~ 'ValueError'") == [True]


def test_each_failure_says_what_has_failed_and_where(db, work, caplog):
    @pg_ruststream.task(name="charge", max_attempts=1)
    def charge():
        raise ValueError("declined\nby the bank")

    @pg_ruststream.task(name="mail", max_attempts=2)
    def mail():
        raise pg_ruststream.Retry("421", delay=0.001)

    work()
    charge.enqueue(db.connection)
    mail.enqueue(db.connection)
    db.until("sum(failed) = 3 FROM ruststream.stat_subscription")
    assert caplog.text.count("failed in attempt") == 3
    found = sorted(db.failures("concat_ws(' ', function, sqlstate, message)"))
    assert found == ["charge P0001 ValueError: declined"] + ["mail 00000 421"] * 2
    assert db.failures("detail ~ ('in ' || function)") == [True] * 3
    assert db.failures("worker") == [f"{socket.gethostname()}:{os.getpid()}"] * 3
    assert None not in db.failures("duration")
    assert "Traceback" not in db.why(1)


@pytest.mark.parametrize(
    "error, message",
    [
        (OSError("503\n" + "<p>busy</p>\n" * 1000), "OSError: 503"),
        (OSError("\n  no route"), "OSError: no route"),
        (pg_ruststream.Retry(), "the task raised Retry in its last attempt"),
    ],
)
def test_an_unusual_text_hides_neither_cause_nor_place(db, url, error, message):
    @pg_ruststream.task(max_attempts=1)
    def fetch():
        raise error

    pg_ruststream.apply(url)
    fetch.enqueue(db.connection)
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert db.failures("message") == [message]
    assert db.failures("detail ~ 'in fetch'") == [True]


@pytest.mark.parametrize("delay", ["30 s", -1, float("nan")])
def test_a_bad_retry_delay_is_refused(delay):
    with pytest.raises((TypeError, ValueError), match="retry_delay (takes|must)"):
        pg_ruststream.task(retry_delay=delay)(print)


def test_outcomes_refuse_arguments_of_the_wrong_type():
    for outcome in pg_ruststream.Retry, pg_ruststream.Discard, pg_ruststream.DeadLetter:
        assert str(outcome(ValueError("busy"))) == str(outcome(reason="busy")) == "busy"
        with pytest.raises(TypeError, match="is the reason"):
            outcome(60)
    for outcome in pg_ruststream.Retry, pg_ruststream.Snooze:
        for delay in "60", True:
            with pytest.raises(TypeError, match="seconds or a timedelta"):
                outcome(delay=delay)
    with pytest.raises(TypeError, match="seconds or a timedelta"):
        pg_ruststream.Snooze(None)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_the_headers_of_a_dead_task_quote_no_row(db, url, is_wrapped):
    db.connection.execute(
        "CREATE TABLE salary (iban text, amount int CHECK (amount > 0))"
    )
    db.connection.execute("INSERT INTO salary VALUES ('SECRET', 5)")

    @pg_ruststream.task(max_attempts=1)
    def cut():
        try:
            db.connection.execute("UPDATE salary SET amount = 0")
        except Exception as error:
            if is_wrapped:
                raise RuntimeError(f"no cut: {error!r}") from error
            raise

    pg_ruststream.apply(url)
    cut.enqueue(db.connection)
    pg_ruststream.run_pending(db.connection, raise_errors=False)
    assert db.tasks("headers ->> 'ruststream-detail' ~ 'CheckViolation'") == [True]
    assert db.tasks("headers::text ~ 'SECRET'") == [False]
    query = "SELECT detail ~ 'SECRET' FROM ruststream.failure"
    assert db.connection.execute(query).fetchall() == [(True,)]
