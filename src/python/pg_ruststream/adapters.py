"""How the library reaches the connections and transactions of a framework.

The library itself is synchronous.  For an async handler, a thread hands each step to an
event loop, and waits for the result.
"""

import asyncio
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

import psycopg
from psycopg.rows import tuple_row
from psycopg_pool import AsyncConnectionPool, ConnectionPool

# A pooler in transaction mode may not keep prepared statements.
_SETTINGS = {"autocommit": True, "prepare_threshold": None}


def check_encoding(connection: Any) -> None:
    """Raise an error if psycopg would return each text as bytes."""
    if connection.pgconn.parameter_status(b"client_encoding") == b"SQL_ASCII":
        raise ValueError("the encoding is SQL_ASCII: connect with client_encoding=utf8")


def execute(connection: Any, query: Any, values: Any = None) -> list[Any]:
    """Run statements on a psycopg connection, and return the rows of the last one.

    The client binds the values, so several statements need only one round trip.
    """
    check_encoding(connection)
    with psycopg.ClientCursor(connection, row_factory=tuple_row) as cursor:
        cursor.execute(query, values)
        while cursor.nextset():
            pass
        return cursor.fetchall() if cursor.rownumber is not None else []


class Adapter(ABC):
    """The connections of a framework.  All threads of a worker share one adapter."""

    @abstractmethod
    def connection(self) -> AbstractContextManager[Any]:
        """Lend a psycopg connection to this thread, usually for one task.

        In a worker, it must be in autocommit mode.  At the exit, clean up after the
        task, and drop the connection if it is broken.  A thread borrows one at a time.
        """

    def transaction(self, connection: Any) -> AbstractContextManager[Any]:
        """Begin a transaction immediately, or set a savepoint inside a transaction."""
        return connection.transaction()

    def argument(self, connection: Any) -> AbstractContextManager[Any]:
        """Surround the call of a handler, and provide its first argument.

        The exit precedes the ack, so it can flush writes, or raise an error.
        """
        return nullcontext(connection)

    def is_refused_commit(self, error: BaseException) -> bool:
        """Return true if the framework raises this error when a handler commits."""
        return "forbidden within a Transaction context" in str(error)

    def execute(self, connection: Any, query: Any, values: Any = None) -> list[Any]:
        """Run statements of the library, and return the rows of the last one."""
        return execute(connection, query, values)

    def for_async(self) -> "Adapter":
        """Return the adapter for async handlers."""
        return self

    def finish(self, awaitable: Awaitable[Any]) -> Any:
        """Return the result of an async handler.  By default, refuse the handler."""
        if asyncio.iscoroutine(awaitable):
            awaitable.close()
        raise TypeError("an async handler needs an async def and an async connection")

    def close(self) -> None:
        """Release the adapter's resources when the worker ends."""


class Given(Adapter):
    """One psycopg connection of the caller."""

    def __init__(self, connection: Any) -> None:
        self.given = connection

    def connection(self) -> AbstractContextManager[Any]:
        return nullcontext(self.given)


class Pooled(Adapter):
    """A pool of psycopg connections, and a second one if there are async handlers."""

    def __init__(self, url: str, size: int) -> None:
        self.pool = ConnectionPool(
            url, kwargs=_SETTINGS, min_size=1, max_size=size, open=True
        )
        self.url = url
        self.lock = threading.Lock()
        self.counterpart: AsyncPooled | None = None

    @contextmanager
    def connection(self) -> Iterator[Any]:
        with self.pool.connection(timeout=5) as connection:
            try:
                yield connection
            finally:
                # After a restart of the server, the idle connections are broken too.
                if connection.broken:
                    self.pool.check()

    def for_async(self) -> Adapter:
        with self.lock:
            self.counterpart = self.counterpart or AsyncPooled(
                self.url, self.pool.max_size
            )
            return self.counterpart

    def close(self) -> None:
        self.pool.close()
        if self.counterpart:
            self.counterpart.close()


class AsyncGiven(Given):
    """One async psycopg connection, whose event loop runs in another thread."""

    def __init__(self, connection: Any, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(connection)
        self.loop = loop

    def finish(self, awaitable: Awaitable[Any]) -> Any:
        # An exit would stop the loop, and a Future ignores an error that is false.
        async def wait() -> tuple[Any, BaseException | None]:
            try:
                return await awaitable, None
            except BaseException as error:
                return None, error

        result, error = asyncio.run_coroutine_threadsafe(wait(), self.loop).result()
        if error is not None:
            raise error
        return result

    @contextmanager
    def entered(self, manager: Any) -> Iterator[Any]:
        """Turn an async context manager into a synchronous one."""
        value = self.finish(manager.__aenter__())
        try:
            yield value
        except BaseException:
            self.finish(manager.__aexit__(*sys.exc_info()))
            raise
        self.finish(manager.__aexit__(None, None, None))

    def transaction(self, connection: Any) -> AbstractContextManager[Any]:
        return self.entered(connection.transaction())

    def execute(self, connection: Any, query: Any, values: Any = None) -> list[Any]:
        async def run() -> list[Any]:
            cursor = psycopg.AsyncClientCursor(connection, row_factory=tuple_row)
            await cursor.execute(query, values)
            while cursor.nextset():
                pass
            return await cursor.fetchall() if cursor.rownumber is not None else []

        check_encoding(connection)
        return self.finish(run())


async def _check_writable(connection: Any) -> None:
    """Raise an error if a connection is broken, or leads to a demoted server."""
    query = "SELECT pg_catalog.current_setting('transaction_read_only')::boolean"
    cursor = await connection.execute(query)
    if await cursor.fetchone() == (True,):
        await connection.close()
        raise psycopg.errors.ReadOnlySqlTransaction("the server is read-only")


class AsyncPooled(AsyncGiven):
    """A pool of async psycopg connections, and the event loop of all async handlers."""

    def __init__(self, url: str, size: int) -> None:
        super().__init__(None, asyncio.new_event_loop())
        threading.Thread(target=self.run_loop, daemon=True).start()
        self.pool = AsyncConnectionPool(
            url,
            kwargs=_SETTINGS,
            min_size=1,
            max_size=size,
            open=False,
            # The claim has not used this connection, and a useless one costs an attempt.
            check=_check_writable,
        )
        self.finish(self.pool.open())

    def run_loop(self) -> None:
        # An exit in a subtask of a handler leaves the loop, which the others still need.
        while True:
            with suppress(SystemExit, KeyboardInterrupt):
                return self.loop.run_forever()

    def connection(self) -> AbstractContextManager[Any]:
        return self.entered(self.pool.connection())

    def close(self) -> None:
        self.finish(self.pool.close())
        self.loop.call_soon_threadsafe(self.loop.stop)


def is_sqlalchemy(value: object) -> bool:
    """Return true for an object of SQLAlchemy, without importing that package."""
    return any(c.__module__.startswith("sqlalchemy.") for c in type(value).__mro__)


def is_django(value: object) -> bool:
    """Return true for an object of Django, without importing that package."""
    return any(c.__module__.startswith("django.") for c in type(value).__mro__)


def adapt(database: Any) -> Adapter:
    """Return the adapter for a psycopg connection, or for an object of SQLAlchemy."""
    if isinstance(database, Adapter):
        return database
    if isinstance(database, psycopg.Connection):
        return Given(database)
    if is_sqlalchemy(database):
        from .sqlalchemy import SQLAlchemy

        return SQLAlchemy(database)
    raise TypeError(f"{database!r} is not a synchronous connection")
