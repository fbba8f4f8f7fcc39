"""Prepare a database: the extension if the project needs it, and test databases."""

import os
import re
import traceback
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.core.management.base import CommandError
from django.db import DatabaseError, connection, transaction

from ..api import applying, definitions
from ..api.extension import HAS_VIEWS, IS_C_EXTENSION, VIEWS, MissingExtension
from ..api.versions import VersionMismatch
from .adapter import Django
from .immediate import NEEDS_POSTGRESQL
from .operations import Derive
from .views import query

# This environment variable names the database that the test runner has created or kept.  The
# processes of "test --parallel" inherit no global variables.
_TEST_DATABASE = "_RUSTSTREAM_TEST_DATABASE"


def _needed_extension(plan: Any) -> bool | str:
    """Return the argument "extension" of apply."""
    for migration, _ in plan:
        if any(isinstance(operation, Derive) for operation in migration.operations):
            return VIEWS
    wanted: bool | str = getattr(settings, "RUSTSTREAM_EXTENSION", False)
    # The plain SQL edition refuses on_change with a hint that needs no extension.
    if any(step.startswith("on_change ") for step in definitions.steps):
        if wanted or query(f"SELECT {IS_C_EXTENSION}") == [(True,)]:
            return VIEWS
    return wanted


def handle_changes() -> None:
    """Do the waiting runs of on_change and derive, if the database can have any."""
    if query(HAS_VIEWS) == [(True,)]:
        query("SELECT ruststream.run_pending()")


def install(plan: Any) -> None:
    """Install the edition that the project needs, the schema and the queues."""
    if connection.vendor != "postgresql":
        raise CommandError(NEEDS_POSTGRESQL)
    template = None
    # The signals of migrate do not say that a test runner has called it.
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name == "create_test_db" and "keepdb" in frame.f_locals:
            os.environ[_TEST_DATABASE] = connection.settings_dict["NAME"]
            if not frame.f_locals["keepdb"]:
                test = connection.settings_dict["TEST"]
                template = test.get("TEMPLATE") or "template1"
    extension = _needed_extension(plan)
    try:
        applying.apply(
            Django(), extension=extension, with_steps=False, template=template
        )
    except (MissingExtension, VersionMismatch) as error:
        if template:
            # The next run would stop to ask about this database, or --keepdb would use it.
            connection.creation.destroy_test_db(verbosity=0)
        raise CommandError(error) from None


def stop_workers_for_tests() -> None:
    """In a test database, keep the server's workers from changing what a test sees.

    Call this in the transaction that defines the schedules, or one could run before.
    """
    name = connection.settings_dict["NAME"] or ""
    # The copies for --parallel have a number after the name.
    if os.environ.get(_TEST_DATABASE) not in (name, re.sub(r"_\d+$", "", name)):
        return
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT ruststream.alter_subscription(address, workers => 0)"
            " FROM ruststream_internal.visible_subscription WHERE workers > 0 AND is_own"
            f" AND {IS_C_EXTENSION}"
        )
        # The workers may have handled any part of the changes of data migrations.  If a
        # function fails, a test's own call of run_pending reports that.
        with suppress(DatabaseError), transaction.atomic():
            handle_changes()
