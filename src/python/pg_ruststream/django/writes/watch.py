"""Follow the transactions of one attempt, and report whether it has committed a write.

The worker can kill a task at any time.  So the watch reports a write before the statement
that may commit it, and takes the report back if nothing was committed.  A commit without
an answer therefore counts as a write.

A thread can outlive a task that the worker has stopped.  So the watch of such a task
continues, and refuses to commit once the worker has decided about the retry.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import psycopg
from django.db import OperationalError
from psycopg.pq import TransactionStatus

from ...api.running import Delivery, current
from ...database.adapters import command, sqlstate
from .statements import Kind, Statement

_ANSWER_WAIT = 1  # seconds for the running statement of a stopped task

#: Says whether a statement may have written, if its error does not prove a rollback.
Doubt = Callable[[BaseException], bool]


class Watched(Protocol):
    """The part of an attempt that its watch needs."""

    delivery: Delivery
    connection: Any  # of the transaction that commits only with the ack, or None
    is_stopped: bool
    is_sealed: bool

    def note_writes(self, has_written: bool) -> None: ...


@dataclass
class Effect:
    """The caller clears has_written if a statement turns out to have written nothing."""

    has_written: bool = True


class Watch:
    """The writes of one attempt.  All threads of the task share this object."""

    def __init__(self, attempt: Watched, is_alone: bool) -> None:
        self.attempt = attempt
        self.is_alone = is_alone  # The task has the process to itself.
        self.has_returned = False  # the handler
        self.pid = os.getpid()
        self.sessions: dict[Any, Session] = {}  # by the driver's connection
        self.lock = threading.Condition()
        self.commits = 0  # that have happened, or are under way
        self.is_over = False  # The answer is certain, or no longer matters.

    def count(self, change: int) -> None:
        """Add a commit that is about to happen, or subtract one that has not happened."""
        with self.lock:
            if self.is_over:
                return
            had_written = self.commits > 0
            self.commits += change
            if had_written != (self.commits > 0):
                self.attempt.delivery.is_last_attempt = not had_written
                self.attempt.note_writes(not had_written)
            self.lock.notify_all()

    def confirm(self) -> None:
        """Note a commit for good.  Later statements need no attention."""
        with self.lock:
            self.count(+1)
            self.is_over = not self.attempt.is_sealed

    def await_answers(self) -> None:
        """Wait briefly for the statements that a cancelled coroutine has left in threads."""
        with self.lock:
            self.lock.wait_for(lambda: self.is_over or not self.commits, _ANSWER_WAIT)

    def forget_orphans(self) -> None:
        """Drop the sessions of finished threads, whose connections would stay open."""
        for inner, session in list(self.sessions.items()):
            if not session.thread.is_alive() and not session.has_pending:
                self.sessions.pop(inner, None)


class Session:
    """The transaction of one connection.  Only one thread uses it at a time."""

    def __init__(self, watch: Watch, wrapper: Any, is_in_test: bool = False) -> None:
        self.watch = watch
        self.wrapper = wrapper
        self.inner = wrapper.connection
        self.thread = threading.current_thread()
        self.is_postgresql = isinstance(self.inner, psycopg.Connection)
        # A test's transaction never commits.  The task's outermost savepoint then stands
        # for a transaction, so that the test sees the same retries as a worker.
        self.is_in_test = is_in_test
        self.has_pending = False  # uncommitted writes
        self.was_open = False  # The server had a transaction in the last catch_up.
        self.savepoints: list[tuple[str, bool]] = []  # each with its has_pending
        # The transaction may have an id, although it has no pending write.
        self.may_have_id = is_in_test

    def forget_transaction(self) -> None:
        self.has_pending, self.may_have_id = False, self.is_in_test
        self.savepoints.clear()
        self.was_open = False

    def is_idle(self) -> bool:
        """Return true if the connection is open, and its next statement commits by itself."""
        if self.is_in_test:
            return not self.savepoints
        if self.is_postgresql:
            # Without autocommit, psycopg sends BEGIN only with the first statement.
            has_ended = self.inner.pgconn.transaction_status == TransactionStatus.IDLE
            return has_ended and self.inner.autocommit
        return self.wrapper.connection is self.inner and self.wrapper.autocommit

    def catch_up(self) -> None:
        """Notice a transaction that has ended without us.  It may have committed."""
        has_ended = self.is_idle()
        if self.is_postgresql:
            is_open = self.inner.pgconn.transaction_status != TransactionStatus.IDLE
            has_ended |= self.was_open and not is_open
            self.was_open = is_open
        if has_ended:
            if self.has_pending:
                self.watch.confirm()
            self.forget_transaction()

    def was_refused(self, error: BaseException) -> bool:
        """Return true if it is certain that a statement with this error has no effect."""
        if not self.is_postgresql:
            return isinstance(error, Exception) and self.wrapper.is_usable()
        pgconn = self.inner.pgconn
        unanswered = TransactionStatus.ACTIVE, TransactionStatus.UNKNOWN
        if pgconn.transaction_status in unanswered:
            return False
        if sqlstate(error):
            # The worker disconnects a stopped task as soon as the answer has arrived.
            return self.watch.attempt.is_stopped or self.is_alive()
        # When a timeout interrupts psycopg, it cancels the query, and hides the answer.
        return isinstance(error, Exception) or bool(pgconn.error_message)

    def is_alive(self) -> bool:
        """Ask the server, because a pooler may report its loss first and disconnect later."""
        with suppress(psycopg.Error):
            command(self.inner, "")
            return True
        return False

    def writing(
        self, is_divisible: bool = False, doubt: Doubt | None = None
    ) -> AbstractContextManager[Effect]:
        """Surround a statement that may write.  A divisible one can fail after a commit."""
        if self.is_idle():
            return self._committing(is_divisible, doubt)
        return self._in_transaction(is_divisible)

    def committing(self) -> AbstractContextManager[Any]:
        """Surround a COMMIT."""
        has_pending = self.has_pending
        self.forget_transaction()
        if self.is_postgresql:  # A failed or lost transaction cannot commit.
            status = self.inner.pgconn.transaction_status
            has_pending &= status in (TransactionStatus.INTRANS, TransactionStatus.IDLE)
        return self._committing(is_divisible=False) if has_pending else nullcontext()

    @contextmanager
    def _committing(
        self, is_divisible: bool, doubt: Doubt | None = None
    ) -> Iterator[Effect]:
        effect = Effect()
        try:
            self.watch.count(+1)
            if self.watch.attempt.is_sealed:
                # After an error of this class, Django rolls an atomic block back.
                raise OperationalError("the task has already ended")
            yield effect
        except BaseException as error:
            if not is_divisible:
                is_unsure = not self.was_refused(error)
                effect.has_written = is_unsure and (doubt is None or doubt(error))
            raise
        finally:
            if effect.has_written:
                self.watch.confirm()
            else:
                self.watch.count(-1)

    @contextmanager
    def _in_transaction(self, is_divisible: bool) -> Iterator[Effect]:
        effect = Effect()
        self.has_pending |= is_divisible
        yield effect
        self.has_pending |= effect.has_written
        self.catch_up()

    def follow(self, statement: Statement) -> AbstractContextManager[Any]:
        """Surround a statement that writes nothing itself."""
        names = [name for name, _ in self.savepoints]
        if statement.kind is Kind.COMMIT:
            return self.committing()
        if statement.kind is Kind.ROLLBACK:
            self.forget_transaction()
        elif statement.kind is Kind.SAVEPOINT:
            self.savepoints.append((statement.savepoint, self.has_pending))
        elif statement.savepoint in names:
            latest = len(names) - 1 - names[::-1].index(statement.savepoint)
            if statement.kind is Kind.RELEASE:
                del self.savepoints[latest:]
            else:
                del self.savepoints[latest + 1 :]
                self.has_pending, self.may_have_id = self.savepoints[latest][1], True
        self.may_have_id |= statement.locks_rows
        return nullcontext()


_watch: ContextVar[Watch | None] = ContextVar("the watch of writes")

# A task in the main thread has the process to itself.  So it also owns the threads that
# lack its context variables, as a plain Thread does.
_of_main_thread: list[Watch] = []

# The watch of the task that has started each thread.
_of_starter: WeakKeyDictionary[threading.Thread, Watch] = WeakKeyDictionary()


@contextmanager
def watching(attempt: Watched, in_test: list[Any], is_alone: bool) -> Iterator[None]:
    """Surround a handler.  `in_test` has the wrappers that a test's transaction holds."""
    watch = Watch(attempt, is_alone)
    for wrapper in in_test:
        watch.sessions[wrapper.connection] = Session(watch, wrapper, is_in_test=True)
    token = _watch.set(watch)
    try:
        if is_alone:
            _of_main_thread[:] = [watch]
        yield
    finally:
        if is_alone:
            _of_main_thread.clear()
        _watch.reset(token)
        for session in list(watch.sessions.values()):
            session.catch_up()
        watch.has_returned = True
        if attempt.is_stopped:
            watch.await_answers()
        else:
            watch.is_over = True
            watch.sessions.clear()


