"""A task that clears its own lease fails that attempt."""

import threading

import pytest

import pg_ruststream

SET_LEASE = "UPDATE ruststream_tasks.task SET locked_until = {} WHERE id = 1"
PAST = "now() - interval '1 s'"

pytestmark = pytest.mark.long


@pytest.mark.both_editions
@pytest.mark.parametrize(
    "lease, ending",
    [("NULL", "returns"), ("NULL", "raises"), (PAST, "returns"), ("NULL", "waits")],
)
def test_the_attempt_fails_with_a_backoff(db, work, lease: str, ending: str) -> None:
    starts: list[int] = []
    may_return = threading.Event()

    @pg_ruststream.task(max_attempts=2, retry_delay=3600)
    def clear(number: int) -> None:
        starts.append(number)
        if number == 2:
            return
        db.execute(SET_LEASE.format(lease))
        if ending == "raises":
            raise ValueError("no")
        if ending == "waits":
            may_return.wait()

    work(concurrency=4)
    for number in 1, 2:
        clear.enqueue(db.connection, number)
    try:
        db.until(lambda: db.tasks("outcome") == [None, "completed"] and db.failures())
        assert db.tasks("retry_after > now()") == [True, False]
        assert "lease was cleared" in db.failures()[0]
    finally:
        may_return.set()
    db.execute("UPDATE ruststream_tasks.task SET retry_after = now() WHERE id = 1")
    db.until(lambda: db.tasks("outcome") == ["dead", "completed"])
    assert (sorted(starts), db.failures("attempt")) == ([1, 1, 2], [1, 2])


@pytest.mark.both_editions
def test_a_task_keeps_its_own_limit(db, work) -> None:
    starts: list[None] = []

    @pg_ruststream.task(max_attempts=1)
    def clear() -> None:
        starts.append(None)
        db.execute(SET_LEASE.format("NULL"))

    @pg_ruststream.task(max_attempts=5)
    def raise_the_limit_of_the_queue() -> None:
        pass

    work()
    clear.enqueue(db.connection)
    db.until(lambda: db.tasks("outcome") == ["dead"])
    assert (len(starts), db.failures("attempt")) == (1, [1])
    assert "lease was cleared" in db.failures()[0]


@pytest.mark.both_editions
def test_an_atomic_task_starts_max_attempts_times(db, stack, work) -> None:
    starts: list[None] = []

    def clear() -> None:
        starts.append(None)
        db.execute(SET_LEASE.format("NULL"))

    insert = stack.inserter(clear, max_attempts=3, retry_delay=0.001)
    work(stack.database(), concurrency=4)
    insert.enqueue(db.connection, 1)
    db.until(lambda: db.tasks("outcome") == ["dead"])
    assert (len(starts), db.done()) == (3, [])


@pytest.mark.both_editions
def test_an_overtaken_attempt_stops_a_start_above_the_limit(db, work) -> None:
    starts: list[None] = []

    @pg_ruststream.task(max_attempts=2)
    def clear() -> None:
        # Another process claims the last attempt, which also clears its lease.
        starts.append(None)
        db.execute(SET_LEASE.format("now() + '1 h', attempt = attempt + 1"))

    work()
    clear.enqueue(db.connection)
    db.until(db.failures)
    db.execute(SET_LEASE.format("NULL"))
    db.until(lambda: db.tasks("outcome") == ["dead"])
    assert len(starts) == 1
