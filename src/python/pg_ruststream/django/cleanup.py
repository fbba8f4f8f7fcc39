"""Keep the DatabaseWrappers of a worker from carrying one task's state into the next."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from django.db import Error, connections
from django.db.backends.base.base import BaseDatabaseWrapper

from ..api.hooks import Call
from .pool import Borrower

# The wrappers of the threads that are not a task's own thread, by id.
_others: WeakValueDictionary[int, Any] = WeakValueDictionary()


def reset_all(*further: Any) -> None:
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
    # These describe the connection, which a pool keeps.  A pooler may still have the cursor
    # of an unfinished iterator, whose name the next task must not repeat.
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
