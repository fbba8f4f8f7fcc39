"""The exceptions that decide how an attempt ends."""

from datetime import timedelta


def _interval(delay: float | timedelta | None) -> timedelta | None:
    return timedelta(seconds=delay) if isinstance(delay, int | float) else delay


class Retry(Exception):
    """Undo the transaction, and run it again after the delay or the backoff."""

    def __init__(self, reason: str = "", delay: float | timedelta | None = None):
        super().__init__(reason)
        self.delay = _interval(delay)


class Snooze(Exception):
    """Undo the transaction, and run it again after the delay.  No attempt counts."""

    def __init__(self, delay: float | timedelta):
        super().__init__(delay)
        self.delay = _interval(delay)


class Discard(Exception):
    """Undo the transaction, and end the task."""


class DeadLetter(Exception):
    """Undo the transaction, and make the task a dead letter."""


class TransactionEnded(Exception):
    """The handler has ended its transaction, or has tried to.  A retry would not help."""

    def __init__(self) -> None:
        super().__init__("a handler must not commit or roll back its transaction")
