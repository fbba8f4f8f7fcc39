"""The worker's own connections, which no task can exhaust.

One is the dispatcher's.  In the extension, another waits for tasks.  In the plain
edition, the dispatcher polls instead, and the poller has sessions for SQL handlers.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from queue import SimpleQueue
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.sql import quote

from ..database.adapters import OPTIONS, Adapter, execute
from ..database.network import keep_alive
from ..execution.deliveries import READ_ONLY
from ..logs import ErrorLog

RETRY_DELAY = 0.5  # seconds after an error

UNREACHABLE = "waiting for the database"

# A locked row must not keep the dispatcher from extending the other leases.
_BEGIN = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = 50;"

# A wait must return before statement_timeout, or the server logs an error each time.
_LONGEST_WAIT = (
    "NULLIF(pg_catalog.current_setting('statement_timeout'), '0')::interval"
    " OPERATOR(pg_catalog./) 2"
)


class Session(Adapter):
    """A connection in autocommit mode, which opens again after it has broken."""

    def __init__(self, adapter: Adapter, errors: ErrorLog) -> None:
        self.adapter = adapter
        self.errors = errors
        self.current: Any = None
        self.opened_at = 0.0
        self.prefix = ""
        # The probe does not blame the worker for the time that the server takes.
        self.is_waiting = False
        self.answered_at = 0.0

    def copy(self) -> "Session":
        """Return a session for another thread."""
        return Session(self.adapter, self.errors)

    def log_error(self, subject: str, error: Exception) -> None:
        """Log an error that may last.  An outage is one subject for all sessions."""
        self.errors.add(UNREACHABLE if self.is_lost else subject, error)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Surround a wait for the server."""
        self.is_waiting = True
        try:
            yield
        finally:
            self.answered_at = time.monotonic()
            self.is_waiting = False

    @property
    def is_lost(self) -> bool:
        return self.current is None or self.current.closed

    @contextmanager
    def connection(self) -> Iterator[Any]:
        if self.is_lost:
            with self.waiting():
                self.current = self.adapter.connect(autocommit=True, **OPTIONS)
            self.opened_at = time.monotonic()
            keep_alive(self.current.fileno())
        try:
            yield self.current
        except psycopg.Error as error:
            # After a failover, only a new connection can reach the new primary.
            if error.sqlstate == READ_ONLY:
                self.close()
            raise

    @contextmanager
    def transaction(self, connection: Any = None) -> Iterator[None]:
        """Surround a transaction.  BEGIN is sent with its first statement, if any."""
        self.prefix = _BEGIN
        try:
            yield
            if not self.prefix:
                with self.waiting():
                    self.current.commit()
        finally:
            self.prefix = ""
            if not self.is_lost:
                if self.current.info.transaction_status != TransactionStatus.IDLE:
                    with self.waiting():
                        self.current.rollback()

    def execute(self, connection: Any, query: Any, values: Any = None) -> list[Any]:
        prefix, self.prefix = self.prefix, ""
        with self.waiting():
            return execute(connection, prefix + query, values)

    def run(self, *statements: str) -> list[Any]:
        """Run statements in one round trip, and return the rows of the last one."""
        with self.connection() as connection:
            return self.execute(connection, ";".join(statements))

    def wait(self, names: list[str], seconds: float) -> list[str]:
        """Return the subscriptions that have a due task, or none after the time."""
        duration = f"LEAST('{seconds} s', {_LONGEST_WAIT})"
        call = f"CALL ruststream.wait({quote(names)}::text[], {duration}, NULL)"
        return self.run(call)[0][0]

    def close(self) -> None:
        if self.current is not None:
            self.current.close()


class Waiter:
    """A thread that waits in the server on request, so that the dispatcher stays free."""

    def __init__(self, session: Session, answer: Callable[[list[str]], Any]) -> None:
        self.session = session
        self.answer = answer
        self.requests: SimpleQueue[tuple[list[str], float] | None] = SimpleQueue()
        self.is_stale = False  # The dispatcher has lost its server.
        self.is_closing = threading.Event()
        self.lock = threading.Lock()  # keeps a cancel request and a close apart
        self.thread = threading.Thread(target=self.serve, daemon=True)
        self.thread.start()

    def serve(self) -> None:
        while request := self.requests.get():
            self.answer(self.wait(*request))
        self.disconnect()

    def wait(self, names: list[str], seconds: float) -> list[str]:
        if self.is_stale:
            self.is_stale = False
            self.disconnect()
        try:
            # After an idle period, a claim checks that the server is still the primary.
            return self.session.wait(names, seconds) or names[:1]
        except psycopg.errors.QueryCanceled:  # by close, or by statement_timeout
            return names[:1]
        except Exception as error:
            self.session.log_error("cannot wait for tasks", error)
            self.is_closing.wait(RETRY_DELAY)
            return names

    def disconnect(self) -> None:
        with self.lock:
            self.session.close()

    def close(self) -> None:
        """End the thread, unless the server does not answer."""
        self.is_closing.set()
        self.requests.put(None)
        # The server ignores a cancel request that overtakes its statement.
        for _ in range(5):
            with self.lock, suppress(psycopg.Error):
                if not self.session.is_lost:
                    self.session.current.cancel_safe(timeout=1)
            self.thread.join(0.1)