def current_watch() -> Watch | None:
    """Return the running task's watch, or None if its statements need no watching."""
    if _watch in copy_context() or current.get():
        watch = _watch.get(None)
    else:
        watch = next(iter(_of_main_thread[:]), None)
        watch = watch or _of_starter.get(threading.current_thread())
        if watch and watch.has_returned and not watch.is_alone:
            return None  # The thread may now serve other tasks.
    # A process that the task has forked cannot report to the worker.
    if watch is None or watch.is_over or watch.pid != os.getpid():
        return None
    return watch


def note_start(thread: threading.Thread) -> None:
    """Let a new thread write for the running task, even without its context variables."""
    if watch := current_watch():
        _of_starter[thread] = watch


def call_under(
    watch: Watch | None, function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call a function for a task, in a thread that lacks the task's context variables."""
    token = _watch.set(watch)
    try:
        return function(*args, **kwargs)
    finally:
        _watch.reset(token)


def session_of(wrapper: Any) -> Session | None:
    """Return the running task's view of a connection, or None if it needs no watching."""
    watch, inner = current_watch(), wrapper.connection
    if watch is None or inner is None or inner is watch.attempt.connection:
        return None
    session = watch.sessions.get(inner)
    if session is None:
        watch.forget_orphans()
        session = watch.sessions[inner] = Session(watch, wrapper)
    session.catch_up()
    return None if watch.is_over else session
