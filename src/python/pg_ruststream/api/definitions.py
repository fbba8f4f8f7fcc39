"""The objects that the code needs in the database.  applying.py creates them."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Unpack

from .options import QueueSettings

# Migration tools propose to drop unknown tables in the schema "public".
SCHEMA = "ruststream_tasks"
TABLE = f"{SCHEMA}.task"
# The applied queues.  Roles that only enqueue cannot see subscriptions.
QUEUES = f"{SCHEMA}.queue"


# With the default backoff, these attempts take about seven hours, and outlast an outage.
MAX_ATTEMPTS = 20
# A schedule waits for the retries of its task, so that task gives up after eight minutes.
MAX_SCHEDULED_ATTEMPTS = 10

# The queue of the tasks that have the option debounce, unless they name another.
DEBOUNCED = "debounced"

# The hint of each error that apply fixes.
APPLY = (
    'apply the definitions with "python -m pg_ruststream apply MODULE",'
    ' or in Django with "manage.py migrate"'
)

#: The queues of tasks, with the settings of their subscriptions.
queues: dict[str, dict[str, Any]] = {}

#: The queues for which the application has passed max_attempts to `queue`.
with_max_attempts: set[str] = set()

#: The arguments of create_queue that the code has chosen.
table: dict[str, Any] = {}

#: Further repeatable steps of apply, by a unique name.  Each gets a psycopg connection.
steps: dict[str, Callable[..., object]] = {}


def queue(name: str = "default", **settings: Unpack[QueueSettings]) -> None:
    """Define a queue, or add settings to its definition.  apply stores them.

    Each duration is a timedelta, or a text such as "10 s".

    Args:
        workers: The most running tasks of this queue in each worker.  By default, the
            queue can use all slots except a few that stay free for the other queues.
        max_attempts: The limit that the server enforces.  By default, the largest
            limit of the queue's tasks.  Each task keeps its own limit.  In Django,
            any value also lets the worker retry a task that has committed a write.
        on_error: The outcome after an exception.  By default, "retry_after".
        retry_delay: The duration before the first retry.  By default, 1 second.
        backoff: How that delay grows.  By default, "exponential".
        max_retry_delay: The longest duration before a retry.  By default, 1 hour.
        lease: The duration after which the tasks of a lost worker run again.  By
            default, 30 seconds.
        poll_interval: The duration between searches for tasks that woke no worker.
            By default, 1 second.
        coalescing: The queue is for tasks with debounce.  By default, False.
        rate_limit: The most attempts that start per rate_period, over all workers.
            By default, there is no limit.
        rate_limit_per_key: The same for each partition key.  It needs fair.
            By default, there is no limit.
        rate_period: The duration for both limits.  By default, 1 second.
        fair: Serve the partition keys in round robin.  By default, False.
        workers_per_key: The most running tasks of one partition key.  By default, 1.
            All queues must have the same number.
        max_wait: The duration that a due task may wait before ruststream.status
            reports a problem.  By default, 5 minutes.
        shares_rows: Allow that another subscription takes some of the queue's tasks.
            By default, False.

    Raise TypeError for a setting of ruststream.subscribe that conflicts with tasks, such
    as timeout.  Raise ValueError if workers is not positive, or if the queue "debounced"
    would lack coalescing.  The server checks the other names and values during apply.
    """
    add_settings(name, **settings)
    if "max_attempts" in settings:
        with_max_attempts.add(name)


def add_settings(name: str, **settings: Unpack[QueueSettings]) -> None:
    """Do the same as queue, for settings that follow from a task or from a backend."""
    workers = settings.get("workers")
    if workers is not None and not (isinstance(workers, int) and workers > 0):
        raise ValueError("workers takes a positive number: omit it for no limit")
    if "timeout" in settings:
        raise TypeError("timeout is an option of a task")
    if name == DEBOUNCED and not settings.setdefault("coalescing", True):
        raise ValueError(f"queue {name} always has coalescing: choose another name")
    if settings.get("group_name") not in (None, name):
        raise TypeError("a queue of tasks reads the group of its name: omit group_name")
    if "dead_letter" in settings:
        raise TypeError("a dead task stays in its queue: omit dead_letter")
    if "retention" in settings:
        raise TypeError("all queues share one retention: call pg_ruststream.retention")
    known = queues.setdefault(name, {})
    if "max_attempts" in settings:
        # The server knows the largest limit of the tasks, and workers apply the others.
        limits = settings["max_attempts"], known.get("max_attempts", 0)
        settings["max_attempts"] = max(limits)
    known.update(settings)


def retention(period: str | float | timedelta | None) -> None:
    """Set how long all queues keep finished tasks, by default one day.  apply stores it.

    The period is an interval such as "7 days", or seconds.  "0" keeps only dead tasks,
    and None keeps all forever.  Raise ValueError if the code has set another period.
    """
    if period == "0":
        period = 0
    if isinstance(period, int | float):
        period = timedelta(seconds=period)
    if table.setdefault("retention", period) != period:
        raise ValueError(f"all queues share one retention: {table['retention']}")
