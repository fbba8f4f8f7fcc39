"""The only way in which other threads and signal handlers reach the dispatcher."""

import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from ..logs import log


class Mailbox:
    """Calls that wait for the dispatcher's thread, and the request to stop."""

    def __init__(self) -> None:
        self.calls: SimpleQueue[Callable[[], Any]] = SimpleQueue()
        self.is_stopping = False
        self.grace_ends_at = math.inf
        self.read_at = time.monotonic()  # for the probe

    def post(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function in the dispatcher's thread."""
        self.calls.put(partial(function, *arguments))

    def stop(self, grace: float) -> None:
        """Claim no more tasks, and stop the running ones after so many seconds."""
        self.grace_ends_at = min(self.grace_ends_at, time.monotonic() + grace)
        self.is_stopping = True
        self.post(log.info, "finishing the running tasks, for at most %g s", grace)

    def read(self, end: Callable[[], float]) -> None:
        """Make the calls that arrive until a time, which each of them can change."""
        with suppress(Empty):
            while True:
                self.read_at = time.monotonic()
                self.calls.get(timeout=max(0, end() - self.read_at))()
                while not self.calls.empty():
                    self.calls.get()()

    def pause(self, seconds: float) -> None:
        """Make the calls that arrive within so many seconds."""
        end = time.monotonic() + seconds
        self.read(lambda: end)
