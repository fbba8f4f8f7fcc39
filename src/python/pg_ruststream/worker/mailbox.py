"""The only way in which other threads and signal handlers reach the dispatcher."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from ..logs import log


class Mailbox:
    """Calls that wait for the dispatcher's thread, and the request to stop.

    Queue.put can deadlock in a signal handler, so a plain lock wakes the reader.
    """

    def __init__(self, grace: float = 0) -> None:
        self.grace = grace
        self.calls: deque[Callable[[], Any]] = deque()
        self.wakeup = threading.Lock()  # The reader acquires it, and post releases it.
        self.is_stopping = False
        self.grace_ends_at = math.inf
        self.refusal: Exception | None = None  # why the worker has stopped itself
        self.read_at = time.monotonic()  # for the probe

    def post(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function in the dispatcher's thread."""
        self.calls.append(partial(function, *arguments))
        self.wake()

    def wake(self) -> None:
        if self.wakeup.locked():
            with suppress(RuntimeError):  # Another thread has just released it.
                self.wakeup.release()

    def stop(self, grace: float) -> None:
        """Claim no more tasks, and stop the running ones after so many seconds."""
        self.grace_ends_at = min(self.grace_ends_at, time.monotonic() + grace)
        self.is_stopping = True
        self.post(log.info, "finishing the running tasks, for at most %g s", grace)

    def refuse(self, error: Exception) -> None:
        """Stop the worker, which raises the error when its tasks have finished."""
        if not self.is_stopping:
            self.refusal = error
            self.stop(self.grace)

    def read(self, end: Callable[[], float]) -> None:
        """Make the calls that arrive until a time, which each of them can change."""
        while True:
            while self.calls:
                self.calls.popleft()()
            self.read_at = time.monotonic()
            if not self.wait(max(0, end() - self.read_at)):
                return

    def wait(self, seconds: float) -> bool:
        """Return true if a call may have arrived, and false after the time."""
        return self.wakeup.acquire(timeout=seconds)

    def pause(self, seconds: float) -> None:
        """Make the calls that arrive within so many seconds."""
        end = time.monotonic() + seconds
        self.read(lambda: end)
