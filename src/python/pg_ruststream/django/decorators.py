"""Functions that follow a model.  A SQL handler publishes a task for each changed row.

They need ruststream_derive.  On the plain SQL edition, migrate fails with 0A000.
"""

import inspect
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from typing import Any, Unpack

from django.conf import settings
from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS
from django.db import connection as wrapper
from django.db import models, router
from django.db.utils import ConnectionRouter
from django.utils import timezone

from ..api import applying, definitions, tasks
from ..api.options import FunctionOptions
from ..api.outcomes import Discard
from ..api.tasks import Function
from ..database.adapters import execute
from ..logs import log
from .adapter import call

_INTEGERS = {"smallint", "integer", "bigint"}

# A router may choose among its replicas at random, and Django cannot list them.
_REPLICA_SAMPLES = 200

# The model whose function is running.
_followed: ContextVar[Any] = ContextVar("the followed model", default=None)


def _chosen_for_write(model: Any, **hints: Any) -> str | None:
    """Return the database that a router of the project names for writes, or None.

    router.db_for_write would also return the default for a model that the project only
    reads from another database.
    """
    # A router may refuse the writes of a read-only model by raising any error.
    with suppress(Exception):
        for own in router.routers:
            method = getattr(own, "db_for_write", None)
            if method and (alias := method(model, **hints)):
                return alias
    return None


def _chosen_for_read(model: Any, **hints: Any) -> str:
    """Return the database from which the project would read a model without our router."""
    project = ConnectionRouter([own for own in router.routers if own is not _ROUTER])
    return str(project.db_for_read(model, **hints))


@cache
def _usual_replicas(followed: Any) -> set[str]:
    """Return the databases among which the project chooses to read a followed model."""
    return {_chosen_for_read(followed) for _ in range(_REPLICA_SAMPLES)}


def _is_in_default(model: Any, followed: Any, hints: dict[str, Any]) -> bool:
    """Return true if the project's routers show that default has the rows of a model."""
    # The database cache passes an imitation of a model, which lacks this attribute.
    concrete = getattr(model._meta, "concrete_model", model)
    if concrete is followed._meta.concrete_model:
        return True
    if written := _chosen_for_write(model, **hints):
        if written != DEFAULT_DB_ALIAS:
            return False
        # Many routers return default for all writes, even if the table is not there.
        if concrete._meta.managed and router.allow_migrate_model(written, concrete):
            return True
    # The followed model is in default, so each database that serves it is a replica.
    read = _chosen_for_read(model, **hints)
    return read == _chosen_for_read(followed) or read in _usual_replicas(followed)


class _PrimaryRouter:
    """Keeps these functions from reading a replica, which may still lack the change."""

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        followed = _followed.get()
        if followed and _is_in_default(model, followed, hints):
            return DEFAULT_DB_ALIAS
        return None


_ROUTER = _PrimaryRouter()


def _call_on_primary(model: Any, function: Function, argument: Any) -> Any:
    """Call the function that follows a model, with our router before the project's."""
    if router.routers and _ROUTER not in router.routers:  # A test can replace the list.
        router.routers = [_ROUTER, *router.routers]
    token = _followed.set(model)
    try:
        return call(function, argument)
    finally:
        _followed.reset(token)


def on_change(
    model: type[models.Model],
    *,
    fields: Sequence[str],
    backfill: bool = True,
    **options: Unpack[FunctionOptions],
) -> Callable[[Function], Function]:
    """Call function(pk) after a row was inserted or deleted, or these fields changed.

    With backfill, also call it for the rows that exist at the first migrate.  The
    options name, queue, priority, max_attempts, retry_delay and timeout work as for
    pg_ruststream.task.  The function is always atomic.
    """
    columns = [_field(model, name).column for name in fields]

    def decorate(function: Function) -> Function:
        def run(connection: Any, pk: Any) -> Any:
            return _call_on_primary(model, function, model._meta.pk.to_python(pk))

        _follow(model, columns, _task(function, run, options), backfill, "true")
        return function

    return decorate


def each(
    model: type[models.Model], *, done: str, **options: Unpack[FunctionOptions]
) -> Callable[[Function], Function]:
    """Call function(instance) for each row whose field `done` is NULL, and set the field.

    The options are those of on_change.
    """
    field = _field(model, done)
    if not isinstance(field, models.DateTimeField) or not field.null:
        raise TypeError(f"{field} must be a DateTimeField with null=True")
    if "pre_save" in vars(field):
        raise ValueError(f"two functions use {field} as done")

    # An instance may be older than the task.  Its save must not repeat the task.
    def pre_save(instance: models.Model, add: bool) -> Any:
        value = getattr(instance, done)
        return models.F(done) if value is None and not add else value

    field.pre_save = pre_save
    table, key, column = map(
        wrapper.ops.quote_name,
        [model._meta.db_table, model._meta.pk.column, field.column],
    )
    is_pending = f"EXISTS (SELECT FROM {table} WHERE {key} = $1 AND {column} IS NULL)"

    def decorate(function: Function) -> Function:
        def run(connection: Any, pk: Any) -> Any:
            rows = model._base_manager.using(DEFAULT_DB_ALIAS)
            row = rows.filter(pk=pk, **{done: None})
            # A lock would make requests wait.  The tasks of one row run in turn anyway.
            for instance in row:
                result = _call_on_primary(model, function, instance)
                if not row.update(**{done: timezone.now()}):
                    if _is_from_another(connection, table, key, instance):
                        raise Discard(f"another transaction has set {done}")
                return result

        task = _task(function, run, options)
        _follow(model, [field.column], task, True, is_pending)
        return function

    return decorate


