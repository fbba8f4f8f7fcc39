"""The adapter for SQLAlchemy 2 with the driver psycopg.  Handlers get a Session."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg
from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session, scoped_session

from .adapters import Adapter


class SQLAlchemy(Adapter):
    """The pool of an Engine, or the transaction of a Session or a Connection."""

    def __init__(self, bind: Engine | Connection | Session) -> None:
        if "asyncio" in type(bind).__module__:
            raise TypeError("pass a synchronous Session, for example with run_sync")
        self.bind = bind
        self.lent: dict[Any, Connection] = {}

    @contextmanager
    def connection(self) -> Iterator[Any]:
        if isinstance(self.bind, Engine):
            with self.bind.connect() as outer:
                # psycopg begins the transactions, so that it refuses a handler's commit.
                outer.execution_options(isolation_level="AUTOCOMMIT")
                yield from self.lend(outer)
        elif isinstance(self.bind, Connection):
            yield from self.lend(self.bind)
        else:
            self.bind.flush()
            yield from self.lend(self.bind.connection())

    def lend(self, outer: Connection) -> Iterator[Any]:
        """Yield the psycopg connection inside a Connection."""
        inner = outer.connection.driver_connection
        if not isinstance(inner, psycopg.Connection):
            raise TypeError("the engine's URL must begin with postgresql+psycopg://")
        if not outer.in_transaction():
            outer.begin()
        self.lent[inner] = outer
        try:
            yield inner
        finally:
            del self.lent[inner]
            if inner.closed:
                outer.invalidate()

    @contextmanager
    def argument(self, connection: Any) -> Iterator[Session]:
        outer = self.lent[connection]
        with Session(outer, join_transaction_mode="create_savepoint") as session:
            yield session
            session.commit()
        if isinstance(self.bind, Session | scoped_session):
            self.bind.expire_all()  # The test must see the handler's writes.
