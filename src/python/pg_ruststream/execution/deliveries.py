"""Subscriptions, outcomes, and the statements that claim and settle their rows."""

import codecs
import json
import logging
import math
import os
import traceback
from collections.abc import Iterable
from dataclasses import dataclass
from types import TracebackType
from typing import Any

from psycopg.sql import quote

from ..api import definitions, tasks
from ..api.definitions import APPLY
from ..api.outcomes import DeadLetter, Discard, Retry, Snooze, TransactionEnded
from ..api.running import Delivery
from ..api.tasks import Handler
from ..database.adapters import AsyncAdapter, sqlstate
from ..logs import log
from . import results

LEASE_LOST = "55R01"
LOCKED = "55P03"
READ_ONLY = "25006"
CONFLICTS = LOCKED, "40001", "40P01"  # with other sessions, so no fault of the task

_DIRECTORY = os.path.dirname(os.path.dirname(__file__)) + os.sep


@dataclass(frozen=True)
class Subscription:
    """A subscription that this process serves, as the database describes it."""

    name: str
    lease: float | None  # in seconds; None with row locks
    lease_column: str | None
    max_attempts: int | None
    has_dead_letters: bool
    on_error: str | None
    slot: float | None  # rate_period / rate_limit, in seconds
    table: str  # quoted
    id_column: str
    encoding: str  # reaches the database without loss, in PostgreSQL's spelling

    def handler(self, delivery: Delivery) -> Handler:
        """Return the handler of a delivery, or raise an error if there is none."""
        own = tasks.handlers.get(self.name)
        return own or tasks.find(delivery.row["payload"]["task"])

    def handlers(self) -> list[Handler]:
        """Return the registered handlers."""
        if self.name in tasks.handlers:
            return [tasks.handlers[self.name]]
        return [t for t in list(tasks.tasks.values()) if t.queue == self.name]

    def limit(self, delivery: Delivery) -> float:
        """Return the number of attempts that a delivery's row may have."""
        try:
            own = self.handler(delivery).max_attempts
        except Exception:
            own = definitions.MAX_ATTEMPTS
        return min(filter(None, [own, self.max_attempts]), default=math.inf)

    def claim(self, size: int) -> str:
        """Return the statement that claims rows for `read`."""
        # Read JSON as text, because frameworks change how the driver loads it.
        source = f"ruststream.claim({quote(self.name)}, {size})"
        return f'SELECT id, attempt, "row"::text, lease FROM {source}'

    def read(self, claimed: Any) -> tuple[Delivery, Handler | Exception]:
        """Return a claimed row's delivery, and its handler or the reason not to run it."""
        id, attempt, text, lease = claimed
        delivery = Delivery(self.name, id, attempt, {}, lease)
        try:
            row = json.loads(text)  # Python has lower limits than jsonb.
            if not isinstance(row, dict):  # The server has sent the row's text instead.
                raise ValueError("a column of the row cannot be converted to jsonb")
            delivery.row = row
            # A worker that lacks the task may have used up its attempts, too.
            if self.has_crashed(delivery) and attempt > self.limit(delivery):
                raise DeadLetter("the worker was lost during the last attempt")
            return delivery, self.handler(delivery)
        except Exception as error:
            return delivery, error

    def has_crashed(self, delivery: Delivery) -> bool:
        """Return true if the claim has found an expired lease in the row."""
        return bool(delivery.row.get(self.lease_column or ""))

    def storable(self, text: str) -> str:
        """Escape NUL, surrogates, and the characters that the database may lack."""
        try:
            codec = codecs.lookup(self.encoding.replace("WIN", "cp")).name
        except LookupError:
            codec = "ascii"
        return text.replace("\0", "\\0").encode(codec, "backslashreplace").decode(codec)


_DESCRIBE = """
    SELECT CASE WHEN q.locked_until_column IS NOT NULL
            THEN extract(epoch FROM s.lease)::float8 END,
        q.locked_until_column, s.max_attempts,
        coalesce(s.dead_letter, q.outcome_column) IS NOT NULL, s.on_error::text,
        extract(epoch FROM s.rate_period)::float8 / s.rate_limit,
        s.queue::text, q.id_column,
        CASE WHEN current_setting('server_encoding') IN ('UTF8', 'SQL_ASCII', client)
            THEN client ELSE 'ascii' END
    FROM ruststream.subscriptions AS s, current_setting('client_encoding') AS client,
        jsonb_to_record(s.queue_settings)
            AS q (id_column text, locked_until_column text, outcome_column text)
    WHERE s.name = """


