"""The application, which lets migrate apply the definitions."""

import sys
import traceback
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.core.management.commands import migrate
from django.db import DEFAULT_DB_ALIAS, ProgrammingError, connection, transaction
from django.db.models.signals import post_migrate, pre_migrate
from django.utils.module_loading import autodiscover_modules

from ..api import applying, definitions, schedules
from . import backend, databases, immediate, notices, rederive, stray_writes
from .adapter import Django, resume_copies
from .writes import drivers


class Config(AppConfig):
    name = "pg_ruststream.django"
    label = "ruststream"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # This precedes the import of any model, and so of any task.
        if not settings.is_overridden("TASKS"):
            settings.TASKS = {"default": {"BACKEND": "pg_ruststream.django.Backend"}}

    def ready(self) -> None:
        backend.register()
        immediate.register()
        stray_writes.register()
        drivers.register()
        autodiscover_modules("tasks")
        checks.register(check_applied, checks.Tags.database)
        pre_migrate.connect(before_migrate, self)
        post_migrate.connect(after_migrate, self)


def before_migrate(using: str, verbosity: int, **kwargs: Any) -> None:
    """Install the schema and the queues, which the migrations may use."""
    if using == DEFAULT_DB_ALIAS and not immediate.replaces_postgresql():
        plan = kwargs.get("plan") or []
        databases.install(plan)
        rederive.explain_refusals(plan)
        if verbosity:
            notices.print_during(plan, kwargs.get("stdout") or sys.stdout)
        # A copied subscription would not follow the migrations.
        resume_copies()


def after_migrate(using: str, verbosity: int, **kwargs: Any) -> None:
    """Apply the definitions of the code.  flush also sends this signal, without a plan.

    Delete nothing, because a newer release may be running, or may come back.
    """
    if using != DEFAULT_DB_ALIAS or immediate.replaces_postgresql():
        return
    if "plan" not in kwargs:
        # Data migrations send the same signal to create permissions.
        modules = {f.f_globals.get("__name__") for f, _ in traceback.walk_stack(None)}
        if "django.core.management.commands.flush" in modules:
            flush()
        return
    with transaction.atomic():
        # With its steps, apply would also name the kept crons, but with another remedy.
        applying.apply(Django(), with_steps=False)
        for step in definitions.steps.values():
            step(connection.connection)
        databases.stop_workers_for_tests()
    lines = [f"skipped {name}, which needs a later migration" for name in missing()]
    lines += [
        f"kept {name}, which this code lacks. If no release has it, run ruststream_prune"
        for name in sorted(applied() - defined())
    ]
    for line in lines if verbosity else []:
        (kwargs.get("stdout") or sys.stdout).write(f"ruststream: {line}\n")
    rederive.check(sorted(defined() - set(missing())))


def flush() -> None:
    """Delete all tasks, including those for the rows that flush has just deleted.

    Schedules that were made at run time are data too.
    """
    resume_copies()
    with connection.cursor() as cursor:
        databases.handle_changes()
        for name in schedules.names(connection.connection, is_cron=False):
            schedules.delete(connection.connection, name, is_cron=False)
        cursor.execute(f"DELETE FROM {definitions.TABLE}")


def publishers() -> dict[str, str]:
    """Return the handler of each subscription of on_change and each."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT name, handler FROM ruststream.subscriptions"
            " WHERE starts_with(handler, %s)",
            [f"{definitions.SCHEMA}.publish_"],
        )
        return dict(cursor.fetchall())


def crons() -> set[str]:
    """Return the functions of cron that have a schedule in the database."""
    connection.ensure_connection()
    with connection.wrap_database_errors:
        return schedules.names(connection.connection, is_cron=True)


def applied() -> set[str]:
    """Return the functions for which the database publishes tasks."""
    return publishers().keys() | crons()


def defined() -> set[str]:
    """Return the names of the functions of on_change, each and cron."""
    return {step.partition(" ")[2] for step in definitions.steps}


def missing() -> list[str]:
    """Return the functions for which the database publishes no tasks."""
    return sorted(defined() - applied())


def _not_applied() -> list[str]:
    """Describe each queue and function that the code defines and the database lacks."""
    queues, functions = set(definitions.queues), defined()
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_catalog.to_regclass(%s)", [definitions.QUEUES])
        if cursor.fetchone() != (None,):
            cursor.execute(f"SELECT name FROM {definitions.QUEUES}")
            queues -= {name for (name,) in cursor.fetchall()}
            if functions:  # Reading them needs further privileges.
                functions -= applied()
    subjects = [f"queue {name}" for name in sorted(queues)]
    return subjects + [f"function {name}" for name in sorted(functions)]


def check_applied(**kwargs: Any) -> list[checks.Warning]:
    """Return the warnings of "check --database" about definitions that need migrate."""
    is_selected = DEFAULT_DB_ALIAS in (kwargs.get("databases") or [])
    if not is_selected or connection.vendor != "postgresql":
        return []
    # migrate runs the checks too, just before it applies the definitions.
    callers = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(None))
    if any(isinstance(caller, migrate.Command) for caller in callers):
        return []
    try:
        texts = [f"The {subject} is not applied." for subject in _not_applied()]
    except ProgrammingError as error:
        texts = [f"The applied definitions cannot be read: {error}"]
    hint = 'Run "manage.py migrate". If it has run, connect as the role that ran it.'
    return [checks.Warning(text, hint=hint, id="ruststream.W002") for text in texts]


def prune() -> list[str]:
    """Delete the subscriptions whose functions are gone, and return their names."""
    stale = applied() - defined()
    with connection.cursor() as cursor:
        for name in stale & crons():
            schedules.delete(connection.connection, name, is_cron=True)
        for name in stale & publishers().keys():
            cursor.execute("SELECT ruststream.unsubscribe(%s)", [name])
        # A function is also unused if its key has got another type.
        cursor.execute(
            "SELECT oid::regprocedure::text FROM pg_proc"
            " WHERE pronamespace = %s::regnamespace AND starts_with(proname, 'publish_')"
            " AND oid <> ALL (%s::regprocedure[])",
            [definitions.SCHEMA, list(publishers().values())],
        )
        for (unused,) in cursor.fetchall():
            cursor.execute(f"DROP FUNCTION {unused}")
    return sorted(stale)
