"""The dispatcher claims a task for each free slot, in rounds of one commit:

    BEGIN; ack the tasks that began no transaction; claim from the due queues; COMMIT

It claims nothing in advance, because a claim uses an attempt, and keeps the task from
other workers.  It has its own thread, so a blocked event loop loses no lease.  Other
threads reach it only through `post`.  All times are those of time.monotonic.
"""

import math
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

import psycopg

from ..database.adapters import AsyncAdapter, sqlstate
from ..database.pool import Permits
from ..execution import results
from ..execution.attempts import Attempt
from ..execution.deliveries import LOCKED, Subscription, label
from ..execution.locked import LockedQueue
from ..logs import log
from .executor import Executor, Job
from .leases import Lease, Leases
from .sessions import RETRY_DELAY, Session, Waiter

# In seconds:
_TICK = 0.1  # the precision of timeouts and extensions
_LINGER = 0.01  # how long a round waits for the tasks of the previous round
_WAIT = 5  # the length of one wait in the server
_MIN_POLL = 0.005
_MAX_POLL = 0.5
_MAX_BURST = 1  # how much of a rate limit one claim may use

# In rows:
_MAX_ROUND = 500  # The server refuses 1,000 in one transaction.
_MAX_CLAIM = 100  # A larger claim may return fewer rows although more are due.


class _SuspectInSet(Exception):
    """Rolls a round back, which returns the attempts to its tasks."""


