"""Migration operations for derived tables."""

from collections.abc import Sequence
from typing import Any

from django.db import DEFAULT_DB_ALIAS
from django.db.migrations.operations.base import Operation


class Derive(Operation):
    """Keep a new table equal to a query, which becomes the view TABLE_view.

    key names the columns that identify a row.  This needs the extension: on the plain
    SQL edition, the migration fails with SQLSTATE 0A000.
    """

    # If derive fails, the view must not stay, even in a migration that is not atomic.
    atomic = True

    def __init__(self, table: str, query: str, *, key: Sequence[str]) -> None:
        self.table = table
        self.query = query
        self.key = list(key)

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Change no model, because the table's model has managed = False."""

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        if editor.connection.alias == DEFAULT_DB_ALIAS:
            table, view = map(editor.quote_name, [self.table, f"{self.table}_view"])
            editor.execute(f"CREATE VIEW {view} AS {self.query}", None)
            arguments = [table, view, self.key]
            editor.execute("SELECT ruststream.derive(%s, %s, %s)", arguments)

    def database_backwards(self, app_label: str, editor: Any, *states: Any) -> None:
        if editor.connection.alias == DEFAULT_DB_ALIAS:
            table, view = map(editor.quote_name, [self.table, f"{self.table}_view"])
            editor.execute("SELECT ruststream.unsubscribe(%s)", [self.table])
            editor.execute(f"DROP TABLE {table}; DROP VIEW {view}", None)

    def describe(self) -> str:
        return f"{type(self).__name__} the table {self.table}"


class Underive(Derive):
    """Drop a derived table and its view.  It takes the arguments of their Derive."""

    database_forwards = Derive.database_backwards
    database_backwards = Derive.database_forwards
