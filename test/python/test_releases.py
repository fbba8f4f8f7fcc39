"""Workers of an older release of the application, which lack a function or expect other settings."""

import time

import pytest

import pg_ruststream
from pg_ruststream.api.definitions import TABLE
from pg_ruststream.execution import results, unknown
from pg_ruststream.worker import leases

ADDED = pg_ruststream.Task(function=print, name="shop.added")


def test_an_unknown_task_keeps_its_attempt_and_its_place(db, work, caplog):
    pg_ruststream.queue(on_error="retry")
    ran = []
    known = pg_ruststream.task(name="known")(lambda n: ran.append(n))
    work()
    ADDED.using(partition_key="a").enqueue(db.connection)
    known.using(partition_key="a").enqueue(db.connection, "behind")
    known.using(partition_key="b").enqueue(db.connection, "other")
    db.until(lambda: ran and "shop.added" in caplog.text)
    db.until(f"(SELECT explanation ~ 'shop.added' FROM ruststream.why('{TABLE}', '1'))")

    @pg_ruststream.task(name="shop.added", max_attempts=1)
    def added():
        ran.append(pg_ruststream.delivery().attempt)

    db.until(lambda: len(ran) == 3)
    assert ran == ["other", 1, "behind"]
    assert db.failures() == []


@pytest.mark.long
def test_a_released_task_is_not_running_until_its_next_claim(db, url):
    def states():
        return [
            *db.column("SELECT running FROM ruststream.status"),
            *db.column("SELECT running FROM ruststream.stat_function"),
            *db.column(f"SELECT cause FROM ruststream.why('{TABLE}', '1')"),
            *db.column(f"SELECT status FROM ({results.READ % 1}) AS r"),
        ]

    pg_ruststream.queue()
    pg_ruststream.apply(url)
    ADDED.enqueue(db.connection)
    db.execute(f"UPDATE {TABLE} SET payload['result'] = '1'")
    claim = "SELECT lease FROM ruststream.claim('default')"
    db.execute("SELECT ruststream.release('default', '1', %s, '1 h')", db.column(claim))
    assert states() == [0, 0, "released", "READY"]
    db.execute(f"UPDATE {TABLE} SET locked_until = now()")
    db.until(lambda: db.column(claim))
    assert states() == [1, 1, "leased", "RUNNING"]


@pytest.mark.long
def test_the_hour_begins_when_a_task_is_first_due(db, work, url):
    pg_ruststream.queue(retry_delay="1 ms", max_attempts=3)
    pg_ruststream.apply(url)
    ADDED.enqueue_many(db.connection, [(), ()])
    db.execute(
        f"UPDATE {TABLE} SET published_at = now() - interval '1 day',"
        " retry_after = now() - id * interval '31 min'"
    )
    work()
    db.until(lambda: db.tasks("outcome") == [None, "dead"])
    db.until(lambda: db.tasks("id", "headers ? 'ruststream-released'") == [1])
    assert set(db.failures("id")) == {"2"}


def test_many_unknown_tasks_return_slowly(monkeypatch):
    monkeypatch.setattr(unknown.time, "monotonic", lambda: 1)
    pace = unknown.Pace()
    delays = [pace.next_delay(0, 1, None) for _ in range(1000)]
    assert 0.25 <= delays[0] <= 1 and round(delays[-1]) == 20


@pytest.mark.parametrize("seconds", [0.001, 0.1, 20])
@pytest.mark.parametrize("cause", ["latency", "other queues", "rate limit"])
def test_returning_tasks_leave_time_for_the_others(monkeypatch, cause, seconds):
    now = 1
    monkeypatch.setattr(unknown.time, "monotonic", lambda: now)
    pace, due_at = unknown.Pace(), [0] * 100
    rate_interval = seconds if cause == "rate limit" else None
    for _ in range(2 * len(due_at)):
        due = [index for index, at in enumerate(due_at) if at <= now]
        if not due:
            return  # This claim gets the task behind the backlog.
        now += seconds
        claimed_at = now - seconds if cause == "latency" else now
        due_at[due[0]] = now + pace.next_delay(0, claimed_at, rate_interval)
        if rate_interval:
            pace.note_progress()  # Known tasks that finish do not hide this cost.
    pytest.fail("the worker claims only unknown tasks")


