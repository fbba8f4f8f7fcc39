"""The objects that the code needs in the database.  applying.py creates them."""

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Unpack

from .settings import QueueSettings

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

#: The options that a queue can name, with their defaults.  None leaves one to the server.
SETTINGS = dict.fromkeys(QueueSettings.__annotations__) | {"max_attempts": MAX_ATTEMPTS}

#: The settings of an ordered queue.
ORDERED = {"on_error": "retry", "coalescing": False, "workers_per_key": 1}

_REMEDIES = {
    "timeout": "it is an option of a task",
    "group_name": "a queue of tasks reads the group of its name",
    "dead_letter": "a dead task stays in its queue",
    "retention": "all queues share one, so call pg_ruststream.retention",
}

#: The queues of tasks, with the settings of their subscriptions, and maybe "ordered".
queues: dict[str, dict[str, Any]] = {}

#: The queues for which the application has passed max_attempts to `queue`.
with_max_attempts: set[str] = set()

#: The arguments of create_queue that the code has chosen.
table: dict[str, Any] = {}

#: Further repeatable steps of apply, by a unique name.  Each gets a psycopg connection.
steps: dict[str, Callable[..., object]] = {}


def queue(
    name: str = "default", *, ordered: bool = False, **settings: Unpack[QueueSettings]
) -> None:
    """Define a queue, or add settings to its definition.  apply stores them.

    With ordered, no task overtakes a failed task of its partition key.  The key waits
    until that task has succeeded or is dead.

    QueueSettings describes the settings.  Each duration is a timedelta, or a text such as
    "10 s".  These settings have a special meaning for tasks:

    Args:
        workers: The most running tasks of this queue in each worker.  By default, the
            queue can use all slots except a few that stay free for the other queues.
        max_attempts: The limit that the server enforces.  By default, the largest
            limit of the queue's tasks.  Each task keeps its own limit.  In Django,
            any value also lets the worker retry a task that has committed a write.
        on_error: By default, "retry_after".
        coalescing: The queue is for tasks with debounce.
        workers_per_key: All queues must have the same number.

    Raise TypeError for an unknown setting, or for one that conflicts with tasks, such as
    timeout.  Raise ValueError if workers is not positive, if a setting would break the
    order of an ordered queue, or if the queue "debounced" would lack coalescing.  The
    server checks the other values during apply.
    """
    add_settings(name, ordered=ordered, **settings)
    if "max_attempts" in settings:
        with_max_attempts.add(name)


def add_settings(
    name: str, *, ordered: bool = False, **settings: Unpack[QueueSettings]
) -> None:
    """Do the same as queue, for settings that follow from a task or from a backend."""
    workers = settings.get("workers")
    if workers is not None and not (isinstance(workers, int) and workers > 0):
        raise ValueError("workers takes a positive number: omit it for no limit")
    for wrong in sorted(settings.keys() - SETTINGS.keys()):
        remedy = _REMEDIES.get(wrong, f"use {', '.join(SETTINGS)}")
        raise TypeError(f"a queue has no setting {wrong}: {remedy}")
    if name == DEBOUNCED and not settings.setdefault("coalescing", True):
        raise ValueError(f"queue {name} always has coalescing: choose another name")
    if not isinstance(ordered, bool):
        raise TypeError("ordered takes True or False")
    if ordered or queues.get(name, {}).get("ordered"):
        merged = queues.get(name, {}) | settings
        for key, value in ORDERED.items():
            if merged.get(key) not in (None, value):
                raise ValueError(f"queue {name} is ordered, so it cannot set {key}")
    known = queues.setdefault(name, {})
    if ordered:
        known["ordered"] = True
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
