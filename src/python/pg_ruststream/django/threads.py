"""Give each task its own DatabaseWrappers, also in the threads that tasks share.

Django keeps a wrapper per thread, with its connection and the tenant of django-tenants.
The threads of a ThreadPoolExecutor outlive a task.  They run sync_to_async,
asyncio.to_thread and the calls of the application's own executors.  Only submit knows
for which task a call runs, so we extend that method.  We also extend Thread.start, which
knows for which task a plain thread writes.
"""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, InterpreterPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import Error, connections

from ..api import hooks
from ..execution import attempts
from . import cleanup
from .pool import Pool
from .writes.watch import call_under, current_watch, note_start

_guests: ContextVar["_Guests | None"] = ContextVar("a task's wrappers", default=None)

# The methods that register has replaced.
_submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit
_start = threading.Thread.start

# The pool of this process's worker.
_pool: Pool | None = None


class _Guests:
    """The wrappers of one task in the threads of executors."""

    def __init__(self) -> None:
        # The wrappers of the threads that run no call of this task now.
        self.resting: dict[threading.Thread, list[Any]] = {}
        self.older = set(threading.enumerate())  # may have served earlier tasks
        self.has_ended = False
        self.lock = threading.Lock()

    def call(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function while the task's wrappers replace those of this thread."""
        thread = threading.current_thread()
        self.close_orphans()
        with self.lock:
            resting = self.resting.pop(thread, [])
        if not resting and thread not in self.older:
            # The executor's initializer may have selected a tenant.
            resting = _exchange([])
        previous, token = _exchange(resting), _guests.set(self)
        try:
            return function(*args, **kwargs)
        finally:
            _guests.reset(token)
            used = _exchange(previous)
            with self.lock:
                if used and not self.has_ended:
                    self.resting[thread], used = used, []
            _close(used)

    def close_orphans(self) -> None:
        """Close the wrappers of finished threads, because a long task may start many."""
        with self.lock:
            finished = [thread for thread in self.resting if not thread.is_alive()]
            orphans = [each for thread in finished for each in self.resting.pop(thread)]
        _close(orphans)

    def end(self) -> list[Any]:
        """Return the wrappers to close.  A call that still runs will close its own."""
        with self.lock:
            self.has_ended = True
            resting, self.resting = self.resting, {}
        return [wrapper for wrappers in resting.values() for wrapper in wrappers]


def _exchange(wrappers: list[Any]) -> list[Any]:
    """Make these the wrappers of this thread, and return its previous ones."""
    previous: list[Any] = connections.all(initialized_only=True)
    for wrapper in previous:
        del connections[wrapper.alias]
    for wrapper in wrappers:
        connections[wrapper.alias] = wrapper
    return previous


def _close(wrappers: list[Any]) -> None:
    for wrapper in wrappers:
        wrapper.inc_thread_sharing()
        with suppress(Error):
            wrapper.close()


def _submit_as_guest(
    executor: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any
) -> Future[Any]:
    """Replace ThreadPoolExecutor.submit."""
    guests = _guests.get()
    # Another interpreter has its own wrappers, and cannot receive ours.
    if guests and not isinstance(executor, InterpreterPoolExecutor):
        watched = partial(call_under, current_watch(), function)
        return _submit(executor, guests.call, watched, *args, **kwargs)
    return _submit(executor, function, *args, **kwargs)


def _start_watched(thread: threading.Thread) -> None:
    """Replace Thread.start."""
    note_start(thread)
    _start(thread)


def register(pool: Pool) -> None:
    """Prepare the process for a worker."""
    global _pool, _submit, _start
    if _pool is None:
        # Read them again, because a tracer may have extended them since our import.
        _submit, _start = ThreadPoolExecutor.submit, threading.Thread.start
        setattr(ThreadPoolExecutor, "submit", _submit_as_guest)  # noqa: B010 (for mypy)
        setattr(threading.Thread, "start", _start_watched)  # noqa: B010 (likewise)
    _pool = pool
    if _on_loop not in hooks.registered:
        hooks.registered.insert(0, _on_loop)


@contextmanager
def following(close: Callable[[list[Any]], None] = _close) -> Iterator[None]:
    """Surround a task, and close its wrappers in other threads at the end."""
    guests = _Guests()
    token = _guests.set(guests)
    try:
        yield
    finally:
        _guests.reset(token)
        close(guests.end())


class _OwnThread(ThreadPoolExecutor):
    """Runs the sync_to_async of one task on the worker's loop, and starts only then.

    In a shared thread, each task would need a connection outside the worker's limit,
    because waiting for the pool would block the tasks that can return one.
    """

    def __init__(self, pool: Pool) -> None:
        super().__init__(1, initializer=pool.wrapper)
        self.is_used = False

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        self.is_used = True
        return _submit(self, function, *args, **kwargs)

    def close(self, further: list[Any]) -> None:
        """Close all wrappers of the task, which Django does not allow on an event loop."""
        if further or self.is_used:
            self.submit(_close, further)
            self.submit(cleanup.reset_all)
        self.shutdown(wait=False)


@contextmanager
def _on_loop(call: hooks.Call) -> Iterator[None]:
    """Surround an async task of the library, which gets no thread from the worker."""
    attempt = attempts.running()
    # Immediate mode has attempts of another class.
    is_on_loop = isinstance(attempt, attempts.Attempt) and not attempt.is_blocking
    if call.kind != "run" or not is_on_loop or not _pool:
        yield
        return
    context, thread = ThreadSensitiveContext(), _OwnThread(_pool)
    SyncToAsync.context_to_thread_executor[context] = thread
    token = SyncToAsync.thread_sensitive_context.set(context)
    try:
        with following(thread.close):
            yield
    finally:
        SyncToAsync.thread_sensitive_context.reset(token)
        # A subtask that outlives the task then gets another thread from asgiref.
        del SyncToAsync.context_to_thread_executor[context]
