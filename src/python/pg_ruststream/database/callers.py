"""Run one statement in the application's transaction, through the application's driver.

A statement has {} for each value.  Values are texts or None, because drivers disagree
about other types, and applications change how drivers convert JSON.
"""

from collections.abc import Callable, Sequence
from typing import Any

import psycopg
from psycopg.rows import tuple_row

from .adapters import check_encoding, execute, is_django, is_sqlalchemy

Values = Sequence[str | None]

#: Functions that can answer a call of query instead of the database, as Django's setting
#: RUSTSTREAM_IMMEDIATE does.  Each returns the rows, or None to decline.
substitutes: list[Callable[[Any, str, Values], list[Any] | None]] = []


def _marked(statement: str, values: Values, marker: str) -> str:
    """Put a driver's markers into a statement.  A marker has {} for its number."""
    markers = [marker.format(n + 1) for n in range(len(values))]
    return statement.format(*(f"CAST({m} AS pg_catalog.text)" for m in markers))


def _is_from(value: object, package: str) -> bool:
    return any(c.__module__.startswith(f"{package}.") for c in type(value).__mro__)


def _for_sqlalchemy(statement: str, values: Values) -> tuple[Any, dict[str, Any]]:
    """Return the arguments of execute.

    The driver's own connection would not do: with asyncpg, SQLAlchemy sends BEGIN only
    before its own first statement.
    """
    from sqlalchemy import text

    named = {f"v{n}": value for n, value in enumerate(values, 1)}
    return text(_marked(statement, values, ":v{}")), named


def query(connection: Any, statement: str, values: Values) -> list[Any]:
    """Return the rows of a statement.  Raise TypeError for an unsuitable connection."""
    for substitute in substitutes:
        if (rows := substitute(connection, statement, values)) is not None:
            return rows
    if isinstance(connection, psycopg.Connection):
        return execute(connection, _marked(statement, values, "%s"), values)
    if is_django(connection):
        with connection.cursor() as cursor:
            cursor.execute(_marked(statement, values, "%s"), values)
            return cursor.fetchall()
    is_async = _is_from(connection, "sqlalchemy.ext.asyncio")
    if is_sqlalchemy(connection) and hasattr(connection, "execute") and not is_async:
        return connection.execute(*_for_sqlalchemy(statement, values)).all()
    raise TypeError(
        f"{type(connection).__name__} is not a synchronous connection or session:"
        " pass one of psycopg 3, SQLAlchemy or Django as the first argument,"
        " or use the function whose name ends in _async"
    )


async def query_async(connection: Any, statement: str, values: Values) -> list[Any]:
    """Do the same as query, for an async connection."""
    if isinstance(connection, psycopg.AsyncConnection):
        check_encoding(connection)
        async with psycopg.AsyncClientCursor(connection, row_factory=tuple_row) as c:
            await c.execute(_marked(statement, values, "%s"), values)
            return await c.fetchall()
    if is_django(connection):
        from asgiref.sync import sync_to_async

        return await sync_to_async(query)(connection, statement, values)
    # A pool of asyncpg also has fetch, but would commit the task separately.
    if _is_from(connection, "asyncpg") and hasattr(connection, "transaction"):
        return await connection.fetch(_marked(statement, values, "${}"), *values)
    is_async = _is_from(connection, "sqlalchemy.ext.asyncio")
    if is_async and hasattr(connection, "execute"):
        return (await connection.execute(*_for_sqlalchemy(statement, values))).all()
    raise TypeError(
        f"{type(connection).__name__} is not an async connection or session:"
        " pass one as the first argument, or use the function without _async"
    )