async def load(
    adapter: AsyncAdapter, connection: Any, names: Iterable[str] | None = None
) -> list[Subscription]:
    """Read and check these subscriptions, by default all that the code defines."""
    query = "SELECT to_regnamespace('ruststream') IS NOT NULL"
    [(is_installed,)] = await adapter.run(connection, query)
    found = []
    for name in names or [*definitions.queues, *tasks.handlers]:
        if name not in definitions.queues and name not in tasks.handlers:
            raise LookupError(f"no imported module defines the queue {name}")
        if name in definitions.queues and name in tasks.handlers:
            raise ValueError(f"{name} is a queue of tasks, so it cannot have a handler")
        rows = is_installed and await adapter.run(connection, _DESCRIBE + quote(name))
        if not rows:
            raise LookupError(f"subscription {name} is missing: {APPLY}")
        subscription = Subscription(name, *rows[0])
        for handler in subscription.handlers():
            if handler.timeout and not subscription.lease:
                raise ValueError(f"{name}: timeout needs a queue with leases")
            if handler.max_attempts and not subscription.has_dead_letters:
                raise ValueError(f"{name}: max_attempts needs an outcome_column")
            if (handler.max_attempts or 0) > (subscription.max_attempts or math.inf):
                raise ValueError(f"{name} allows fewer attempts: {APPLY}")
        found.append(subscription)
    return found


def label(delivery: Delivery) -> str:
    """Return the words for a task in the log, with its name and id."""
    name = None
    payload = delivery.row.get("payload")
    if handler := tasks.handlers.get(delivery.subscription):
        name = getattr(handler.function, "__name__", None)
    elif isinstance(payload, dict):
        name = payload.get("task")
    return f"task {delivery.id} ({name or 'unnamed'}) of {delivery.subscription}"


def _details(error: BaseException) -> tuple[Any, BaseException, TracebackType | None]:
    """Return an error's exc_info, without our frames that lead to the handler."""
    entry = error.__traceback__
    while entry and entry.tb_frame.f_code.co_filename.startswith(_DIRECTORY):
        entry = entry.tb_next
    return type(error), error, entry or error.__traceback__


def log_failure(delivery: Delivery, error: BaseException) -> None:
    """Log a failed attempt.  An outcome that the handler has chosen needs no traceback."""
    words = label(delivery), delivery.attempt
    if isinstance(error, Retry | DeadLetter):
        level = logging.WARNING if isinstance(error, Retry) else logging.ERROR
        log.log(level, "%s failed in attempt %s: %r", *words, error)
    elif not isinstance(error, Snooze | Discard):
        log.error("%s failed in attempt %s", *words, exc_info=_details(error))


def settlement(delivery: Delivery, outcome: str = "ack", *values: Any) -> str:
    """Return the statement that applies an outcome.  It says whether the task has ended."""
    return (
        f"SELECT ruststream.settle({quote(delivery.subscription)}, {quote(delivery.id)},"
        f" ruststream.{outcome}({', '.join(map(quote, values))}), {quote(delivery.lease)})"
    )


def _outcome(
    subscription: Subscription, delivery: Delivery, error: BaseException, detail: str
) -> tuple[Any, ...]:
    """Return the name and the arguments of the outcome that belongs to an error."""
    is_outcome = isinstance(error, Retry | Discard | DeadLetter)
    reason = str(error) if is_outcome else f"{type(error).__name__}: {error}"
    reason = subscription.storable(reason)
    is_last = delivery.attempt >= subscription.limit(delivery)
    is_last |= isinstance(error, TransactionEnded) and subscription.has_dead_letters
    if isinstance(error, Snooze):
        return "snooze", error.delay
    if isinstance(error, Discard):
        return "discard", reason
    if isinstance(error, DeadLetter) or (is_last and is_outcome):
        return "dead_letter", reason
    if isinstance(error, Retry):
        return "retry_after", error.delay, reason
    if is_last and delivery.attempt != subscription.max_attempts:
        # The server would retry, and only the outcome "failed" has a detail.
        return "dead_letter", f"{reason}\n{detail[-8000:]}"
    return "failed", reason, sqlstate(error), detail


async def fail(
    adapter: AsyncAdapter,
    connection: Any,
    subscription: Subscription,
    delivery: Delivery,
    error: BaseException,
) -> bool:
    """Settle a delivery whose writes were rolled back.  Return true if the task has ended."""

    async def report(error: BaseException) -> bool:
        lines = traceback.format_exception(*_details(error))
        detail = subscription.storable("".join(lines))
        outcome = _outcome(subscription, delivery, error, detail)
        statement = settlement(delivery, *outcome)
        async with adapter.transaction(connection):
            [(has_ended,)] = await adapter.run(connection, statement)
            records = results.fail(delivery, type(error), detail[-8000:], has_ended)
            if records and not isinstance(error, Snooze):
                await adapter.run(connection, *records)
        action = subscription.on_error if outcome[0] == "failed" else outcome[0]
        if has_ended and action != "discard":
            log.error("%s is dead: fix the cause, and redrive it", label(delivery))
        return has_ended

    try:
        return await report(error)
    except Exception as second:
        if sqlstate(second) in (LEASE_LOST, READ_ONLY, *CONFLICTS):
            raise
        if isinstance(error, TransactionEnded):
            return await report(TransactionEnded())
        # An error that cannot be stored must still count, or its row would never end.
        text = "".join(traceback.format_exception_only(error)).strip()
        return await report(RuntimeError(f"cannot record {text!a}: {second!a}"))
