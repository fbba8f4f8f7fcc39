"""manage.py ruststream_worker"""

import logging
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import ProgrammingError, connection, connections

from ....logs import log
from ....worker.worker import CONCURRENCY, POOL_SIZE, Worker
from ...adapter import Django
from ...apps import missing


class Command(BaseCommand):
    help = "Runs tasks until it gets SIGTERM or SIGINT."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--concurrency",
            type=int,
            default=CONCURRENCY,
            help="the number of tasks at a time",
        )
        parser.add_argument(
            "--pool-size",
            type=int,
            default=POOL_SIZE,
            help="the number of connections that the tasks share",
        )
        parser.add_argument(
            "--queue", action="append", help="serve only this queue; may be repeated"
        )

    def handle(self, *args: Any, **options: Any) -> None:
        if not log.hasHandlers():
            log.addHandler(logging.StreamHandler())
            log.setLevel(logging.INFO if options["verbosity"] else logging.WARNING)
        if not connection.get_autocommit():
            raise CommandError("The worker needs a database with AUTOCOMMIT.")
        try:
            names = missing()
        except ProgrammingError as error:
            raise CommandError(f"Run migrate first: {error}") from error
        if names:
            raise CommandError(
                f"Run migrate first, to apply {', '.join(names)}."
                " If it has run, connect as the role that ran it."
            )
        # The checks have opened connections, which would exceed the worker's limit.
        connections.close_all()
        connection.close_pool()
        Worker(
            Django(),
            concurrency=options["concurrency"],
            pool_size=options["pool_size"],
            queues=options["queue"],
        ).run()
