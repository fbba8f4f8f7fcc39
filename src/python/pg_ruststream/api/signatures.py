"""The type of the decorator task.  Only type checkers import this module.

enqueue takes the function's parameters, except for a first one that the worker fills.
That depends on the parameter's name, which a protocol can express, but Callable cannot.
"""

from collections.abc import Callable
from typing import Any, Protocol, overload

from .tasks import P, Task


class WithConnection(Protocol[P]):
    def __call__(self, connection: Any, *args: P.args, **kwargs: P.kwargs) -> Any:
        ...


class WithSession(Protocol[P]):
    def __call__(self, session: Any, *args: P.args, **kwargs: P.kwargs) -> Any:
        ...


class Decorator(Protocol):
    @overload
    def __call__(self, function: WithConnection[P], /) -> Task[P]:
        ...

    @overload
    def __call__(self, function: WithSession[P], /) -> Task[P]:
        ...

    @overload
    def __call__(self, function: Callable[P, Any], /) -> Task[P]:
        ...
