"""Learn which settings the application makes on a new connection.

SQL cannot list custom settings such as app.region, so a reset can restore one only if we
know its name.  Running the setup again would not do: it may also add handlers to the
connection, or count it.
"""

import re
from contextlib import ExitStack
from typing import Any

import psycopg

from .adapters import text_of

# A name follows SET, or is quoted as for set_config.  A needless name does no harm.
_NAME = re.compile(
    r"""(?:\bSET\s+(?:SESSION\s+|LOCAL\s+)?|')([\w"$.]+)""", re.IGNORECASE
)


class Recorder:
    """Collects the possible names of settings from the statements of one connection."""

    def __init__(self, names: set[str]) -> None:
        self.names: set[str] | None = names
        self.undoing = ExitStack()

    def note(self, query: Any, parameters: Any, connection: Any = None) -> None:
        if self.names is None:
            return
        text = f"{text_of(query, connection)} {parameters!r}"
        if "set" in text.lower():
            self.names.update(name.replace('"', "") for name in _NAME.findall(text))

    def stop(self) -> None:
        """Ignore further statements.  A cursor's class stays: others may extend it."""
        self.names = None
        self.undoing.close()

    def cursor_class(self, base: type) -> type:
        """Return a subclass of a cursor that passes its statements to this object."""

        def execute(cursor: Any, query: Any, *rest: Any, **options: Any) -> Any:
            self.note(query, (rest, options), getattr(cursor, "connection", None))
            return base.execute(cursor, query, *rest, **options)  # type: ignore[attr-defined]

        return _subclass(base, execute=execute)

    def attach(self, connection: Any, adapted: Any) -> None:
        """Watch a driver's connection, and the object with which SQLAlchemy wraps it."""
        if isinstance(connection, psycopg.BaseConnection):
            driver: Any = connection  # only the subclasses declare this attribute
            driver.cursor_factory = self.cursor_class(driver.cursor_factory)
            return

        def log(logged: Any) -> None:
            self.note(logged.query, logged.args)

        def cursor(*arguments: Any, **options: Any) -> Any:
            result = base.cursor(*arguments, **options)
            result.__class__ = self.cursor_class(type(result))
            return result

        connection.add_query_logger(log)
        self.undoing.callback(connection.remove_query_logger, log)
        # asyncpg's loggers miss prepared statements, which SQLAlchemy's cursors use.
        base = type(adapted)
        adapted.__class__ = _subclass(base, cursor=cursor)
        self.undoing.callback(setattr, adapted, "__class__", base)


def _subclass(base: type, **methods: Any) -> type:
    """Return a subclass with the same layout, so that existing objects can change to it."""
    return type(base.__name__, (base,), {"__slots__": (), **methods})
