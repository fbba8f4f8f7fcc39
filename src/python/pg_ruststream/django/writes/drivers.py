"""Pass the statements and commits of Django's connections to the running task's watch.

On PostgreSQL, we extend psycopg's cursor, which also sees COPY and the statements that
bypass Django.  Other databases, and cursors on the server, get an execute wrapper.

The status of a SELECT does not say whether a function or a CTE has written.  So such a
statement gets a probe as a second statement of the same query.  The probe runs in the
same transaction, and needs no round trip of its own.
"""

import asyncio
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import lru_cache, partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import psycopg
from django.conf import settings
from django.db import connections
from django.db.backends.signals import connection_created
from psycopg.pq import PipelineStatus
from psycopg.sql import Composable

from ...api import definitions, tasks
from ...database import callers
from ...database.adapters import execute, text_of
from ...database.network import with_connect_timeout
from ...execution import attempts
from .statements import ORM_FUNCTIONS, Kind, Statement, classify
from .watch import Effect, Session, Watched, current_watch, session_of, watching

# A transaction gets an id with its first write, but also if it locks a row.
_HAS_ID = "SELECT pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"

# This probe is slower, and only the difference of two results has a meaning.
_WRITTEN_ROWS = """SELECT pg_catalog.sum(pg_catalog.pg_stat_get_xact_tuples_inserted(oid)
    OPERATOR(pg_catalog.+) pg_catalog.pg_stat_get_xact_tuples_updated(oid)
    OPERATOR(pg_catalog.+) pg_catalog.pg_stat_get_xact_tuples_deleted(oid))
    FROM pg_catalog.pg_class WHERE relkind OPERATOR(pg_catalog.=) 'r'"""

_HAS_VOLATILE = """SELECT EXISTS (SELECT FROM pg_catalog.pg_proc
    WHERE pg_catalog.lower(proname) OPERATOR(pg_catalog.=) ANY (%s::pg_catalog.text[])
        AND provolatile OPERATOR(pg_catalog.=) 'v'
        AND pronamespace OPERATOR(pg_catalog.<>) 'pg_catalog'::pg_catalog.regnamespace)"""

_MAY_WRITE = Kind.UNCLEAR, Kind.ROWS, Kind.WRITE, Kind.SCRIPT

# The DatabaseWrapper that has last taken each connection of psycopg.
_wrappers: WeakKeyDictionary[Any, ref[Any]] = WeakKeyDictionary()

# The results of _HAS_VOLATILE, by the database's alias and the names of the functions.
_has_volatile: dict[tuple[str, frozenset[str]], bool] = {}


def register() -> None:
    """Prepare all connections, because a thread may connect before the first task runs."""
    connection_created.connect(_prepare)
    callers.substitutes.append(_note_call)
    attempts.watch_writes = watch


def watch(attempt: Watched, handler: tasks.Handler) -> AbstractContextManager[None]:
    """Surround a handler.  Watch it if only the default of max_attempts would retry it."""
    if attempt.delivery.is_last_attempt or _may_repeat(handler, attempt):
        return nullcontext()
    connected = [w for w in connections.all(initialized_only=True) if w.connection]
    for wrapper in connected:
        _prepare(wrapper)  # The worker resets a wrapper, but may keep its connection.
    in_test = [wrapper for wrapper in connected if wrapper.in_atomic_block]
    return watching(attempt, in_test, _is_alone())


def _may_repeat(handler: tasks.Handler, attempt: Watched) -> bool:
    """Return true if the user has chosen the retries of a handler."""
    if not isinstance(handler, tasks.Task) or handler.max_attempts is not None:
        return True
    if attempt.delivery.subscription in definitions.with_max_attempts:
        return True
    # A task of Django has the max_attempts of its own backend already.
    options = settings.TASKS.get("default", {}).get("OPTIONS", {})
    return handler.name in tasks.tasks and "max_attempts" in options


def _is_alone() -> bool:
    """Return true if no other task can run in this process beside the caller's."""
    if threading.current_thread() is not threading.main_thread():
        return False
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return True
    return False


def note_write(wrapper: Any) -> None:
    """Count an effect as a write in a connection's current transaction."""
    if session := session_of(wrapper):
        with session.writing():
            pass
    elif wrapper.connection is None and (running := current_watch()):
        running.confirm()


