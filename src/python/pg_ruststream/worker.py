"""The worker: threads that deliver tasks, and a thread that extends their leases.

A thread that finds no task queues up for the turn to wait, so only one connection waits.
"""

import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psycopg

from . import definitions, deliveries
from .adapters import Adapter, Pooled, adapt, is_sqlalchemy
from .deliveries import LEASE_LOST, Runner, Subscription, log, sqlstate
from .tasks import Delivery, Handler

_POLL_DELAY = 0.1  # seconds
_READ_ONLY = "25006"


@dataclass
class _Held:
    """The state of a leased row.  The times are those of time.monotonic."""

    subscription: Subscription
    thread: threading.Thread
    extend_at: float
    deadline: float = float("inf")
    connection: Any = None


class Worker(Runner):
    """Runs up to `concurrency` tasks at a time, of all queues or of the named ones.

    The database is a URL, an Engine of SQLAlchemy, or an Adapter.
    """

    def __init__(
        self,
        database: Any = "",
        *,
        concurrency: int = 1,
        queues: Iterable[str] | None = None,
    ) -> None:
        if concurrency < 1:
            raise ValueError("concurrency must be positive")
        if isinstance(database, psycopg.Connection):
            raise TypeError("a worker needs several connections, so pass a URL")
        if is_sqlalchemy(database) and not hasattr(database, "pool"):
            raise TypeError("a worker needs several connections, so pass an Engine")
        if isinstance(database, str):
            # A pool would hide the reason why it cannot connect.
            psycopg.connect(database).close()
            # A thread that has timed out keeps its connection, so the pool has no limit.
            database = Pooled(database, size=10_000)
        super().__init__(adapt(database))
        self.concurrency = concurrency
        self.queues = queues
        self.subscriptions: list[Subscription] = []
        self.is_plain = False
        self.is_stopping = False
        self.has_stopped = threading.Event()
        self.turn = threading.Lock()
        self.threads: set[threading.Thread] = set()
        self.held: dict[Delivery, _Held] = {}
        self.suspects: set[Delivery] = set()
        self.skipped_until: dict[str, float] = {}
        self.claimed_at: dict[str, float] = {}

    def run(self) -> None:
        """Work until stop is called, or until the process gets SIGTERM or SIGINT.

        The first signal lets the running tasks finish.  The second ends the process.
        """
        previous = {}
        if threading.current_thread() is threading.main_thread():
            for number in signal.SIGTERM, signal.SIGINT:
                previous[number] = signal.signal(number, self.on_signal)
        try:
            self.start()
            while self.threads and not self.is_stopping:
                time.sleep(_POLL_DELAY)
            log.info("finishing the running tasks")
            while self.threads:
                time.sleep(_POLL_DELAY / 10)
        finally:
            self.has_stopped.set()
            self.adapter.close()
            for number, action in previous.items():
                signal.signal(number, action)

    def stop(self) -> None:
        """Let run return as soon as the running tasks have finished."""
        self.is_stopping = True

    def on_signal(self, number: int, frame: object) -> None:
        if self.is_stopping:
            os._exit(128 + number)
        self.stop()

    def start(self) -> None:
        self.subscriptions = deliveries.load(self.adapter, self.queues)
        with self.borrowing(self.adapter) as connection:
            query = "SELECT to_regclass('ruststream_internal.memo') IS NOT NULL"
            [(self.is_plain,)] = self.adapter.execute(connection, query)
        if not self.subscriptions and not self.is_plain:
            raise LookupError("no imported module defines a task")
        log.info("serving %s", ", ".join(s.name for s in self.subscriptions))
        threading.Thread(target=self.keep_leases, daemon=True).start()
        if self.is_plain:
            self.spawn(self.work_in_server)
            self.spawn(self.run_schedules)
        for _ in range(self.concurrency):
            self.spawn(self.work)

    def spawn(self, function: Callable[[], None]) -> None:
        """Start a thread that repeats a function until the worker stops."""

        def repeat() -> None:
            try:
                while self.is_wanted():
                    with _surviving():
                        function()
            finally:
                self.threads.discard(thread)

        thread = threading.Thread(target=repeat, daemon=True)
        self.threads.add(thread)
        thread.start()

    def is_wanted(self) -> bool:
        return not self.is_stopping and threading.current_thread() in self.threads

    def work_in_server(self) -> None:
        """Serve the SQL handlers of the plain edition."""
        with self.borrowing(self.adapter) as connection:
            self.adapter.execute(
                connection, "CALL ruststream.work('0.5 s', schedules => false)"
            )

    def run_schedules(self) -> None:
        """Run the due schedules of the plain edition, so that a slow one stops no queue."""
        with self.borrowing(self.adapter) as connection:
            self.adapter.execute(
                connection, "CALL ruststream.work('0 s', schedules => true)"
            )
        # Wait without a connection, because the pool may be small.
        time.sleep(2 * _POLL_DELAY)

    def work(self) -> None:
        """Wait for a task, and then deliver tasks until none is due."""
        has_turn = self.turn.acquire()

        def pass_turn() -> None:
            nonlocal has_turn
            if has_turn:
                has_turn = False
                self.turn.release()

        try:
            while self.is_wanted():
                if not self.deliver_round(pass_turn):
                    if not has_turn:
                        return
                    self.wait()
        finally:
            pass_turn()

    def deliver_round(self, on_claim: Callable[[], None]) -> bool:
        """Give each subscription one claim.  Return true if any had a task."""
        found = False
        for subscription in self.subscriptions:
            while self.suspects and self.is_wanted():
                time.sleep(_POLL_DELAY)
            if time.monotonic() < self.skipped_until.get(subscription.name, 0):
                continue
            try:
                if self.is_wanted() and self.step(subscription, on_claim):
                    self.claimed_at[subscription.name] = time.monotonic()
                    found = True
            except Exception as error:
                # One broken subscription must not delay the others.
                log.error("cannot serve %s: %r", subscription.name, error)
                self.skipped_until[subscription.name] = (
                    time.monotonic() + 5 * _POLL_DELAY
                )
        return found

    def poll_delay(self) -> float:
        """Return the seconds between two rounds.

        They are fewer while a rate limit may hold tasks back, because unused slots are lost.
        """
        delay = _POLL_DELAY
        for each in self.subscriptions:
            idle = time.monotonic() - self.claimed_at.get(each.name, float("-inf"))
            if each.slot and idle < 10:
                delay = min(delay, max(each.slot / 20, _POLL_DELAY / 20))
        return delay

    def wait(self) -> None:
        """Return when a task may be due."""
        name = self.subscriptions[0].name if self.subscriptions else ""
        # The plain edition can only poll, and work_in_server occupies a connection already.
        if self.is_plain or time.monotonic() < self.skipped_until.get(name, 0):
            time.sleep(self.poll_delay())
            return
        timeout = 5 * _POLL_DELAY if len(self.subscriptions) == 1 else self.poll_delay()
        with self.borrowing(self.adapter) as connection:
            self.adapter.execute(
                connection,
                "CALL ruststream.wait(%s, %s)",
                [name, f"{timeout} s"],
            )

    @contextmanager
    def borrowing(self, adapter: Adapter) -> Iterator[Any]:
        with adapter.connection() as connection:
            try:
                yield connection
            except Exception as error:
                # After a failover, only a new connection can reach the new primary.
                if sqlstate(error) == _READ_ONLY:
                    connection.pgconn.finish()
                raise

    @contextmanager
    def holding(
        self, subscription: Subscription, claimed: list[Delivery]
    ) -> Iterator[None]:
        thread = threading.current_thread()
        for each in claimed:
            self.held[each] = _Held(subscription, thread, _next_extension(subscription))
            # An expired lease suggests a crash.  Claim nothing during such a last attempt,
            # or the task could take the same neighbours with it each time.
            has_crashed = each.row.get(subscription.lease_column or "")
            if has_crashed and each.attempt == subscription.limit(each):
                self.suspects.add(each)
        try:
            yield
        finally:
            for each in claimed:
                del self.held[each]
                self.suspects.discard(each)

    @contextmanager
    def timing(self, handler: Handler, connection: Any) -> Iterator[None]:
        # A thread that hangs never reaches the other rows of its batch.
        thread = threading.current_thread()
        candidates = self.held.copy().values() if handler.timeout else []
        states = [held for held in candidates if held.thread is thread]
        for held in states:
            held.connection = connection
            held.deadline = time.monotonic() + (handler.timeout or 0)
        try:
            yield
        finally:
            for held in states:
                held.deadline = float("inf")

    def keep_leases(self) -> None:
        """Extend the leases, and enforce the timeouts."""
        while not self.has_stopped.is_set():
            # Keep the connection, because the handlers may exhaust a pool.
            with _surviving(), self.borrowing(self.adapter) as connection:
                while not self.has_stopped.wait(_POLL_DELAY):
                    for delivery, held in self.held.copy().items():
                        now = time.monotonic()
                        if now >= held.deadline:
                            self.time_out(connection, delivery, held)
                        elif now >= held.extend_at:
                            self.extend(connection, delivery, held)

    def extend(self, connection: Any, delivery: Delivery, held: _Held) -> None:
        with delivery.lock:
            if not delivery.is_open:
                return
            try:
                # The handler may have locked its row, which then needs no lease.
                [(delivery.lease,)] = self.adapter.execute(
                    connection,
                    "SET LOCAL lock_timeout = 20; SELECT ruststream.extend(%s, %s, %s)",
                    [delivery.subscription, delivery.id, delivery.lease],
                )
            except psycopg.Error as error:
                if connection.closed or sqlstate(error) == _READ_ONLY:
                    raise
                if sqlstate(error) not in (LEASE_LOST, "55P03"):
                    log.error("cannot extend the lease of %s: %s", delivery.id, error)
            held.extend_at = _next_extension(held.subscription)

    def time_out(self, connection: Any, delivery: Delivery, held: _Held) -> None:
        """Fail a delivery whose function still runs.

        Python cannot end a thread.  So end its transaction, and start another thread.
        """
        with delivery.lock:
            if not delivery.is_open:
                return
            delivery.is_open = False
            if held.connection:
                _disconnect(held.connection)
        self.suspects.discard(delivery)
        if held.thread in self.threads:
            self.spawn(self.work)
            self.threads.discard(held.thread)
        error = TimeoutError("the handler has exceeded its timeout")
        self.fail(self.adapter, connection, held.subscription, delivery, error)


def _next_extension(subscription: Subscription) -> float:
    return time.monotonic() + (subscription.lease or 0) / 3


def _disconnect(connection: psycopg.Connection[Any]) -> None:
    """End the session of a connection that another thread uses."""
    with suppress(psycopg.Error):
        connection.cancel_safe(timeout=2)
    with suppress(psycopg.Error, OSError):
        with socket.socket(fileno=os.dup(connection.fileno())) as duplicate:
            duplicate.shutdown(socket.SHUT_RDWR)


@contextmanager
def _surviving() -> Iterator[None]:
    """Log an error, such as a lost connection, and pause before the next try."""
    try:
        yield
    except Exception as error:
        log.error("%s: %s", type(error).__name__, error)
        time.sleep(5 * _POLL_DELAY)
