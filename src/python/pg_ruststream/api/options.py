"""The names and types of the options, for editors and type checkers.

The docstrings of task and queue give their meanings and defaults.  The options are not
parameters with defaults, because an omitted option can keep the value from an earlier
call or from Django's settings.
"""

from datetime import datetime, timedelta
from typing import Literal, TypedDict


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


class QueueSettings(TypedDict, total=False):
    """The settings of ruststream.subscribe that apply to a queue of Python tasks."""

    workers: int | None
    max_attempts: int
    on_error: Literal["retry_after", "retry", "discard", "dead_letter"]
    retry_delay: str | timedelta
    backoff: Literal["exponential", "linear", "constant"]
    max_retry_delay: str | timedelta
    lease: str | timedelta
    poll_interval: str | timedelta
    coalescing: bool
    rate_limit: int | None
    rate_limit_per_key: int | None
    rate_period: str | timedelta
    fair: bool
    workers_per_key: int
    max_wait: str | timedelta
    shares_rows: bool
