"""The calls of a running task."""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol


@dataclass(eq=False)
class Delivery:
    """One attempt to handle a row.  The row has its columns as JSON values."""

    subscription: str
    id: str
    attempt: int
    row: dict[str, Any]
    lease: str | None
    is_last_attempt: bool = False  # An error would end the task.


class Running(Protocol):
    """The part of an attempt that its task can reach."""

    delivery: Delivery

    def begin_blocking(self) -> Any:
        ...

    async def begin_async(self) -> Any:
        ...


current: ContextVar[Running | None] = ContextVar("the running task", default=None)


def _required() -> Running:
    if attempt := current.get():
        return attempt
    raise LookupError("no task is running here: enqueue it, and test with run_pending")


def delivery() -> Delivery:
    """Return the running task's current attempt.  Raise LookupError outside a task."""
    return _required().delivery


def begin() -> Any:
    """Return the task's connection, whose transaction commits when the task returns.

    The first call waits for a free connection and starts the transaction, so do slow
    work before it.  Raise LookupError outside a task, and TypeError in an async task.
    """
    return _required().begin_blocking()


async def begin_async() -> Any:
    """Do the same as begin, in an async task.  Its subtasks get the same connection."""
    return await _required().begin_async()
