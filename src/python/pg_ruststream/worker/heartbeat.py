"""The worker's rows in ruststream.external_workers.  No task depends on them.

Twin: src/cli/postgres/heartbeat.c
"""

import json
import os
import socket
import threading
import time
from contextlib import closing, suppress
from datetime import datetime
from typing import Any

import psycopg
from psycopg.sql import quote

from ..execution.deliveries import LOCKED
from .sessions import Session

# In seconds:
INTERVAL = 10
_SIGN_OFF = 1  # how long a stopping worker waits for the server


class Heartbeat:
    """Reports all subscriptions in one call, on the connection of its owner."""

    def __init__(self, session: Session, started_at: datetime) -> None:
        self.session = session
        self.identity = socket.gethostname(), os.getpid(), started_at
        self.due_at = 0.0
        self.rests_until = 0.0  # as the server has heard
        self.listed: list[str] = []

    def is_due(self, rest: float) -> bool:
        """Return true if it is time, or if the server would miss us during this rest."""
        now = time.monotonic()
        return now >= self.due_at or now + rest > self.rests_until + INTERVAL

    def send(self, subscriptions: dict[str, Any], rest: float) -> None:
        """Report the worker, which may now be silent for `rest` seconds.

        Raise an error only if the connection is lost, or if the schema has been updated.
        """
        if rest:
            for each in subscriptions.values():
                each["rest_ms"] = int(rest * 1000)
        # Sign off from the subscriptions that the worker no longer serves.
        report = dict.fromkeys(self.listed) | subscriptions
        if not report:
            return
        now = time.monotonic()
        self.due_at, self.rests_until = now + INTERVAL, now + rest
        try:
            version = self._call(self.session, report)
            self.listed = list(subscriptions)
            self.session.check_version(version)
        except psycopg.Error as error:
            if self.session.is_lost:
                raise
            if error.sqlstate != LOCKED:
                self.session.log_error("cannot send a heartbeat", error)

    def sign_off(self) -> None:
        """Close the session, and delete the rows.  If that fails, they expire."""

        def delete() -> None:
            with suppress(Exception), closing(self.session.copy()) as session:
                self._call(session, dict.fromkeys(self.listed))

        self.session.close()
        if self.listed:
            # Use a thread with its own connection, because the server may never answer.
            thread = threading.Thread(target=delete, daemon=True)
            thread.start()
            thread.join(_SIGN_OFF)

    def _call(self, session: Session, subscriptions: dict[str, Any]) -> str:
        """Send a heartbeat, and return the version of the schema."""
        report = json.dumps(subscriptions, ensure_ascii=False)
        arguments = ", ".join(quote(each) for each in (*self.identity, report))
        with session.transaction():
            rows = session.run(
                "SET LOCAL synchronous_commit = off",
                f"SELECT ruststream.version(), ruststream.heartbeat({arguments})",
            )
        return str(rows[0][0])
