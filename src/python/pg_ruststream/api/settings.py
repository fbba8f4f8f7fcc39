"""The settings of a queue.  "make options" writes this file from src/options.txt."""

from datetime import timedelta
from typing import Literal, TypedDict


class QueueSettings(TypedDict, total=False):
    """The settings of ruststream.subscribe that apply to a queue of Python tasks."""

    transactional: bool
    """No effect on tasks: begin() and atomic choose their transactions."""
    workers: int | None
    """The most running tasks of this queue in each worker."""
    max_attempts: int
    """The attempts before a task is dead."""
    on_error: Literal["retry", "retry_after", "discard", "dead_letter"]
    """The outcome of an error, which FIFO queues must name."""
    on_decode_error: Literal["retry", "retry_after", "discard", "dead_letter"]
    """The outcome of a row that cannot be converted or sent."""
    retry_delay: str | timedelta
    """The first backoff.  By default, 1 s."""
    backoff: Literal["constant", "linear", "exponential"]
    """How the backoff grows.  By default, exponential."""
    max_retry_delay: str | timedelta
    """The longest backoff.  By default, 1 h."""
    lease: str | timedelta
    """A lease's duration, rounded up to seconds.  By default, 30 s."""
    poll_interval: str | timedelta
    """How often idle workers poll.  By default, 1 s."""
    coalescing: bool
    """One delivery for all due rows of a partition key.  By default, false."""
    rate_limit: int | None
    """The most deliveries per period."""
    rate_period: str | timedelta
    """The period of both rate limits.  By default, 1 s."""
    fair: bool
    """Serves partition keys in round robin.  By default, false."""
    workers_per_key: int
    """Parallel rows per partition key.  By default, 1."""
    max_wait: str | timedelta
    """A due task's wait before `behind` or `stalled`.  By default, 5 min."""
    shares_rows: bool
    """Lets another handler take some rows.  By default, false."""
    rate_limit_per_key: int | None
    """The most deliveries per period and partition key, with `fair`."""
