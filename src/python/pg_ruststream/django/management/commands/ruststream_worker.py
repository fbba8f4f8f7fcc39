"""manage.py ruststream_worker"""

import logging
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, ProgrammingError, connection, connections

from ....api import definitions, tasks
from ....logs import log
from ....worker import command
from ... import immediate
from ...adapter import Django
from ...apps import missing
from ...pool import without_pool


class Command(BaseCommand):
    help = (
        "Runs tasks until it gets SIGTERM or SIGINT, or with --drain until none is due."
    )

    def add_arguments(self, parser: Any) -> None:
        command.add_arguments(parser)

    def handle(self, *args: Any, **options: Any) -> None:
        if immediate.is_on():
            raise CommandError(
                "With RUSTSTREAM_IMMEDIATE, enqueued tasks never reach a worker."
                " Remove the setting to use one."
            )
        if not log.hasHandlers():
            handler = logging.StreamHandler()
            handler.setFormatter(logging.Formatter(command.LOG_FORMAT))
            log.addHandler(handler)
        if log.level == logging.NOTSET:
            log.setLevel(logging.INFO if options["verbosity"] else logging.WARNING)
        if not connection.settings_dict["AUTOCOMMIT"]:
            raise CommandError("The worker needs a database with AUTOCOMMIT.")
        _check_crons(options["queue"])
        _disconnect()
        command.Command(Django(), options, _check_migrated).main()


def _check_crons(queues: list[str] | None) -> None:
    """Raise CommandError if each run of a cron in these queues, or in any, would fail.

    cron itself cannot know that, because a worker without Django may serve the queue.
    """
    for task in tasks.tasks.values():
        if not isinstance(task, tasks.Cron) or (queues and task.queue not in queues):
            continue
        if task.is_async and task.takes_connection:
            raise CommandError(
                f"This worker can give no connection to the async cron {task.name}."
                " Put cron above Django's @task, and use the ORM."
                f" If another worker serves the queue {task.queue}, pass --queue."
            )


def _disconnect() -> None:
    """Close the connections of the checks, which would be forked, or exceed the limit."""
    for each in connections.all(initialized_only=True):
        each.close()
        if each.vendor == "postgresql":
            each.close_pool()


def _check_migrated() -> None:
    usual = connections[DEFAULT_DB_ALIAS]
    connections[DEFAULT_DB_ALIAS] = without_pool()
    try:
        names = missing()
    except ProgrammingError as error:
        raise CommandError(f"Run migrate first: {error}") from error
    finally:
        _disconnect()
        connections[DEFAULT_DB_ALIAS] = usual
    # A newer release may have pruned a cron.  Unlike a missing trigger, that loses no change.
    if all(f"cron {name}" in definitions.steps for name in names):
        for name in names:
            remedy = "Unless a newer release has removed it, run migrate."
            log.warning("The cron %s has no schedule. %s", name, remedy)
    else:
        raise CommandError(
            f"Run migrate first, to apply {', '.join(names)}."
            " If it has run, connect as the role that ran it."
        )
