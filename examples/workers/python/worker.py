"""A worker for ruststream.  Copy this file, and write your handlers as in reports.py."""

import json
import logging
import os
import signal
import threading
import time
from contextlib import ExitStack
from typing import Any, Callable, NamedTuple, Optional

import psycopg
from psycopg.errors import DeadlockDetected, SerializationFailure


class Task(NamedTuple):
    id: str
    attempt: int
    payload: Any
    lease: Optional[str] = None


class Outcome(Exception):
    """Raise it to undo the handler's writes: retry, retry_after, discard or dead_letter."""

    def __init__(self, action: str, delay=None, reason=None):
        super().__init__(action, delay, reason)


# A handler writes through the connection, so that its writes and the end of the task are one commit.
# If it raises an exception, its writes are undone, and the subscription's on_error decides what follows.
Handler = Callable[[psycopg.Connection, Task], None]

WAIT = "CALL ruststream.wait(%s, '1 s')"
# Each query below needs one round trip, and sets a savepoint for the next task.
CLAIM = """SELECT id, attempt, payload::text, lease FROM ruststream.claim(%s, %s);
    SAVEPOINT t"""
SETTLE = "SELECT ruststream.settle(%s, %s, {}, %s); SAVEPOINT t"
ACK = SETTLE.format("ruststream.ack()")
ANSWER = "ROLLBACK TO t; " + SETTLE.format("ROW(%s, %s, %s)")
FAIL = "ROLLBACK TO t; " + SETTLE.format("ruststream.failed(%s, %s)")
TRANSIENT = (DeadlockDetected, SerializationFailure)


def run(subscription: str, handle: Handler, parallel=4, per_commit=20) -> None:
    """Handle tasks until SIGTERM or SIGINT.  Running tasks are finished first."""
    logging.basicConfig(level=logging.INFO)
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())
    args = (subscription, handle, per_commit, stopping, threading.Lock())
    threads = [threading.Thread(target=work, args=args) for _ in range(parallel)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def connect() -> psycopg.Connection:
    """Connect without prepared statements, which many connection poolers do not support."""
    url = os.environ.get("DATABASE_URL", "")
    return psycopg.connect(url, autocommit=True, prepare_threshold=None)


def work(subscription: str, handle: Handler, per_commit: int, stopping, idle) -> None:
    """Handle one task at a time.  After a lost connection, connect again."""
    # Only one idle connection waits in the server, so that a new task does not wake all of them.
    waiting = ExitStack()

    def start(connection, task):
        waiting.close()
        handle(connection, task)

    while not stopping.is_set():
        try:
            with connect() as connection, waiting:
                limit = count = 1
                while not stopping.is_set():
                    if was_idle := count == 0:
                        connection.execute(WAIT, [subscription])
                    started = time.perf_counter()
                    count = deliver(connection, subscription, start, limit)
                    if count == 0:
                        if not was_idle:
                            waiting.enter_context(idle)
                        continue
                    waiting.close()
                    # Quick tasks share a commit, so claim enough for about 50 ms.
                    seconds = (time.perf_counter() - started) / count
                    limit = max(1, min(per_commit, int(0.05 / seconds)))
        except psycopg.Error as error:
            logging.warning("rolled back, and trying again: %s", error)
            stopping.wait(1)


def deliver(connection, subscription: str, handle: Handler, limit: int, tries=1) -> int:
    """Handle at most `limit` tasks in one transaction.  Return their number."""
    try:
        with connection.transaction(), psycopg.ClientCursor(connection) as cursor:
            rows = cursor.execute(CLAIM, [subscription, limit]).fetchall()
            for task in map(Task._make, rows):
                key = (subscription, task.id)
                try:
                    try:
                        # Decode here, so that a decoding error fails only this task.
                        payload = json.loads(task.payload or "null")
                        handle(connection, task._replace(payload=payload))
                        cursor.execute(ACK, [*key, task.lease])
                    except Outcome as outcome:
                        cursor.execute(ANSWER, [*key, *outcome.args, task.lease])
                except BaseException as error:
                    if isinstance(error, TRANSIENT) and tries < 10:
                        raise
                    logging.exception("task %s of %s failed", task.id, subscription)
                    sqlstate = getattr(error, "sqlstate", None)
                    cursor.execute(FAIL, [*key, repr(error), sqlstate, task.lease])
        return len(rows)
    except TRANSIENT:  # only a new transaction can repair these
        if tries == 10:
            raise
    return deliver(connection, subscription, handle, 1, tries + 1)
