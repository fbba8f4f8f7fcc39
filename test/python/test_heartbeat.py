"""A worker reports itself to ruststream.external_workers."""

import os
import socket
import threading

import pytest

import pg_ruststream

LIST = """SELECT concat_ws(' ', subscription, host, pid, slots, free_slots, tasks)
    FROM ruststream.external_workers ORDER BY 1"""


def test_a_worker_reports_all_its_queues_and_signs_off(db, url, monkeypatch):
    monkeypatch.setattr("pg_ruststream.worker.heartbeat.INTERVAL", 0.05)
    may_end = threading.Event()
    slow = pg_ruststream.task(name="slow", queue="a")(lambda: may_end.wait() and None)
    pg_ruststream.task(name="other", queue="b")(lambda: None)
    pg_ruststream.apply(url)
    slow.enqueue(db.connection)
    worker = pg_ruststream.Worker(url, concurrency=1)
    thread = threading.Thread(target=worker.run, daemon=True)
    thread.start()
    me = f"{socket.gethostname()} {os.getpid()}"
    try:
        db.until(lambda: db.column(LIST) == [f"a {me} 1 0 {{1}}", f"b {me} 1 0 {{}}"])
    finally:
        may_end.set()
        worker.stop()
        thread.join()
    # Unlike an expired row, a deleted one also leaves this function.
    db.until("NOT EXISTS (SELECT FROM ruststream_internal.heartbeats())")


@pytest.mark.long
def test_a_failing_heartbeat_stops_no_task(db, work, monkeypatch, caplog):
    monkeypatch.setattr("pg_ruststream.worker.heartbeat.INTERVAL", 0)
    monkeypatch.setattr("socket.gethostname", lambda: "x" * 256)
    ran = []
    task = pg_ruststream.task(name="quick")(lambda: ran.append(1))
    work()
    db.until(lambda: "cannot send a heartbeat" in caplog.text)
    task.enqueue(db.connection)
    db.until(lambda: ran)
    assert db.failures() == []
