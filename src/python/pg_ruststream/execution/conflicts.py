"""Limit how often a task starts again after conflicts with other sessions."""

import threading
from collections.abc import Hashable

from ..api.running import Delivery

MAX_CONFLICTS = 10  # The tenth conflict of an attempt is an ordinary failure.
_MAX_COUNTED_ATTEMPTS = 10_000


class Conflicts:
    """The number of conflicts of each recent attempt.  Any thread may use it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.counts: dict[Hashable, int] = {}  # by attempt, the latest one last

    def excuse(self, delivery: Delivery) -> bool:
        """Count a conflict.  Return true if the task may repeat its attempt."""
        attempt = delivery.subscription, delivery.id, delivery.attempt
        with self.lock:
            count = self.counts.pop(attempt, 0) + 1
            if count == MAX_CONFLICTS:
                return False
            self.counts[attempt] = count
            if len(self.counts) > _MAX_COUNTED_ATTEMPTS:
                del self.counts[next(iter(self.counts))]
            return True
