"""Choose the adapter for an object, and import its framework only if necessary."""

from typing import Any

import psycopg

from .database.adapters import Adapter, Given, is_sqlalchemy


def adapt(database: Any) -> Adapter:
    """Return the adapter for a psycopg connection, or for an object of SQLAlchemy."""
    if isinstance(database, Adapter):
        return database
    if isinstance(database, psycopg.Connection):
        return Given(database)
    if is_sqlalchemy(database):
        from . import sqlalchemy

        return sqlalchemy.adapt(database)
    raise TypeError(f"{database!r} is not a synchronous connection")
