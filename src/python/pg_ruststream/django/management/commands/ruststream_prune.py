"""manage.py ruststream_prune"""

from typing import Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connection, transaction

from ....api import applying, definitions
from ....api.versions import VersionMismatch
from ...adapter import Django
from ...apps import prune


class Command(BaseCommand):
    help = "Removes the triggers and schedules that only other releases need."

    def handle(self, *args: Any, **options: Any) -> None:
        with transaction.atomic():
            try:
                applying.apply(Django(), with_steps=False)  # This waits for a migrate.
            except VersionMismatch as error:
                raise CommandError(error) from None
            for name, step in definitions.steps.items():
                if name.startswith("on_change "):
                    step(connection.connection, prunes=True)
            names = prune()
        for name in names if options["verbosity"] else []:
            self.stdout.write(f"removed {name}")
