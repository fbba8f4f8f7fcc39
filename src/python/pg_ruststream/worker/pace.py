"""When the two loops of the plain edition poll: the dispatcher and the poller.

The server gives each poll a limit, which covers poll_interval and the known due times.
Within that limit, a loop polls more rarely the longer the worker is idle.  Finally it
rests, and polls only at the limit or after NOTIFY ruststream.  The loops share their idle
time, because a schedule enqueues tasks, and a task may publish to an SQL handler.

Twin: src/cli/postgres/pace.c
"""

import math
import time

from .mailbox import Mailbox

# In seconds:
REST_AFTER = 10  # without a task
_MAX_PAUSE = 1  # before the rest
# From one poll for a notification to the next:
_AFTER_TASK = 0.005
_AFTER_NO_TASK = 0.2  # So a flood costs the two loops together ten polls per second.


class Notifications:
    """The notifications that a loop has yet to answer with a poll."""

    def __init__(self) -> None:
        self.mailbox: Mailbox | None = None  # of the loop, once that has started
        self.is_pending = False
        self.taken_at = -math.inf

    def wake(self) -> None:
        """Let the loop choose the time of its next poll again."""
        if self.mailbox:
            self.mailbox.wake()

    def add(self) -> None:
        if not self.is_pending:
            self.is_pending = True
            self.wake()

    def take(self) -> None:
        """Call this before each poll."""
        if self.is_pending:
            self.is_pending, self.taken_at = False, time.monotonic()

    def next_poll(self, found_at: float) -> float:
        """Return the time of the answer, for a loop that has last found a task then."""
        if not self.is_pending:
            return math.inf
        was_useful = found_at > self.taken_at
        return self.taken_at + (_AFTER_TASK if was_useful else _AFTER_NO_TASK)


class Pace:
    """The state that both loops share.  It needs no lock, because each write is atomic."""

    def __init__(self) -> None:
        self.worked_at = time.monotonic()
        self.served_at = -math.inf  # when an SQL handler or a schedule has last run
        self.claimed_interval_ms: int | None = None  # the dispatcher's poll_interval
        self.for_dispatcher = Notifications()
        self.for_poller = Notifications()

    def notify(self) -> None:
        self.for_dispatcher.add()
        self.for_poller.add()

    def note_work(self) -> None:
        """Reset the idle time, because a task runs or has finished."""
        previous, self.worked_at = self.worked_at, time.monotonic()
        if self.worked_at - previous > min(_MAX_PAUSE, REST_AFTER):
            self.for_dispatcher.wake()
            self.for_poller.wake()

    def rests(self, polled_at: float) -> bool:
        return polled_at - self.worked_at >= REST_AFTER

    def next_poll(self, polled_at: float, busy_pause: float) -> float:
        """Return the time of the next poll, unless the server's limit is earlier."""
        if self.rests(polled_at):
            return math.inf
        idle = polled_at - self.worked_at
        return polled_at + min(max(busy_pause, idle / 10), _MAX_PAUSE)
