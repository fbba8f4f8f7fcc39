"""The logger, and limits for the lines that repeat."""

import logging
import math
import sys
import threading
import time
import traceback
from contextlib import suppress

log = logging.getLogger("ruststream")

#: The lines about tasks that have ended without a failure.  --quiet turns them off.
task_log = log.getChild("tasks")

# In seconds:
_INTERVAL = 20  # between two lines about one subject
_LONG_WAIT = 30  # before the first line about a wait for the server
_MAX_PAUSE = 600  # between two lines about one wait

# In characters:
MAX_NAME = 200  # of a task's name or id, as in ruststream.stat_function
_MAX_TEXT = 8000  # of a message, and of each exception in its traceback


def _clip(text: str) -> str:
    """Remove the middle of a long text.  The end of an error often has its cause."""
    half = _MAX_TEXT // 2
    return f"{text[:half]} [...] {text[-half:]}" if len(text) > _MAX_TEXT else text


def _clip_record(record: logging.LogRecord) -> bool:
    """Shorten a record's texts, because an error can quote a whole payload.

    A record of ordinary size stays unchanged.  Each record keeps its exc_info.
    """
    with suppress(Exception):  # The handler reports a value that cannot be formatted.
        if len(message := record.getMessage()) > _MAX_TEXT:
            record.msg, record.args = _clip(message), ()
        if record.exc_info:
            parts = traceback.format_exception(*record.exc_info)
            if any(len(part) > _MAX_TEXT for part in parts):
                record.exc_text = "".join(map(_clip, parts))
    return True


log.addFilter(_clip_record)


def printable(value: object) -> str:
    """Clip a row's value, and escape the characters that could forge a log line."""
    text = str(value)
    if len(text) > MAX_NAME:
        text = text[:MAX_NAME] + "..."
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


class Wait:
    """A wait for the server.  It has no limit, because a slow answer looks like a lost one."""

    def __init__(self) -> None:
        self.began_at = time.monotonic()
        self.logs_after = _LONG_WAIT

    def log_if_long(self) -> bool:
        """Log the wait, with growing pauses.  Return true if this call has logged it."""
        seconds = time.monotonic() - self.began_at
        if seconds < self.logs_after:
            return False
        while self.logs_after <= seconds:
            self.logs_after += min(self.logs_after, _MAX_PAUSE)
        log.warning(
            "still waiting for the server after %d s,"
            " which is normal during a long statement or a lock",
            seconds,
        )
        return True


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