def _task(function: Function, run: Function, options: FunctionOptions) -> tasks.Task:
    """Return the task whose function `run` calls the user's function."""
    if options.get("atomic") is False:
        raise ValueError("on_change and each are always atomic: enqueue another task")
    named: dict[str, Any] = {"name": tasks.name_of(function), **options}
    is_async = inspect.iscoroutinefunction(function)
    return tasks.InTurn(function=run, wraps_coroutine=is_async, **named)


def _is_from_another(connection: Any, table: str, key: str, instance: Any) -> bool:
    """Return true if a row exists, and another transaction has written its version."""
    for writer, own in execute(
        connection,
        "SELECT xmin::text::bigint, pg_current_xact_id()::text::bigint"
        f" FROM {table} WHERE {key} = %s",
        [instance._meta.pk.get_db_prep_value(instance.pk, wrapper)],
    ):
        # xmin lacks the epoch, and may belong to a savepoint of this transaction.
        writer = own + (writer - own + 2**31) % 2**32 - 2**31
        status = execute(connection, "SELECT pg_xact_status(%s)", [str(writer)])
        return status == [("committed",)]
    return False


def _field(model: type[models.Model], name: str) -> Any:
    """Return a field, or raise an error if a trigger on the model's table cannot see it."""
    field = model._meta.get_field(name)
    if field not in model._meta.concrete_model._meta.local_concrete_fields:
        raise ValueError(f"{field} is not a column of {model._meta.db_table}")
    return field


def _is_of_tenants(model: type[models.Model]) -> bool:
    """Return true if django-tenants creates a model's table in each tenant's schema."""
    options = model._meta.concrete_model._meta
    if not options.managed:  # Its table may exist only once, in a shared schema.
        return False
    app = options.app_config
    listed = getattr(settings, "TENANT_APPS", [])
    # The setting names either an application's package or its AppConfig.
    config = f"{type(app).__module__}.{type(app).__name__}"
    return app is not None and (app.name in listed or config in listed)


def _kept(
    connection: Any, name: str, table: str, columns: list[str], is_each: bool
) -> list[str]:
    """Return the extra columns that another release has chosen for a function.

    Raise an error if the function cannot serve both releases.
    """
    rows = execute(
        connection,
        "SELECT source = %s::regclass, columns::text[] FROM ruststream.sources"
        " WHERE subscription = %s",
        [table, name],
    )
    kept = [column for _, old in rows for column in old if column not in columns]
    if (kept and is_each) or not all(is_same for is_same, _ in rows):
        raise CommandError(
            f"Another release has defined {name} for another model, or another field as"
            " done. Pass another name, or run ruststream_prune if that release is gone."
        )
    if kept:
        remedy = "If no release needs that, run ruststream_prune."
        log.warning("%s also follows %s. %s", name, ", ".join(kept), remedy)
    return kept


def _follow(
    model: type[models.Model],
    columns: list[str],
    task: tasks.Task,
    backfill: bool,
    condition: str,
) -> None:
    """Register a task, and the step of migrate that lets changes of a model publish it."""
    if not model._meta.pk.column:
        raise TypeError(f"{model._meta.label} has a composite primary key")
    if _chosen_for_write(model) not in (None, DEFAULT_DB_ALIAS):
        raise ValueError(f"{model._meta.label} is not in the default database")
    if _is_of_tenants(model):
        raise ValueError(
            f"{model._meta.label} has a table per tenant, but a function can follow only"
            " one table: enqueue a task where your code writes the row"
        )
    if task.name in tasks.tasks:
        raise ValueError(f"two tasks have the name {task.name}, so pass another name")
    tasks.register(task)

    def define(connection: Any, *, prunes: bool = False) -> None:
        table = wrapper.ops.quote_name(model._meta.db_table)
        key = model._meta.pk
        # Another release may have widened the key, so the model may have its old type.
        query = "SELECT attname, atttypid::regtype::text FROM pg_attribute"
        query += " WHERE attrelid = to_regclass(%s)"
        types = dict(execute(connection, query, [table]))
        if not types.keys() >= {key.column, *columns}:
            return  # A migration is not applied.  migrate and the worker report that.
        is_each = condition != "true"
        kept = [] if prunes else _kept(connection, task.name, table, columns, is_each)
        key_type = types[key.column]
        old = execute(
            connection,
            "SELECT p.proargtypes[0]::regtype::text FROM ruststream.subscriptions AS s"
            " JOIN pg_proc AS p ON p.oid = to_regprocedure(s.handler) WHERE s.name = %s",
            [task.name],
        )
        key_types = {key_type, *(name for (name,) in old)}
        publisher = task.create_publisher(connection, key_type, condition)
        applying.call(
            connection,
            "on_change",
            table,
            publisher,
            key=[key.column],
            columns=columns + kept,
            name=task.name,
            backfill=backfill,
        )
        execute(
            connection,
            "SELECT ruststream.unsubscribe(subscription, source) FROM ruststream.sources"
            " WHERE subscription = %s AND source <> %s::regclass",
            [task.name, table],
        )
        # A migration leaves the subscription broken if keys may have vanished.  But
        # integers keep their values, and each does nothing for a row that is gone.
        state = "SELECT state FROM ruststream.status WHERE subscription = %s"
        is_resized = len(key_types) > 1 and key_types <= _INTEGERS
        if is_resized or (
            is_each and execute(connection, state, [task.name]) == [("broken",)]
        ):
            applying.call(connection, "refresh", task.name)

    definitions.steps[f"on_change {task.name}"] = define
