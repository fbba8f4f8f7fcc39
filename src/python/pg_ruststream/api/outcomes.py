"""The exceptions that a task raises to choose the outcome of an attempt.

A reason is a string or an exception, and a delay is a number of seconds or a timedelta.
The constructors raise TypeError for anything else.
"""

from datetime import timedelta


def _interval(delay: float | timedelta) -> timedelta:
    """Return a delay as a timedelta, or raise TypeError."""
    if isinstance(delay, timedelta):
        return delay
    if isinstance(delay, bool) or not isinstance(delay, int | float):
        raise TypeError(f"delay takes seconds or a timedelta, not {delay!r}")
    return timedelta(seconds=delay)


class _WithReason(Exception):
    """An outcome whose first argument is its reason."""

    def __init__(self, reason: str | BaseException = ""):
        # Otherwise Retry(60) would silently take the delay for a reason.
        if not isinstance(reason, str | BaseException):
            raise TypeError(
                f"the first argument of {type(self).__name__} is the reason:"
                f" pass a string or an exception, not {reason!r}"
            )
        super().__init__(reason)


class Retry(_WithReason):
    """Roll back, and retry the task after the delay, by default the usual backoff."""

    def __init__(
        self, reason: str | BaseException = "", delay: float | timedelta | None = None
    ):
        super().__init__(reason)
        self.delay = None if delay is None else _interval(delay)


class Snooze(Exception):
    """Roll back, and run the task again after the delay without counting an attempt."""

    def __init__(self, delay: float | timedelta):
        super().__init__(delay)
        self.delay = _interval(delay)


class Discard(_WithReason):
    """Roll back, and finish the task as discarded.  The worker does not retry it."""


class DeadLetter(_WithReason):
    """Roll back, and make the task dead.  It runs again only if you redrive it."""


class TransactionEnded(Exception):
    """The handler has committed or rolled back, or tried to.  A retry would not help."""

    def __init__(self) -> None:
        super().__init__("a handler must not commit or roll back its transaction")
