"""The types of the functions that the decorator task takes.

enqueue takes the function's parameters, except for a first one that the worker fills.
That depends on the parameter's name, which a protocol can express, but Callable cannot.
"""

from typing import Any, Protocol


class WithConnection[**P](Protocol):
    def __call__(self, connection: Any, *args: P.args, **kwargs: P.kwargs) -> Any: ...


class WithSession[**P](Protocol):
    def __call__(self, session: Any, *args: P.args, **kwargs: P.kwargs) -> Any: ...
