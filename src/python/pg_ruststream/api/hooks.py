"""Middleware: the application's code around the enqueueing and the running of tasks."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True)
class Call:
    """One call of enqueue or enqueue_many, or one attempt of a task.

    Headers that a middleware adds while enqueueing come back in each attempt.  Only an
    attempt has an id and a number.
    """

    kind: Literal["enqueue", "run"]
    name: str
    queue: str
    headers: dict[str, str] = field(default_factory=dict)
    id: str | None = None
    attempt: int | None = None


Middleware = Callable[[Call], Iterator[None]]

#: The middleware, from the outermost to the innermost.
registered: list[Callable[[Call], AbstractContextManager[None]]] = []


def middleware(function: Middleware) -> Middleware:
    """Register a function(call) that surrounds each enqueue and each attempt of a task.

    The function must yield once, and the call happens at that point.  The function runs
    in the thread and context of the call, so it serves async calls too.  Raise
    TypeError unless it is a synchronous generator function.
    """
    if not inspect.isgeneratorfunction(function):
        raise TypeError("a middleware must be a def, not an async def, with one yield")
    registered.append(contextmanager(function))
    return function


@contextmanager
def around(call: Call) -> Iterator[None]:
    """Surround a call with all middleware."""
    with ExitStack() as stack:
        for function in registered:
            stack.enter_context(_reraising(function(call)))
        yield


@contextmanager
def _reraising(manager: AbstractContextManager[None]) -> Iterator[None]:
    """Keep a middleware from hiding an error, which would commit half of a task."""
    hidden: list[BaseException] = []
    try:
        with manager:
            try:
                yield
                return
            except BaseException as error:
                hidden.append(error)
                raise
        raise hidden[0]
    finally:
        hidden.clear()  # Its traceback has this frame, which would form a cycle.
