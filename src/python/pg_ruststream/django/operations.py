"""Migration operations for derived tables and materialized views."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from django.db import DEFAULT_DB_ALIAS
from django.db.migrations.operations.base import Operation

from ..logs import log
from . import immediate


class Derive(Operation):
    """Keep an existing materialized view fresh, or a new table equal to a query.

    The query becomes the view TABLE_view.  To change the query of an existing table,
    pass the former one as old_query.  Reversing the migration then keeps the table.

    The other arguments are those of ruststream.derive.  This needs the extension
    ruststream_derive, which migrate creates or asks for.
    """

    # If derive fails, the view must not stay, even in a migration that is not atomic.
    atomic = True

    def __init__(
        self,
        table: str,
        query: str | None = None,
        *,
        old_query: str | None = None,
        key: Sequence[str] | None = None,
        refresh_interval: timedelta | str | None = None,
        consistent: bool = False,
        deltas: bool | None = None,
        target_lag: timedelta | str | None = None,
    ) -> None:
        if old_query is not None and (query is None or isinstance(self, Underive)):
            raise TypeError("old_query is only for a Derive with a query")
        self.table = table
        self.query = query
        self.old_query = old_query
        self.key = None if key is None else list(key)
        self.refresh_interval = refresh_interval
        self.consistent = consistent
        self.deltas = deltas
        self.target_lag = target_lag

    def state_forwards(self, app_label: str, state: Any) -> None:
        """Change no model, because the table's model has managed = False."""

    def derive(self, editor: Any, query: str | None) -> None:
        if immediate.replaces_postgresql():
            log.warning("skipped deriving %s, which needs PostgreSQL", self.table)
        elif editor.connection.alias == DEFAULT_DB_ALIAS:
            table, view = editor.quote_name(self.table), None
            if query is not None:
                view = editor.quote_name(f"{self.table}_view")
                if self.old_query is not None:
                    editor.execute(f"DROP VIEW IF EXISTS {view}", None)
                # Otherwise default privileges could open closed sources through the view.
                create = f"CREATE VIEW {view} WITH (security_invoker) AS {query}"
                editor.execute(create, None)
            options = [self.refresh_interval, self.consistent, self.deltas]
            editor.execute(
                "SELECT ruststream.derive(%s, %s, %s, target_lag => %s,"
                " refresh_interval => %s, consistent => %s, deltas => %s)",
                [table, view, self.key, self.target_lag, *options],
            )

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        self.derive(editor, self.query)

    def database_backwards(self, app_label: str, editor: Any, *states: Any) -> None:
        if immediate.replaces_postgresql():
            return
        if self.old_query is not None:
            self.derive(editor, self.old_query)
        elif editor.connection.alias == DEFAULT_DB_ALIAS:
            table, view = map(editor.quote_name, [self.table, f"{self.table}_view"])
            # A CASCADE may have dropped a materialized view, and so its subscription.
            editor.execute(
                "SELECT ruststream.unsubscribe(%s) WHERE to_regclass(%s) IS NOT NULL",
                [table, table],
            )
            if self.query is not None:
                editor.execute(f"DROP TABLE {table}; DROP VIEW IF EXISTS {view}", None)

    def describe(self) -> str:
        kind = "materialized view" if self.query is None else "table"
        return f"{type(self).__name__} the {kind} {self.table}"


class Underive(Derive):
    """Undo the Derive with the same arguments.

    It drops a derived table and its view, but keeps a materialized view.
    """

    database_forwards = Derive.database_backwards
    database_backwards = Derive.database_forwards
