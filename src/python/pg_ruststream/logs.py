"""The logger, and a limit for errors that repeat."""

import logging
import math
import threading
import time

log = logging.getLogger("ruststream")

#: The lines about tasks that have ended without a failure.  --quiet turns them off.
task_log = log.getChild("tasks")

_INTERVAL = 20  # seconds between two lines about one subject


def printable(value: object) -> str:
    """Escape the control characters with which a row's value could forge a log line."""
    text = str(value)
    return text if text.isprintable() else repr(text)


class ErrorLog:
    """Logs a lasting error a few times per minute.  All threads of a worker share one."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.logged_at: dict[str, float] = {}

    def add(self, subject: str, error: object) -> None:
        """Log "subject: error".  A subject names no task, so their number is bounded."""
        now = time.monotonic()
        with self.lock:
            if now < self.logged_at.get(subject, -math.inf) + _INTERVAL:
                return
            self.logged_at[subject] = now
        log.error("%s: %s", subject, " ".join(str(error).split()))
