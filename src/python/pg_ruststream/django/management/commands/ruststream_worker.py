"""manage.py ruststream_worker"""

import logging
from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import ProgrammingError, connection

from ....deliveries import log
from ....worker import Worker
from ...adapter import Django
from ...apps import missing


class Command(BaseCommand):
    help = "Runs tasks until it gets SIGTERM or SIGINT."

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--concurrency", type=int, default=1, help="the number of tasks at a time"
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
        concurrency, queues = options["concurrency"], options["queue"]
        Worker(Django(), concurrency=concurrency, queues=queues).run()
