"""One call of a handler, and the transaction that it may begin.

    the handler .. begin(): BEGIN; guard .. the handler returns: close the guard; ack; COMMIT

The caller of Attempt.run settles a failure, and acks a task that began no transaction.
"""

import asyncio
import inspect
import math
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any, cast

from psycopg.errors import ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus
from psycopg.transaction import OutOfOrderTransactionNesting

from ..api import hooks
from ..api.outcomes import TransactionEnded
from ..api.running import current
from ..api.tasks import Handler, Task
from ..database.adapters import AsyncAdapter, Blocking, entered, run_blocking, sqlstate
from ..database.pool import Permits, wait
from . import results
from .deliveries import Subscription, settlement

# COMMIT evaluates an open cursor WITH HOLD.  This one then fails, so a handler cannot
# commit.  The ack closes the cursor, which fails if the handler has rolled back.
_OPEN_GUARD = (
    "DECLARE ruststream_guard CURSOR WITH HOLD FOR"
    " SELECT pg_catalog.current_setting('a handler must not commit')"
)
_CLOSE_GUARD = "CLOSE ruststream_guard"
_NO_SUCH_CURSOR = "34000"

# A task may wait for another service in its transaction.  Its own timeout limits that.
_MAY_IDLE = "SET LOCAL idle_in_transaction_session_timeout = 0"

_EXTENSION_WAIT = 2  # seconds


def running() -> "Attempt | None":
    """Return the attempt of the running handler, or None outside a handler."""
    return cast("Attempt | None", current.get())


