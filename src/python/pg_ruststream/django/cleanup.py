"""Keep the DatabaseWrappers of a worker from carrying one task's state into the next."""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from asgiref.sync import sync_to_async
from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ..api.hooks import Call
from ..execution import attempts
from .pool import Borrower

# The wrappers of the threads that are not a task's own thread, by id.
_others: WeakValueDictionary[int, Any] = WeakValueDictionary()

# Set once a task has connected in such a thread.  It stays set, because a later task may
# change that wrapper without a query.
_has_used_others = threading.Event()

# Set while a reset waits for its turn in asgiref's thread.
_is_reset_pending = threading.Event()

_RESET_WAIT = 0.1  # seconds


def after_task(own: Borrower) -> None:
    """Close and reset the wrappers of the task that this thread has run."""
    _reset_all(own)
    # Below asyncio.run, the ORM uses one thread for the whole process.  Other tasks may
    # still need that thread's wrappers, unless this task had the process to itself.
    is_alone = threading.current_thread() is threading.main_thread()
    if is_alone and _has_used_others.is_set() and not _is_reset_pending.is_set():
        _reset_shared_thread()


def _reset_shared_thread() -> None:
    """Let asgiref's thread reset its wrappers before it runs any call of a later task."""
    is_queued = threading.Event()

    def reset() -> None:
        _is_reset_pending.clear()
        _reset_all()

    async def request() -> None:
        _is_reset_pending.set()
        asyncio.get_running_loop().call_soon(is_queued.set)
        await sync_to_async(reset)()

    # In this thread, asyncio.run would unset the application's event loop.
    thread = threading.Thread(target=asyncio.run, args=[request()], daemon=True)
    thread.start()
    # Do not insist on the end, because a call that the task has abandoned may hang there.
    while thread.is_alive() and not is_queued.is_set():
        is_queued.wait(_RESET_WAIT)
    thread.join(_RESET_WAIT)


def _reset_all(*further: Any) -> None:
    """Reset this thread's wrappers, and further ones that a task may have replaced."""
    for wrapper in {*further, *connections.all(initialized_only=True)}:
        _reset(wrapper)


def _reset(wrapper: Any) -> None:
    """Close a wrapper and construct it again, which drops all state, such as a tenant.

    With a new object, code that has kept connections[alias] would take a second
    connection, and never return it.
    """
    with suppress(Error):
        wrapper.close()
    # These describe the session, which a pool keeps.  It may still have the cursor of an
    # unfinished iterator, whose name the next task must not repeat.
    names = ["isolation_level", "_named_cursor_idx"]
    if isinstance(wrapper, Borrower):
        wrapper.revoke()  # A timeout may have interrupted connect.
    elif wrapper.vendor == "sqlite" and wrapper.is_in_memory_db():
        # Django does not close this connection, because the data would be lost.
        names += "connection", "autocommit"
    kept = {name: vars(wrapper)[name] for name in names if name in vars(wrapper)}
    arguments = wrapper.settings_dict, wrapper.alias
    vars(wrapper).clear()
    wrapper.__init__(*arguments)
    vars(wrapper).update(kept)


def note_other(connection: Any, **kwargs: Any) -> None:
    """Remember a wrapper that has connected outside a task's own thread, except a copy."""
    wrappers = connections.all(initialized_only=True)
    if connection not in wrappers or any(isinstance(w, Borrower) for w in wrappers):
        return
    _others[id(connection)] = connection
    if attempts.running():
        _has_used_others.set()
    if connection.vendor == "postgresql" and connection.pool:
        # Django leaves the check to its pool, but this thread never returns its loan.
        check = BaseDatabaseWrapper.close_if_health_check_failed
        connection.close_if_health_check_failed = partial(check, connection)


@contextmanager
def checking_others(call: Call) -> Iterator[None]:
    """Before a task, let the other threads check their connections at the next query.

    This is a middleware, so that it also covers the tasks on the worker's event loop.
    """
    if call.kind == "run":
        for reference in _others.valuerefs():
            # A new connection could not continue a transaction.  During a reset, the
            # wrapper has no attributes.
            if (other := reference()) and getattr(other, "autocommit", False):
                other.health_check_done = False
    yield
