"""The names and types of the options, for editors and type checkers.

The docstring of task gives their meanings and defaults.  The options are not parameters
with defaults, because an omitted option can keep the value from an earlier call or from
Django's settings.
"""

from datetime import datetime, timedelta
from typing import TypedDict


class HandlerOptions(TypedDict, total=False):
    """The options of handler, which all other decorators take too."""

    atomic: bool
    max_attempts: int
    retry_delay: float | None
    timeout: float | None


class FunctionOptions(HandlerOptions, total=False):
    """The options of cron, on_change and each, whose tasks the server enqueues."""

    name: str
    queue: str
    priority: int


class DjangoOptions(HandlerOptions, total=False):
    """The options of task that Django's own interface lacks."""

    name: str
    delay: float | timedelta | None
    partition_key: str | int | None
    unique_key: str | int | None
    replace_key: str | int | None
    debounce: float | None


class TaskOptions(DjangoOptions, total=False):
    """The options of task."""

    queue: str
    priority: int
    run_at: datetime | None
