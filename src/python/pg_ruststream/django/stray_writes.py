"""Refuse the writes that would silently leave a task's transaction.

Below asyncio.run, the ORM runs in another thread, which has another connection.  That
thread inherits the task's context variables, so we know for which task it writes.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS
from django.db import connection as proxy
from django.db import connections
from django.db.backends.signals import connection_created

from ..api.running import Running, current
from ..database import callers

# A router could not recognize the ORM's writes, because using() bypasses routers.
_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE)\b", re.IGNORECASE)

# The DatabaseWrapper of each attempt whose transaction is open.
_owners: dict[Running | None, Any] = {}


def register() -> None:
    """Watch all connections, because a thread may connect before the first task runs."""
    connection_created.connect(_watch)
    callers.substitutes.insert(0, _check_call)


@contextmanager
def refusing() -> Iterator[None]:
    """Surround a transaction.  Only the outermost one of a running task has an effect."""
    attempt = current.get()
    if attempt is None or attempt in _owners:
        yield
        return
    try:
        _owners[attempt] = connections[DEFAULT_DB_ALIAS]
        yield
    finally:
        _owners.pop(attempt, None)


def _watch(connection: Any, **kwargs: Any) -> None:
    wrappers = connection.execute_wrappers
    if connection.alias == DEFAULT_DB_ALIAS and _check_query not in wrappers:
        wrappers.insert(0, _check_query)  # An open execute_wrapper pops the last one.


def _check_query(execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    if _owners and isinstance(sql, str) and _WRITE.match(sql):
        _check_write(context["connection"])
    return execute(sql, params, many, context)


def _check_call(connection: Any, statement: str, values: Any) -> None:
    """Check a call such as enqueue or cancel, which writes with a SELECT."""
    _check_write(connections[DEFAULT_DB_ALIAS] if connection is proxy else connection)


def _check_write(wrapper: Any) -> None:
    """Raise RuntimeError if a write would miss the running task's transaction."""
    owner = _owners.get(current.get())
    # A copy or another alias is the way to write outside the transaction on purpose.
    if owner and wrapper is not owner and wrapper is connections[DEFAULT_DB_ALIAS]:
        raise RuntimeError(
            "a write from another thread would leave the task's transaction:"
            " use async_to_sync instead of asyncio.run, and plain sync_to_async"
            " instead of asyncio.to_thread or thread_sensitive=False"
        )