class Dispatcher:
    """Keeps up to `concurrency` tasks running in an executor."""

    def __init__(self, session: Session, concurrency: int) -> None:
        self.session = session
        self.concurrency = concurrency
        self.events: SimpleQueue[Callable[[], Any]] = SimpleQueue()
        self.is_stopping = False
        self.leases = Leases(session)

        self.turns: dict[str, Subscription] = {}  # The first has waited longest.
        self.due: set[str] = set()  # may have a task
        self.skipped_until: dict[str, float] = {}  # after an error
        self.single_claims: Counter[str] = Counter()  # remain after a crash
        self.claimed_at: dict[str, float] = {}

        # With row locks, each slot claims for itself, and one per queue at a time.
        self.locked: dict[str, LockedQueue] = {}
        self.locked_slots: Counter[str] = Counter()
        self.claiming: set[str] = set()

        self.latest: set[Lease] = set()  # the running tasks of the last round
        self.round_at = self.polled_at = self.waited_at = -math.inf
        self.waiter: Waiter | None = None
        self.is_waiting = False

    def post(self, function: Callable[..., Any], *arguments: Any) -> None:
        """Call a function in the dispatcher's thread.  A signal handler may do this."""
        self.events.put(partial(function, *arguments))

    def stop(self) -> None:
        """Claim no more tasks.  Any thread may call this."""
        self.is_stopping = True
        self.post(log.info, "finishing the running tasks")

    def run(
        self, subscriptions: list[Subscription], executor: Executor, polls: bool
    ) -> None:
        """Dispatch until stop was called, and the tasks have finished."""
        self.executor = executor
        self.turns = {each.name: each for each in subscriptions}
        self.locked = {s.name: LockedQueue(s) for s in subscriptions if not s.lease}
        self.due = set(self.turns)
        if not polls:
            self.waiter = Waiter(self.session.adapter, partial(self.post, self.on_wake))
        try:
            while not self.is_stopping or self.busy_slots() or self.leases.finished:
                self.listen()
                self.step()
                if self.is_stopping:
                    self.leases.drop_expired()
        finally:
            if self.waiter:
                self.waiter.close()

    def step(self) -> None:
        self.leases.time_out()
        was_connected = not self.session.is_lost
        try:
            # Leases may expire while a table is locked.  Extend and settle them before
            # the next claim, which would start their tasks a second time.
            self.due.update(self.leases.unblock())
            self.leases.keep()
            self.leases.settle_singly()
            self.due.difference_update(self.leases.blocked)
            if time.monotonic() >= self.next_poll():
                self.polled_at = time.monotonic()
                self.due.update(self.session.wait(self.idle_names(), 0))
            self.round()
            self.request_wait()
        except Exception as error:
            log.error("%s: %s", type(error).__name__, error)
            if self.waiter:
                self.waiter.is_stale = True
            # Replace a connection immediately if it has only gone stale.
            if not (was_connected and self.session.is_lost):
                time.sleep(RETRY_DELAY)

    def busy_slots(self) -> int:
        return len(self.leases.running) + self.locked_slots.total()

    def free_slots(self) -> int:
        # A suspect is the only task of its round, and no other starts beside it.
        is_held = any(lease.is_suspect for lease in self.latest & self.leases.running)
        if self.is_stopping or is_held:
            return 0
        return self.concurrency - self.busy_slots()

    # Waiting

    def listen(self) -> None:
        """Handle events until a round is worth its commit, or for one tick."""
        tick = time.monotonic() + _TICK
        with suppress(Empty):
            while True:
                end = min(tick, self.next_round(), self.next_poll())
                self.events.get(timeout=max(0, end - time.monotonic()))()
                while not self.events.empty():
                    self.events.get()()

    def next_round(self) -> float:
        """Return the time of the next round.  Few, full rounds save the server's CPU."""
        if self.is_stopping and not self.busy_slots() and not self.leases.finished:
            return 0
        can_claim = self.due and self.free_slots()
        # A settlement that has met a lock has a time, and waits for a tick.
        finished = self.leases.unblocked(self.leases.finished)
        can_settle = any(not lease.settle_at for lease in finished)
        if not can_claim and not can_settle:
            return math.inf
        return self.round_at + _LINGER if self.latest else 0

    def idle_names(self) -> list[str]:
        """Return the subscriptions in which to look for new tasks."""
        return [n for n in self.turns if n not in self.due and self.is_available(n)]

    def is_available(self, name: str) -> bool:
        if name in self.leases.blocked:
            return False
        is_skipped = time.monotonic() < self.skipped_until.get(name, 0)
        return not is_skipped and name not in self.claiming

    def next_poll(self) -> float:
        """Return the time at which to look at the idle queues without the waiter."""
        if self.is_waiting or not self.idle_names() or not self.free_slots():
            return math.inf
        if self.due or self.claiming:
            return self.polled_at + _TICK
        if self.waiter:
            return math.inf
        delay = _MAX_POLL
        for name, claimed_at in self.claimed_at.items():
            idle = self.polled_at - claimed_at
            delay = min(delay, max(idle / 10, _TICK / 2))
            # A rate limit may hold tasks back, and its unused slots are lost.
            if (slot := self.turns[name].slot) and idle < 10:
                delay = min(delay, max(slot / 20, _MIN_POLL))
        return self.polled_at + delay

    def request_wait(self) -> None:
        """Start the waiter once all queues are idle, because a wait cannot add a queue."""
        if not self.waiter or self.is_waiting or self.due or self.claiming:
            return
        # The waiter can report a row that our claims skip, which must not make us spin.
        now = time.monotonic()
        was_useful = max(self.claimed_at.values(), default=-math.inf) > self.waited_at
        if not was_useful and now < self.waited_at + _LINGER:
            return
        if names := self.idle_names():
            self.is_waiting, self.waited_at = True, now
            seconds = _WAIT if len(names) == len(self.turns) else RETRY_DELAY
            self.waiter.requests.put((names, seconds))

    def on_wake(self, names: list[str]) -> None:
        self.is_waiting = False
        for name in names:
            self.mark_due(name)

    def mark_due(self, name: str) -> None:
        if self.is_available(name):
            self.due.add(name)

    def skip(self, name: str, error: BaseException) -> None:
        """Leave out a broken subscription for a while, so that it delays no other."""
        if sqlstate(error) != LOCKED:
            log.error("cannot serve %s: %r", name, error)
        self.skipped_until[name] = time.monotonic() + RETRY_DELAY
        self.due.discard(name)

    # Rounds

    def round(self) -> None:
        acks = self.leases.ackable()
        due = self.due.copy()
        try:
            with self.session.transaction():
                acked = self.leases.ack(acks)
                claimed = self.claim_in_turns()
        except (_SuspectInSet, psycopg.Error) as error:
            for name in due:
                self.mark_due(name)
            if isinstance(error, _SuspectInSet):
                return
            if self.session.is_lost:
                raise
            if not acks and self.due == due:  # The next round would fail likewise.
                raise
            acked, claimed = set(), []
        self.leases.finished -= acked
        for lease in set(acks) - acked:
            lease.settle_at = 0
        if acks or claimed:
            self.round_at = time.monotonic()
        if claimed:
            self.latest = set(claimed)
            self.leases.running.update(claimed)
            self.executor.start([self.job(lease) for lease in claimed])

    def claim_in_turns(self) -> list[Lease]:
        """Share the free slots among the due queues.

        The queue with the fewest slots comes first.  With mere turns, the queue with
        the slowest tasks would collect all slots.
        """
        claimed: list[Lease] = []
        slots = Counter(lease.subscription.name for lease in self.leases.running)
        slots += self.locked_slots
        while self.due:
            free = min(self.free_slots(), _MAX_ROUND) - len(claimed)
            name = min((n for n in self.turns if n in self.due), key=lambda n: slots[n])
            is_single = self.single_claims[name] > 0
            if free <= 0 or (is_single and claimed):
                break
            self.turns[name] = self.turns.pop(name)
            if name in self.locked:
                self.start_locked(name)
                continue
            if is_single:
                self.single_claims[name] -= 1
                return self.claim(name, 1)
            share = math.ceil((free + sum(slots[n] for n in self.due)) / len(self.due))
            found = self.claim(name, min(share - slots[name], free, _MAX_CLAIM))
            slots[name] += len(found)
            # The leases of a crashed process expire together.  If their last attempts
            # ran together too, one task would make all of them dead.
            if any(lease.is_suspect for lease in found):
                self.single_claims[name] = len(found)
                raise _SuspectInSet
            claimed += found
        return claimed

    def claim(self, name: str, size: int) -> list[Lease]:
        subscription = self.turns[name]
        if subscription.slot:
            # The server grants a claim of any size, and pauses for longer after it.  Such
            # a burst would exceed the rate limit, and the pause would delay urgent tasks.
            size = min(size, max(1, int(_MAX_BURST / subscription.slot)))
        try:
            rows = self.session.run(subscription.claim(size))
            leases = [Lease(Attempt(subscription, row)) for row in rows]
            runs = [lease.delivery for lease in leases if not lease.attempt.error]
            if records := results.begin(runs):
                self.session.run(*records)
        except psycopg.Error as error:
            if not self.session.is_lost:
                self.skip(name, error)
            raise
        if rows:
            self.claimed_at[name] = time.monotonic()
        if len(rows) < size:
            self.due.remove(name)
        return leases

    def job(self, lease: Lease) -> Job:
        on_end = partial(self.post, self.on_return, lease)
        return Job(lease.attempt.is_async, lease.attempt.run, on_end)

    def on_return(self, lease: Lease, error: BaseException | None) -> None:
        # If the attempt is still open, the error has kept the handler from running.
        if error is not None and not lease.attempt.abort(error):
            log.warning("after %s: %r", label(lease.delivery), error)
        self.leases.finish(lease)
        self.latest.discard(lease)
        # The end of a task can release the next one of its partition key.
        self.mark_due(lease.subscription.name)

    # Queues with row locks

    def start_locked(self, name: str) -> None:
        """Give a slot to the queue.  If that finds a row, the queue is due again."""
        queue = self.locked[name]
        has_claimed = False

        def on_claim() -> None:
            nonlocal has_claimed
            has_claimed = True
            self.claimed_at[name] = time.monotonic()
            self.claiming.remove(name)
            self.mark_due(name)

        def on_end(error: BaseException | None) -> None:
            self.locked_slots[name] -= 1
            if error is not None:
                self.skip(name, error)
            if has_claimed:
                self.mark_due(name)
            else:
                self.claiming.remove(name)
                self.request_wait()

        async def deliver(adapter: AsyncAdapter, permits: Permits) -> None:
            await queue.deliver(adapter, permits, partial(self.post, on_claim))

        self.due.remove(name)
        self.claiming.add(name)
        self.locked_slots[name] += 1
        self.executor.start([Job(queue.is_async, deliver, partial(self.post, on_end))])