class Attempt:
    """Runs the handler of one claimed row.

    The task and the dispatcher compete to close an attempt, and the first decides its
    outcome.  So a task cannot commit after its timeout, and cannot time out in its commit.
    """

    def __init__(self, subscription: Subscription, claimed: Any) -> None:
        self.subscription = subscription
        self.delivery, found = subscription.read(claimed)
        self.handler = found if isinstance(found, Handler) else None
        self.is_async = bool(self.handler and self.handler.is_async)
        self.error: BaseException | None = None
        if isinstance(found, Exception):
            self.error = found
        self.is_acked = False
        self.records: list[str] = []  # statements for the transaction of the ack

        # The lock protects these fields against the dispatcher's thread.
        self.lock = threading.Lock()
        self.is_open = True
        self.is_aborted = False
        self.extension: Future[None] | None = None  # pending while the lease changes
        self.connection: Any = None
        self.task: asyncio.Task[Any] | None = None
        self.on_abort: Callable[[], None] | None = None

        self.begin_in_thread: Callable[[], Awaitable[Any]] | None = None  # see hosting
        self.deadline = math.inf  # of the timeout, in time.monotonic

    async def run(
        self, adapter: AsyncAdapter, permits: Permits, locking: Any = None
    ) -> None:
        """Call the handler, and set `error` if it fails.

        If the connection `locking` holds the row's lock, the handler gets a savepoint.
        """
        if self.error is not None:
            return
        self.adapter, self.permits, self.locking = adapter, permits, locking
        self.is_blocking = isinstance(adapter, Blocking)
        self.beginning: Any = threading.Lock() if self.is_blocking else asyncio.Lock()
        token = current.set(self)
        try:
            await self.transact()
        except BaseException as error:
            if self.close():
                self.error = error
        finally:
            current.reset(token)

    async def transact(self) -> None:
        """Call the handler, and end its transaction.  Raise the first error."""
        failure: BaseException | None = None
        try:
            async with AsyncExitStack() as self.transaction:
                try:
                    value = await self.call_guarded()
                    self.records = results.succeed(self.delivery, value)
                    if self.connection is not None:
                        await self.ack()
                except BaseException as error:
                    # The rollback may raise another error, or swallow this one.
                    failure = error
                    # psycopg commits after a false error, such as an empty list of errors.
                    raise error or RuntimeError()
        except BaseException:
            if failure is None:
                raise
        if failure is not None:
            raise failure
        self.is_acked = self.connection is not None

    async def call_guarded(self) -> Any:
        """Call the handler, and close the attempt.  Raise an error if it may not commit."""
        try:
            async with AsyncExitStack() as self.session:
                if hooks.registered:
                    # It ends after a session's flush, and while its error can still undo the task.
                    self.session.enter_context(hooks.around(self.describe()))
                try:
                    value = await self.call()
                except BaseException as error:
                    if self.has_ended_transaction(error):
                        raise TransactionEnded from error
                    raise
        finally:
            is_mine = self.close()
        if not is_mine:
            raise RuntimeError("the task has timed out, or has lost its lease")
        return value

    def describe(self) -> hooks.Call:
        """Return the argument of the middleware."""
        own = self.delivery
        name = self.handler.name if isinstance(self.handler, Task) else own.subscription
        headers = own.row.get("headers")
        if not isinstance(headers, dict):  # A handler's table may have any columns.
            headers = {}
        return hooks.Call("run", name, own.subscription, headers, own.id, own.attempt)

    def has_ended_transaction(self, error: BaseException) -> bool:
        if self.connection is None:
            return False
        is_idle = self.adapter.status(self.connection) == TransactionStatus.IDLE
        return is_idle or self.adapter.is_refused_commit(error)

    async def call(self) -> Any:
        handler = self.handler
        assert handler
        with self.lock:
            self.check_open()
            if not self.is_blocking:
                self.task = asyncio.current_task()
        if handler.timeout:
            self.deadline = time.monotonic() + handler.timeout
        opening = [each.as_string(None) for each in handler.opening(self.delivery)]
        if opening or self.locking is not None:
            await self.begin()
        if opening:
            rows = await self.adapter.run(self.connection, *opening)
            if rows and rows[0][0] is False:
                return None
        if not handler.takes_connection:
            return await self.complete(handler.call(self.delivery))
        if not self.is_blocking and not handler.is_async:
            raise TypeError("a def cannot use an async connection: call run_pending")
        return await self.complete(handler.call(self.delivery, await self.begin()))

    async def complete(self, value: Any) -> Any:
        """Make sure that the handler's body has run, and return its result."""
        while inspect.isawaitable(value):
            if self.is_blocking:
                if inspect.iscoroutine(value):
                    value.close()
                raise TypeError(
                    "an async handler needs an async def, and run_pending_async in a test"
                )
            value = await value
        if inspect.isgenerator(value) or inspect.isasyncgen(value):
            raise TypeError("a handler must not be a generator")
        return value

    def begin_blocking(self) -> Any:
        if not self.is_blocking:
            raise TypeError(
                "on an event loop, use an async def and await begin_async()"
            )
        return run_blocking(self.begin())

    async def begin_async(self) -> Any:
        if self.begin_in_thread:
            return await self.begin_in_thread()
        if self.is_blocking:
            raise TypeError("this task runs in a thread, so call begin()")
        return await self.begin()

    async def begin(self) -> Any:
        """Begin the transaction unless it exists, and return the handler's connection."""
        async with entered(self.beginning) if self.is_blocking else self.beginning:
            self.check_open()
            if self.connection is None:
                with self.untimed():
                    await self.open_transaction()
                manager = self.adapter.argument(self.connection)
                self.argument = await self.session.enter_async_context(manager)
        return self.argument

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """Pause the timeout, because waiting for a pool is not the task's fault."""
        left, self.deadline = self.deadline - time.monotonic(), math.inf
        try:
            yield
        finally:
            self.deadline = time.monotonic() + left

    @contextmanager
    def hosting(self, begin_in_thread: Callable[[], Awaitable[Any]]) -> Iterator[None]:
        """Surround a coroutine whose queries run in the task's thread, as in Django.

        An abort cancels the coroutine, and begin_async calls the given function.
        """
        with self.lock:
            self.check_open()
            self.task, self.begin_in_thread = asyncio.current_task(), begin_in_thread
        try:
            yield
        finally:
            with self.lock:
                self.task = self.begin_in_thread = None

    async def open_transaction(self) -> None:
        async with AsyncExitStack() as stack:
            connection = self.locking
            if connection is None:
                self.permit = stack.enter_context(self.permits.request())
                await wait(self.adapter, self.permit)
                connection = await self.borrow(stack)
            else:
                await stack.enter_async_context(self.guarded(connection))
            with self.lock:
                self.check_open()
                self.connection = connection
                self.transaction.push_async_exit(stack.pop_all())

    async def borrow(self, outer: AsyncExitStack) -> Any:
        """Return a connection with a transaction, both of which end with the stack.

        After a restart or a failover, all idle connections are useless.  BEGIN finds
        that out, and it must not cost an attempt.
        """
        spare = self.permits.size
        while True:
            async with AsyncExitStack() as stack:
                connection = await stack.enter_async_context(self.adapter.connection())
                try:
                    await stack.enter_async_context(self.guarded(connection))
                except Exception:
                    status = self.adapter.status(connection)
                    if status != TransactionStatus.UNKNOWN or not spare:
                        raise
                    spare -= 1
                else:
                    outer.push_async_exit(stack.pop_all())
                    return connection

    @asynccontextmanager
    async def guarded(self, connection: Any) -> AsyncIterator[None]:
        """Surround a transaction that cannot commit before the ack."""
        is_useless = False
        try:
            async with self.adapter.transaction(connection):
                show = "SHOW transaction_read_only"
                statements = _MAY_IDLE, _OPEN_GUARD, show
                [(read_only,)] = await self.adapter.run(connection, *statements)
                if read_only == "on":
                    # After a failover, only a new connection can reach the new primary.
                    is_useless = True
                    raise ReadOnlySqlTransaction("the server is read-only")
                yield
        except OutOfOrderTransactionNesting:
            # psycopg has lost count of the transactions, and would refuse all others.
            is_useless = True
            raise
        finally:
            if is_useless:
                await self.adapter.abandon(connection)

    async def ack(self) -> None:
        """End the task, or raise TransactionEnded if its transaction is gone."""
        # The attempt is closed, so no further extension can change the lease's token.
        if self.extension:
            # In a full pooler, the extension waits for our connection, and so the old
            # token is still valid.  If it is not, the ack fails, and the task is retried.
            with suppress(TimeoutError):
                await wait(self.adapter, self.extension, _EXTENSION_WAIT)
        statements = _CLOSE_GUARD, settlement(self.delivery), *self.records
        try:
            await self.adapter.run(self.connection, *statements)
        except Exception as error:
            if sqlstate(error) == _NO_SUCH_CURSOR:
                raise TransactionEnded from error
            raise

    @property
    def can_stop(self) -> bool:
        """Return true if the handler is a coroutine, which abort can cancel."""
        return self.is_async or self.task is not None

    def check_open(self) -> None:
        if not self.is_open:
            raise RuntimeError("the task has already ended")

    def close(self) -> bool:
        """Close the attempt for the task.  Return false if the dispatcher was first."""
        with self.lock:
            self.is_open = False
            self.task = None
            return not self.is_aborted

    def reserve_lease(self, extension: Future[None]) -> bool:
        """Delay the ack until an extension is done.  Return false if it is too late."""
        with self.lock:
            if self.is_open:
                self.extension = extension
            return self.is_open

    def call_on_abort(self, function: Callable[[], None]) -> bool:
        """Choose the function that abort calls.  Return false if it is too late."""
        with self.lock:
            self.on_abort = function
            return not self.is_aborted

    def abort(self, error: BaseException) -> bool:
        """Close the attempt for the dispatcher.  Return false if the task was first."""
        with self.lock:
            if not self.is_open:
                return False
            self.is_open, self.is_aborted, self.error = False, True, error
            if self.task:
                self.task.get_loop().call_soon_threadsafe(self.task.cancel)
            if self.on_abort:
                self.on_abort()
            if self.connection is not None and self.is_blocking:
                # Python cannot end a thread, so end its session.  Our lock keeps the
                # thread from returning the connection to the pool meanwhile.
                assert isinstance(self.adapter, Blocking)
                self.adapter.inner.interrupt(self.connection)
                self.permits.release(self.permit)
            return True
