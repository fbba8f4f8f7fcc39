"""The logger, and a limit for errors that repeat."""

import logging
import math
import sys
import threading
import time
from contextlib import suppress

log = logging.getLogger("ruststream")

#: The lines about tasks that have ended without a failure.  --quiet turns them off.
task_log = log.getChild("tasks")

_INTERVAL = 20  # seconds between two lines about one subject


def printable(value: object) -> str:
    """Escape the control characters with which a row's value could forge a log line."""
    text = str(value)
    return text if text.isprintable() else repr(text)


def reopen_streams() -> None:
    """Replace sys.stdout and sys.stderr if a task has closed them, also in our log.

    Otherwise logging would raise ValueError, and so end the process.  Closing a standard
    stream leaves its descriptor open.
    """
    for name, descriptor in ("stdout", 1), ("stderr", 2):
        old = getattr(sys, name)
        if not getattr(old, "closed", False):
            continue
        with suppress(OSError):  # The task has closed the descriptor too.
            new = open(descriptor, "w", 1, errors="backslashreplace", closefd=False)
            setattr(sys, name, new)
            for handler in *log.handlers, *logging.root.handlers:
                if isinstance(handler, logging.StreamHandler) and handler.stream is old:
                    handler.stream = new  # setStream would flush the closed stream.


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
