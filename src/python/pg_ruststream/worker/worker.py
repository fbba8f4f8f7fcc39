"""The worker starts and stops a dispatcher, as a program or inside an application."""

import asyncio
import os
import signal
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any, Self

from ..database.adapters import Blocking, run_blocking
from ..database.pool import Pooled
from ..execution import deliveries
from ..frameworks import adapt
from ..logs import log
from . import forks
from .dispatcher import Dispatcher
from .executor import Executor
from .sessions import Session, work_in_server

# They are equal, so that by default no claimed task waits for a connection.
CONCURRENCY = 10
POOL_SIZE = 10


class Worker:
    """Runs up to `concurrency` tasks at a time, of all queues or of the named ones.

    The database is a URL, an engine of SQLAlchemy, or an Adapter.  The tasks share
    pool_size connections, and the worker has up to three more.  It works
    either in `run` or during "async with".
    """

    def __init__(
        self,
        database: Any = "",
        *,
        concurrency: int = CONCURRENCY,
        pool_size: int = POOL_SIZE,
        queues: Iterable[str] | None = None,
    ) -> None:
        if concurrency < 1 or pool_size < 1:
            raise ValueError("concurrency and pool_size must be positive")
        if isinstance(database, str):
            database = Pooled(database)
        self.adapter = adapt(database)
        self.pool_size = min(pool_size, concurrency)
        self.queues = queues
        self.session = Session(self.adapter)
        self.dispatcher = Dispatcher(self.session, concurrency)

    def run(self) -> None:
        """Work until stop is called, or until the process gets SIGTERM or SIGINT.

        The first signal lets the running tasks finish.  The second ends the process.
        """
        with self._handling_signals(), _own_loop() as loop:
            self._load()
            self._serve(loop)

    def stop(self) -> None:
        """Let the worker end as soon as the running tasks have finished."""
        self.dispatcher.stop()

    async def __aenter__(self) -> Self:
        """Start in the background.  Async tasks run on the caller's event loop."""
        # A test client enters the lifespan of one application repeatedly.
        self.dispatcher = Dispatcher(self.session, self.dispatcher.concurrency)
        await asyncio.to_thread(self._load)
        loop = asyncio.get_running_loop()
        self.ended: Future[None] = Future()
        self.ended.set_running_or_notify_cancel()

        def serve() -> None:
            try:
                self._serve(loop)
            except BaseException as error:
                log.exception("the worker has failed")
                self.ended.set_exception(error)
            else:
                self.ended.set_result(None)

        threading.Thread(target=serve, daemon=True).start()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Stop, and wait for the running tasks."""
        self.stop()
        await asyncio.wrap_future(self.ended)

    def _load(self) -> None:
        """Read the subscriptions, or raise an error if the worker cannot serve them."""
        try:
            with self.session.connection() as connection:
                self.subscriptions = run_blocking(
                    deliveries.load(Blocking(self.session), connection, self.queues)
                )
            self._check_sessions()
            # Our claims would succeed, but the acks of the tasks would fail until they died.
            [(level,)] = self.session.run("SHOW default_transaction_isolation")
            if level in ("repeatable read", "serializable"):
                raise ValueError(
                    f"tasks need read committed, not {level}:"
                    " set default_transaction_isolation for the worker's role"
                )
            query = "SELECT to_regclass('ruststream_internal.memo') IS NOT NULL"
            [(self.is_plain,)] = self.session.run(query)
            if not self.subscriptions and not self.is_plain:
                raise LookupError("no imported module defines a task")
        except BaseException:
            self.session.close()
            raise

    def _check_sessions(self) -> None:
        """Raise TypeError if a task expects a Session, but would get a connection."""
        if not isinstance(self.adapter, Pooled):
            return
        for subscription in self.subscriptions:
            if any(h.first_parameter == "session" for h in subscription.handlers()):
                raise TypeError(
                    f"a task of {subscription.name} takes a session:"
                    " give the worker an engine, as with --engine MODULE:NAME"
                )

    def _serve(self, loop: asyncio.AbstractEventLoop) -> None:
        with closing(self.session), forks.terminable(), ExitStack() as stack:
            concurrency = self.dispatcher.concurrency
            executor = Executor(self.adapter, self.pool_size, concurrency, loop)
            stack.callback(executor.close)
            if self.is_plain:
                stack.enter_context(self._working_in_server())
            log.info("serving %s", ", ".join(s.name for s in self.subscriptions))
            self.dispatcher.run(self.subscriptions, executor, polls=self.is_plain)

    @contextmanager
    def _working_in_server(self) -> Iterator[None]:
        stop = threading.Event()
        threads = [
            threading.Thread(
                target=work_in_server, args=[self.adapter, schedules, stop], daemon=True
            )
            for schedules in (False, True)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    @contextmanager
    def _handling_signals(self) -> Iterator[None]:
        previous = {}
        if threading.current_thread() is threading.main_thread():
            for number in signal.SIGTERM, signal.SIGINT:
                previous[number] = signal.signal(number, self._on_signal)
        try:
            yield
        finally:
            for number, action in previous.items():
                signal.signal(number, action)

    def _on_signal(self, number: int, frame: object) -> None:
        if self.dispatcher.is_stopping:
            os._exit(128 + number)
        self.stop()


@contextmanager
def _own_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Provide an event loop that runs in another thread."""
    loop = asyncio.new_event_loop()

    def run() -> None:
        # An exit in a subtask of a handler leaves the loop, which the others still need.
        while not loop.is_closed():
            with suppress(SystemExit, KeyboardInterrupt):
                loop.run_forever()
                loop.close()

    threading.Thread(target=run, daemon=True).start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