def test_idle_time_does_not_delay_an_unknown_task(monkeypatch):
    monkeypatch.setattr(unknown.time, "monotonic", lambda: now)
    pace = unknown.Pace()
    for now in 100, 200:
        assert pace.next_delay(0, now, None) <= 1
        pace.note_progress()


@pytest.mark.long
@pytest.mark.parametrize("behind", ["the same key", "a later time", "a due task"])
def test_a_rate_limit_lengthens_a_delay_only_for_a_backlog(
    db, work, url, monkeypatch, behind
):
    delays = []

    class IdlePace(unknown.Pace):
        def __init__(self):
            super().__init__()
            self.released_at, self.has_progressed = time.monotonic() - 30, False

        def next_delay(self, *arguments):
            delays.append(super().next_delay(*arguments))
            return delays[-1]

    monkeypatch.setattr(unknown, "Pace", IdlePace)
    pg_ruststream.queue(rate_limit=100)
    pg_ruststream.apply(url)
    for key in "a", "a" if behind == "the same key" else "b":
        ADDED.using(partition_key=key).enqueue(db.connection)
    if behind == "a later time":
        db.execute(f"UPDATE {TABLE} SET retry_after = now() + '1 h' WHERE id = 2")
    work()
    db.until(lambda: delays)
    assert (delays[0] > 60) == (behind == "a due task")


@pytest.mark.long
def test_a_known_task_gets_past_unknown_ones_on_a_slow_network(db, work, monkeypatch):
    def slow_release(*arguments, release=leases.release):
        time.sleep(0.05)
        return release(*arguments)

    monkeypatch.setattr(leases, "release", slow_release)
    monkeypatch.setattr(unknown, "_MAX_DELAY", 0)  # So a small backlog suffices.
    known = pg_ruststream.task(lambda: None)
    work()
    ADDED.enqueue_many(db.connection, [()] * 10)
    known.enqueue(db.connection)
    db.until(lambda: db.tasks("outcome") == [None] * 10 + ["completed"])


@pytest.mark.long
def test_a_lowered_limit_only_causes_a_warning(db, url, caplog):
    task = pg_ruststream.task(max_attempts=5)(lambda: None)
    pg_ruststream.apply(url)
    db.execute("SELECT ruststream.alter_subscription('default', max_attempts => 2)")
    task.enqueue(db.connection)
    assert pg_ruststream.run_pending(db.connection) == 1
    assert "allows only 2 attempts" in caplog.text


@pytest.mark.long
def test_a_running_worker_extends_a_shortened_lease_in_time(db, work):
    @pg_ruststream.task
    def slow():
        for _ in range(2):
            old = db.tasks("locked_until")
            db.until(lambda: db.tasks("locked_until") != old)

    pg_ruststream.queue(lease="1 h")
    work()
    db.until("count(*) > 0 FROM ruststream.external_workers")
    db.execute("SELECT ruststream.alter_subscription('default', lease => '2 s')")
    slow.enqueue(db.connection)
    db.until(lambda: db.tasks("outcome") == ["completed"])


@pytest.mark.long
def test_a_raised_limit_gives_a_task_no_further_attempt(db, work):
    pg_ruststream.queue(retry_delay="1 ms")
    once = pg_ruststream.task(max_attempts=1)(lambda: 1 / 0)
    work()
    db.until("count(*) > 0 FROM ruststream.external_workers")
    db.execute("SELECT ruststream.alter_subscription('default', max_attempts => 10)")
    once.enqueue(db.connection)
    db.until(db.dead)
    assert db.failures("attempt") == [1]
