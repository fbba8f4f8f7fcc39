"""Handlers and the library share the connection of Django's default database."""

import inspect
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import connection as wrapper
from django.db import transaction

from .. import testing
from ..adapters import Adapter
from ..deliveries import log
from ..tasks import Function


class Django(Adapter):
    """The connection that Django keeps for the calling thread."""

    @contextmanager
    def connection(self) -> Iterator[Any]:
        wrapper.close_if_health_check_failed()
        wrapper.ensure_connection()
        inner = wrapper.connection
        if not isinstance(inner, psycopg.Connection):
            raise ImproperlyConfigured(
                "ruststream needs PostgreSQL with psycopg 3 as the default database"
            )
        try:
            yield inner
        finally:
            if not wrapper.in_atomic_block and (inner.closed or wrapper.pool):
                wrapper.close()

    @contextmanager
    def transaction(self, connection: Any) -> Iterator[None]:
        is_outermost = wrapper.get_autocommit()
        has_committed = False
        try:
            with transaction.atomic():
                # atomic would delay BEGIN until the first query.
                with connection.transaction():
                    yield
                has_committed = is_outermost
        except Exception:
            if not has_committed:
                raise
            log.exception("the task has committed, but an on_commit hook failed")

    @contextmanager
    def argument(self, connection: Any) -> Iterator[Any]:
        yield connection
        # The handler may have called set_rollback, or have caught a database error.
        wrapper.validate_no_broken_transaction()

    def is_refused_commit(self, error: BaseException) -> bool:
        texts = "forbidden when an 'atomic' block", "A durable atomic block cannot"
        is_refused = any(text in str(error) for text in texts)
        return is_refused or super().is_refused_commit(error)


def call(function: Function, /, *args: Any, **kwargs: Any) -> Any:
    """Call a handler.  The queries of an async one return to this thread's transaction."""

    async def wait() -> Any:
        try:
            return await function(*args, **kwargs)
        except Exception as error:  # A Future ignores an error that is false.
            raise error or RuntimeError(repr(error))

    if inspect.iscoroutinefunction(function):
        return async_to_sync(wait)()
    return function(*args, **kwargs)


def run_pending(*, raise_errors: bool = True) -> int:
    """Run the due tasks, their retries and the waiting changes in a test.

    Return the number of tasks that succeeded.  If a task has failed for good, raise its
    error at the end, unless raise_errors is false.
    """
    with wrapper.cursor() as cursor:
        # The databases of "test --parallel" are copies, which deliver nothing until then.
        cursor.execute("SELECT ruststream.resume()")
    return testing.run_pending(Django(), raise_errors=raise_errors)
