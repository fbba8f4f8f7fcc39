"""Change a field that derived tables read, and check these tables after migrate."""

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connection
from django.db.migrations import AlterField, RemoveField
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from ..database.adapters import sqlstate
from . import immediate, views
from .views import query

# The seconds in which a worker may still report a problem that a migration has fixed.
PATIENCE = 10.0

# A row without a subscription is a trigger that a restore has left behind.
STOPPED = """
SELECT t.subscription, t.state, t.explanation, s.name = ANY (%(functions)s::text[])
FROM ruststream_internal.full_status AS t
    LEFT JOIN ruststream.subscriptions AS s ON s.name = t.subscription
WHERE t.state IN ('broken', 'copied') AND (s.name IS NULL
        OR s.name = ANY (%(functions)s::text[])
        OR s.kind = 'view')
    AND t.owner IN (SELECT rolname FROM pg_roles WHERE pg_has_role(oid, 'USAGE'))
ORDER BY 1
"""


class Rederive(Operation):
    """Run an AlterField although views read the field.

    Derived tables stay, and their columns get the new type.  Views and materialized
    views are created again, with their indexes, grants and calls of derive.
    """

    atomic = True

    def __init__(self, operation: AlterField) -> None:
        if not isinstance(operation, AlterField):
            raise TypeError("Rederive takes one AlterField")
        self.operation = operation

    def state_forwards(self, app_label: str, state: Any) -> None:
        self.operation.state_forwards(app_label, state)

    def database_forwards(self, app_label: str, editor: Any, *states: Any) -> None:
        is_default = editor.connection.alias == DEFAULT_DB_ALIAS
        if not is_default or editor.collect_sql or immediate.replaces_postgresql():
            return self.operation.database_forwards(app_label, editor, *states)
        old, new = map(_without_derived_relations, states)
        model = old.apps.get_model(app_label, self.operation.model_name)
        columns = []
        if self.allow_migrate_model(DEFAULT_DB_ALIAS, model):
            columns = _columns(model._meta.get_field(self.operation.name))
        with views.dropped(columns):
            self.operation.database_forwards(app_label, editor, old, new)

    # AlterField also goes back by going forwards between the swapped states.
    database_backwards = database_forwards

    def describe(self) -> str:
        return f"{self.operation.describe()}, and create its views again"


def _oid(model: Any) -> int | None:
    table = connection.ops.quote_name(model._meta.db_table)
    return query("SELECT to_regclass(%(table)s)::oid", table=table)[0][0]


def _without_derived_relations(state: ProjectState) -> ProjectState:
    """Return a copy in which the models of views and derived tables have no relations.

    For a primary key, Django alters each table that refers to it, even if its model is
    not managed.  It also adds a foreign key, which would make deletes in a source fail.
    """
    [(derived,)] = query(
        "SELECT array_agg(oid) FROM pg_class WHERE relkind IN ('v', 'm')"
        " OR oid IN (SELECT target FROM ruststream_internal.visible_subscription)"
    )
    models = {key: model.clone() for key, model in state.models.items()}
    for key, model in models.items():
        if not model.options.get("managed", True):
            if _oid(state.apps.get_model(*key)) in derived:
                fields = model.fields.items()
                model.fields = {name: f for name, f in fields if not f.is_relation}
    return ProjectState(models, state.real_apps)


def _columns(field: Any) -> list[tuple[int, str]]:
    """Return the column of a field, and those of the foreign keys that have its type."""
    oid = _oid(field.model)
    if not oid or not field.column:
        return []
    columns = [(oid, field.column)]
    for other in field.model._meta.get_fields(include_hidden=True):
        is_reverse = other.auto_created and not other.concrete
        if is_reverse and field in getattr(other.field, "foreign_related_fields", ()):
            columns += _columns(other.field)
    return columns


def explain_refusals(plan: Sequence[tuple[Any, bool]]) -> None:
    """Let the operations of migrate name the remedy if a view prevents them."""
    for migration, is_backwards in plan:
        method = "database_backwards" if is_backwards else "database_forwards"
        for operation in migration.operations:
            if type(operation) in (AlterField, RemoveField):
                setattr(operation, method, partial(_explained, operation, method))


def _explained(operation: Any, method: str, *arguments: Any) -> None:
    try:
        getattr(type(operation), method)(operation, *arguments)
    except DatabaseError as error:
        if isinstance(operation, AlterField) and sqlstate(error) == "0A000":
            remedy = (
                "wrap the operation: pg_ruststream.django.Rederive(migrations.AlterField(..))."
                " That keeps derived tables and materialized views, with their indexes"
                " and grants."
            )
        elif sqlstate(error) == "2BP01":
            remedy = (
                "change its query first. For a derived table, use"
                " pg_ruststream.django.Derive(table, query, old_query=..), which keeps it."
            )
        else:
            raise
        field = f"{operation.model_name}.{operation.name}"
        raise CommandError(f"{error}\nIf a view reads {field}, {remedy}") from error


def check(functions: list[str]) -> None:
    """Raise an error if a derived table of this role, or one of these functions, is stale."""
    deadline = time.monotonic() + PATIENCE
    while (rows := query(STOPPED, functions=functions)) and time.monotonic() < deadline:
        if any(state == "copied" for _, state, *_ in rows):
            break  # No worker changes that state.
        time.sleep(0.1)
    lines = [f"  {name} is {state}: {reason}" for name, state, reason, _ in rows]
    derived = {name: state for name, state, _, is_function in rows if not is_function}
    for name, state in derived.items():
        if state == "copied":
            [(literal,)] = query("SELECT quote_literal(%(name)s::text)", name=name)
            lines.append(
                f"Check that a worker may replace the rows of {name},"
                f" then run SELECT ruststream.resume({literal})."
            )
    if "broken" in derived.values():
        lines.append(
            "To repeat the call, add pg_ruststream.django.Derive to a new migration."
            " With a query and old_query, it keeps the table."
        )
    if lines:
        first = "The migrations are applied, but derived data is stale:"
        raise CommandError("\n".join([first, *lines]))