def _note_call(connection: Any, statement: str, values: Any) -> None:
    """Count a call such as enqueue that gets psycopg's connection, and uses its own cursor."""
    if isinstance(connection, psycopg.Connection) and (session := _find(connection)):
        note_write(session.wrapper)


def _prepare(connection: Any, **kwargs: Any) -> None:
    """Make a connected DatabaseWrapper report to the watch.  This can be repeated."""
    inner, observe = connection.connection, _execute
    # Other servers that speak with psycopg may lack the functions of our probes.
    if isinstance(inner, psycopg.Connection) and connection.vendor == "postgresql":
        observe = _declare
        _wrappers[inner] = ref(connection)
        if not issubclass(inner.cursor_factory, _Cursor):
            factory: Any = inner.cursor_factory  # mypy takes this class for unhashable
            inner.cursor_factory = _extended(factory)
    if observe not in connection.execute_wrappers:
        # An open execute_wrapper pops the last one.
        connection.execute_wrappers.insert(0, observe)
    # Django has no hook for a rollback, and an earlier hook of on_commit can skip ours.
    if "_commit" not in vars(connection):
        connection._commit = partial(_commit, ref(connection))
        connection._rollback = partial(_rollback, ref(connection))


def _commit(reference: ref[Any]) -> Any:
    wrapper: Any = reference()
    session = session_of(wrapper)
    with session.committing() if session else nullcontext():
        return type(wrapper)._commit(wrapper)


def _rollback(reference: ref[Any]) -> Any:
    wrapper: Any = reference()
    if session := session_of(wrapper):
        session.forget_transaction()
    return type(wrapper)._rollback(wrapper)


