"""A task whose row refuses its lease fails alone."""

import pytest

import pg_ruststream

pytestmark = [pytest.mark.long, pytest.mark.both_editions]


def test_the_other_tasks_run(db, url: str, work) -> None:
    starts: list[int] = []

    @pg_ruststream.task(retry_delay=0.05)
    def note(number: int) -> None:
        starts.append(number)

    pg_ruststream.apply(url)
    for number in range(1, 5):
        note.enqueue(db.connection, number)
    db.execute(
        "ALTER TABLE ruststream_tasks.task"
        " ADD CONSTRAINT even CHECK (id % 2 = 0) NOT VALID"
    )
    work(concurrency=2)
    db.until(lambda: db.tasks("outcome") == [None, "completed"] * 2)
    assert sorted(starts) == [2, 4]
    assert set(db.failures("id || ':' || sqlstate")) == {"1:23514", "3:23514"}
    db.until(lambda: "Task 3 cannot be claimed" in db.why(3))

    db.execute("ALTER TABLE ruststream_tasks.task DROP CONSTRAINT even")
    db.until(lambda: db.tasks("outcome") == ["completed"] * 4)
    assert sorted(starts) == [1, 2, 3, 4]
