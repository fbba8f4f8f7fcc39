"""Pass the statements and commits of a psycopg connection through its Visits."""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import psycopg
from psycopg.pq import PipelineStatus, TransactionStatus

from ..database.adapters import execute, text_of
from ..database.visits import Visits


def attach(connection: Any, visits: Visits) -> None:
    """Extend one connection, so that it also covers the code that bypasses Django."""

    def is_direct() -> bool:
        """Return false inside a pipeline, whose visit has begun before it."""
        return bool(connection.pgconn.pipeline_status == PipelineStatus.OFF)

    def ask(*statements: str) -> Any:
        return execute(connection, ";".join(statements))[0][0]

    def begin() -> Any:
        return None if connection.autocommit else ask

    def around() -> Any:
        return visits.around(begin()) if is_direct() else nullcontext()

    class Cursor(connection.cursor_factory):  # type: ignore[misc, unused-ignore]
        def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
            run = partial(super().execute, query, params, **options)
            if not is_direct():
                return run()
            return visits.execute(run, text_of(query, connection), params, begin())

        def executemany(self, *arguments: Any, **options: Any) -> None:
            with around():
                super().executemany(*arguments, **options)

        def stream(self, *arguments: Any, **options: Any) -> Iterator[Any]:
            with around():
                yield from super().stream(*arguments, **options)

        @contextmanager
        def copy(self, *arguments: Any, **options: Any) -> Iterator[Any]:
            with around(), super().copy(*arguments, **options) as copy:
                yield copy

    class Connection(type(connection)):  # type: ignore[misc]
        def commit(self) -> None:
            # Inside a block, psycopg refuses the call.
            if is_direct() and not self._num_transactions:
                visits.leave(commits=True)
            super().commit()

        def rollback(self) -> None:
            if is_direct() and not self._num_transactions:
                visits.leave(commits=False)
            super().rollback()

        @contextmanager
        def pipeline(self) -> Iterator[Any]:
            with around(), super().pipeline() as pipeline:
                yield pipeline

        @contextmanager
        def transaction(self, *arguments: Any, **options: Any) -> Iterator[Any]:
            is_outermost = self.pgconn.transaction_status == TransactionStatus.IDLE
            # A visit must begin before a savepoint, whose rollback would undo its settings.
            with nullcontext() if is_outermost else around():
                with super().transaction(*arguments, **options) as block:
                    with visits.ending() if is_outermost else nullcontext():
                        if is_outermost and is_direct() and not visits.is_paused:
                            visits.enter_empty(visits.ask)
                        yield block
                        if is_outermost and block.force_rollback:
                            raise psycopg.Rollback(block)

    connection.cursor_factory = Cursor
    connection.__class__ = Connection