def _execute(run: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    """Watch a statement of another database than PostgreSQL, whose functions only read."""
    session = session_of(context["connection"])
    if session is None:
        return run(sql, params, many, context)
    statement = classify(str(sql))
    if statement.kind not in _MAY_WRITE or statement.functions:
        with session.follow(statement):
            return run(sql, params, many, context)
    with session.writing(many or statement.kind is Kind.SCRIPT) as effect:
        result = run(sql, params, many, context)
        cursor = context["cursor"]
        # With RETURNING, SQLite counts the rows only when the caller has fetched them.
        if statement.kind is Kind.ROWS and not cursor.description:
            effect.has_written = cursor.rowcount != 0
        return result


def _declare(run: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    """Watch the query of QuerySet.iterator, whose cursor on the server takes no probe."""
    cursor = context["cursor"].cursor
    if isinstance(cursor, psycopg.ServerCursor):
        if session := _find(cursor.connection):
            statement = classify(text_of(sql, cursor.connection))
            session.may_have_id |= statement.locks_rows
            if statement.functions and _calls_volatile(session, statement):
                with session.writing():
                    return run(sql, params, many, context)
    return run(sql, params, many, context)


def _find(inner: Any) -> Session | None:
    """Return the session for a connection of psycopg, if it needs watching."""
    reference = _wrappers.get(inner) if current_watch() else None
    wrapper = reference() if reference else None
    # During a reset, a wrapper has no attributes.
    is_current = getattr(wrapper, "connection", None) is inner
    return session_of(wrapper) if is_current and not inner.closed else None


def _calls_volatile(session: Session, statement: Statement, inner: Any = None) -> bool:
    """Return true if a function of a query may write.  Ask only once per process."""
    key = session.wrapper.alias, statement.functions
    if key not in _has_volatile:
        names = sorted(statement.functions)
        [(_has_volatile[key],)] = execute(
            inner or session.inner, _HAS_VOLATILE, [names]
        )
    return _has_volatile[key]


def _calls_only_orm(session: Session, statement: Statement) -> bool:
    """Return true if a query calls only the ORM's functions, and no namesake that may write."""
    has_their_names = statement.functions and statement.functions <= ORM_FUNCTIONS
    return bool(has_their_names) and not _calls_volatile(session, statement)


def _may_have_written(
    session: Session, statement: Statement, error: BaseException
) -> bool:
    """Judge a query whose probe has given no answer, so that a reader is still retried."""
    if not statement.functions:
        return True
    # The server itself has interrupted the query, as for a restart.
    if isinstance(error, psycopg.Error):
        if error.diag.source_function == "ProcessInterrupts":
            return False
    try:
        parameters = with_connect_timeout(session.wrapper.get_connection_params())
        with psycopg.connect(**parameters) as other:  # The task's own may be lost.
            return _calls_volatile(session, statement, other)
    except psycopg.Error:
        return True


class _Cursor(psycopg.Cursor[Any]):
    """Comes before the project's cursor class.  Outside a watch, it changes nothing."""

    def execute(self, query: Any, params: Any = None, **options: Any) -> Any:
        session = _find(self.connection)
        if session is None:
            return super().execute(query, params, **options)
        text = text_of(query, self.connection)
        statement = classify(text)
        is_unclear = statement.kind is Kind.UNCLEAR and not session.has_pending
        if is_unclear and self._takes_probe(query, params, options):
            session.may_have_id |= statement.locks_rows
            if _calls_only_orm(session, statement):
                # Report nothing in advance, so that a kill or an outage spares a reader.
                if self._run_with_probe(session, text, params):
                    note_write(session.wrapper)
                return self
            doubt = partial(_may_have_written, session, statement)
            with session.writing(doubt=doubt) as effect:
                effect.has_written = self._run_with_probe(session, text, params)
            return self
        with self._watching(session, statement):
            return super().execute(query, params, **options)

    def executemany(self, query: Any, *args: Any, **options: Any) -> None:
        with self._watching_query(query):
            super().executemany(query, *args, **options)

    def stream(self, query: Any, *args: Any, **options: Any) -> Iterator[Any]:
        with self._watching_query(query, has_count=False):
            yield from super().stream(query, *args, **options)

    @contextmanager
    def copy(self, statement: Any, *args: Any, **options: Any) -> Iterator[Any]:
        with self._watching_query(statement):
            with super().copy(statement, *args, **options) as copy:
                yield copy

    def _takes_probe(self, query: Any, params: Any, options: dict[str, Any]) -> bool:
        """Return true if psycopg sends a query as plain text, which can have statements."""
        return (
            isinstance(query, str | Composable)
            and (isinstance(self, psycopg.ClientCursor) or not params)
            and not (self.format or any(options.values()))
            and self.connection.pgconn.pipeline_status == PipelineStatus.OFF
        )

    def _run_with_probe(self, session: Session, text: str, params: Any) -> bool:
        """Run a query, and return true if it has written.  Hide the probe's results."""
        # psycopg has no public way to remove a result.  The line break ends a comment.
        if not session.may_have_id:
            super().execute(f"{text}\n;{_HAS_ID}", params, prepare=False)
            return self._results.pop().get_value(0, 0) == b"t"
        query = f"{_WRITTEN_ROWS};\n{text}\n;{_WRITTEN_ROWS}"
        super().execute(query, params, prepare=False)
        before, after = self._results.pop(0), self._results.pop()
        self._select_current_result(0)
        return before.get_value(0, 0) != after.get_value(0, 0)

    def _watching_query(
        self, query: Any, has_count: bool = True
    ) -> AbstractContextManager[None]:
        session = _find(self.connection)
        if session is None:
            return nullcontext()
        statement = classify(text_of(query, self.connection))
        return self._watching(session, statement, has_count)

    @contextmanager
    def _watching(
        self, session: Session, statement: Statement, has_count: bool = True
    ) -> Iterator[None]:
        """Surround a statement without a probe."""
        may_write = statement.kind in _MAY_WRITE
        if statement.functions:
            may_write = not session.has_pending and _calls_volatile(session, statement)
        if not may_write:
            with session.follow(statement):
                yield
            return
        with session.writing(statement.kind is Kind.SCRIPT) as effect:
            yield
            if statement.kind is Kind.ROWS and has_count:
                self._read_count(effect)

    def _read_count(self, effect: Effect) -> None:
        # In a pipeline the count comes later, and RETURNING gives one count per result.
        is_complete = self.connection.pgconn.pipeline_status == PipelineStatus.OFF
        if is_complete and len(self._results) <= 1:
            effect.has_written = self.rowcount != 0


@lru_cache(maxsize=16)  # Each connection of a worker has a class of its own.
def _extended(factory: type[Any]) -> type[Any]:
    return type(factory.__name__, (_Cursor, factory), {})
